//! Parses settings into typed values, and collects all problems to report them together.

mod cluster;
mod delivery;
mod kafka;
mod resources;
mod stores;

use std::path::PathBuf;

use quorate_broker::is_certifiable;
use quorate_model::limits::TLS_NAMES_MAX;

use super::keys::{self, KEYS, Kind};
use super::layers::{Layers, expected};
use super::problem::{ConfigError, Origin, Problem};
use super::units::Unit;
use super::{Config, HttpConfig, JwtConfig, JwtKeys, TlsConfig, TlsFiles, together};

/// The raw settings, and the problems found so far.
pub(super) struct Reading {
    layers: Layers,
}

impl Reading {
    pub(super) fn new(layers: Layers) -> Self {
        Self { layers }
    }

    /// Returns the configuration, or all problems that it has.
    pub(super) fn finish(mut self) -> Result<Config, ConfigError> {
        let config = self.sections();
        if self.layers.problems.is_empty() {
            // Check combinations only after single values are valid: a missing value would cause misleading errors.
            for (field, detail) in together::problems(&config.node, &config.cluster, &config.listen, config.detection) {
                self.contradiction(field, &detail);
            }
        }

        if self.layers.problems.is_empty() { Ok(config) } else { Err(ConfigError::Problems(self.layers.problems)) }
    }

    /// Parses all sections, in the order in which their problems are reported. A value that has a problem is replaced
    /// by a placeholder, so the result is usable only if no problem was recorded.
    fn sections(&mut self) -> Config {
        self.follow_host();
        self.follow_found();
        let join = self.join();
        let node = self.node(&join);
        let cluster = self.cluster(join);
        let listen = self.listen();

        let tls = self.tls();
        let jwt = self.jwt();
        let http = self.http();
        let kafka = self.kafka(&node, &listen);
        let push = self.push().into();
        let retention = self.retention();
        let expire_without_subscriber = self.choice("retention.expire_without_subscriber") == "true";
        let blobs = self.blobs();
        let tier = self.tier();

        let unshared = self.unshared_limits();
        self.share_memory();
        let storage = self.storage();
        let detection = self.detection();
        let limits = self.limits(unshared);
        let (log, log_file) = self.log();
        let tracing_endpoint = self.tracing_endpoint();

        Config {
            node,
            cluster,
            listen,
            tls,
            jwt,
            http,
            kafka,
            push,
            push_transport: None,
            retention,
            is_retention_age_set: self.layers.get("retention.age_ms").is_some_and(|it| it.origin != Origin::Default),
            expire_without_subscriber,
            blobs,
            tier,
            storage,
            detection,
            limits,
            log,
            log_file,
            tracing_endpoint,
            settings: self.as_written(),
            misspelt: std::mem::take(&mut self.layers.misspelt),
        }
    }

    /// Each setting that has a value, with the text of that value and its origin.
    fn as_written(&self) -> Vec<(&'static str, String, Origin)> {
        KEYS.iter()
            .filter_map(|key| self.layers.get(key.name).map(|it| (key.name, it.text.clone(), it.origin.clone())))
            .collect()
    }

    fn tls(&mut self) -> TlsConfig {
        let mut path = |name| self.text(name).filter(|text| !text.is_empty()).map(PathBuf::from);
        let files = match (path("tls.certificate_file"), path("tls.key_file")) {
            (Some(certificate), Some(key)) => Some(TlsFiles { certificate, key }),
            (None, None) => None,
            (Some(_), None) => {
                self.contradiction("tls.key_file", "is needed when tls.certificate_file is set");
                None
            }
            (None, Some(_)) => {
                self.contradiction("tls.certificate_file", "is needed when tls.key_file is set");
                None
            }
        };
        let client_ca_file = self.text("tls.client_ca_file").filter(|text| !text.is_empty()).map(PathBuf::from);
        let trusted_proxies = self.parsed_list("tls.trusted_proxies", "networks such as 10.0.0.0/8");
        TlsConfig { files, names: self.tls_names(), client_ca_file, trusted_proxies }
    }

    fn tls_names(&mut self) -> Vec<String> {
        let names = self.list("tls.names");
        if names.len() > TLS_NAMES_MAX {
            self.invalid("tls.names", format!("at most {TLS_NAMES_MAX} names, and this has {}", names.len()));
        }
        if let Some(wrong) = names.iter().find(|name| !is_certifiable(name)) {
            let expected = "DNS names outside quorate.internal, or IP addresses, without a port or a wildcard";
            self.invalid("tls.names", format!("{expected}, which {wrong:?} isn't"));
        }
        names
    }

    fn jwt(&mut self) -> Option<JwtConfig> {
        let mut text = |name| self.text(name).unwrap_or_default();
        let file = text("jwt.keys_file");
        let url = text("jwt.keys_url");
        let issuer = text("jwt.issuer");
        let audience = text("jwt.audience");
        let groups_claim = text("jwt.groups_claim");
        let keys = match (file.is_empty(), url.is_empty()) {
            (true, true) => return None,
            (false, true) => JwtKeys::File(file.into()),
            (true, false) => JwtKeys::Url(url),
            (false, false) => {
                self.contradiction("jwt.keys_url", "can't be combined with jwt.keys_file: remove one of them");
                return None;
            }
        };
        if let JwtKeys::Url(url) = &keys
            && !url.parse::<http::Uri>().is_ok_and(|url| url.scheme_str() == Some("https") && url.host().is_some())
        {
            self.invalid("jwt.keys_url", "an https URL, such as https://login.example.com/jwks".to_owned());
        }
        for (name, value) in [("jwt.issuer", &issuer), ("jwt.audience", &audience)] {
            if value.is_empty() {
                self.contradiction(name, &format!("is needed when {} is set", keys.setting()));
            }
        }
        Some(JwtConfig { keys, issuer, audience, groups_claim })
    }

    fn tracing_endpoint(&mut self) -> Option<String> {
        let text = self.text("tracing.endpoint").filter(|text| !text.is_empty())?;
        if !text
            .parse::<http::Uri>()
            .is_ok_and(|url| matches!(url.scheme_str(), Some("http" | "https")) && url.path() != "/")
        {
            self.invalid("tracing.endpoint", "a URL with a path, such as http://collector:4318/v1/traces".to_owned());
        }
        Some(text)
    }

    fn http(&mut self) -> HttpConfig {
        let origins = self.list("http.origins");
        // Origins must have the form that browsers send: no path and no default port.
        let is_origin = |origin: &str| {
            let site = origin.strip_prefix("http://").or_else(|| origin.strip_prefix("https://"));
            site.is_some_and(|site| !site.is_empty() && !site.contains(['/', '*', ' ']))
        };
        if let Some(wrong) = origins.iter().find(|origin| !is_origin(origin)) {
            let expected = format!("origins such as https://console.example.com, without a path; {wrong:?} isn't one");
            self.invalid("http.origins", expected);
        }
        HttpConfig { origins, hosts: self.list("http.hosts") }
    }

    /// Parses a comma-separated list.
    fn list(&mut self, name: &'static str) -> Vec<String> {
        let text = self.text(name).unwrap_or_default();
        text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
    }

    fn integer(&mut self, name: &'static str) -> u64 {
        let Some(text) = self.text(name) else { return 0 };
        let bounds = keys::find(name).map(|key| &key.kind);
        match (Unit::of(name).parse(&text), bounds) {
            (Some(number), Some(Kind::Integer { min, max } | Kind::Share { min, max, .. }))
                if (*min..=*max).contains(&number) =>
            {
                number
            }
            _ => {
                self.invalid_kind(name);
                0
            }
        }
    }

    fn size(&mut self, name: &'static str) -> usize {
        usize::try_from(self.integer(name)).unwrap_or(usize::MAX)
    }

    fn choice(&mut self, name: &'static str) -> String {
        let text = self.required_text(name);
        if let Some(Kind::Choice(words)) = keys::find(name).map(|key| &key.kind)
            && !words.contains(&text.as_str())
        {
            self.invalid_kind(name);
        }
        text
    }

    fn address(&mut self, name: &'static str) -> Option<String> {
        let text = self.text(name).filter(|text| !text.is_empty())?;
        if !is_address(&text) {
            self.invalid_kind(name);
        }
        Some(text)
    }

    fn short_text(&mut self, name: &'static str, bytes_max: usize) -> String {
        let text = self.text(name).unwrap_or_default();
        if text.len() > bytes_max {
            self.invalid(name, format!("at most {bytes_max} bytes, and this has {}", text.len()));
        }
        text
    }

    fn required_text(&mut self, name: &'static str) -> String {
        match self.text(name) {
            Some(text) if text.is_empty() => self.missing(name),
            Some(text) => text,
            None => String::new(),
        }
    }

    /// Returns the raw value. Records a problem if the key has neither a value nor a default.
    fn text(&mut self, name: &'static str) -> Option<String> {
        let text = self.layers.get(name).map(|written| written.text.clone());
        if text.is_none() {
            self.missing(name);
        }
        text
    }

    fn missing(&mut self, field: &'static str) -> String {
        self.layers.problems.push(Problem::Missing { field });
        String::new()
    }

    fn invalid_kind(&mut self, name: &'static str) {
        let mut accepted = keys::find(name).map(expected).unwrap_or_default();
        if self.layers.get(name).is_some_and(|written| written.text.trim().parse::<u64>().is_ok()) {
            accepted.push_str(Unit::of(name).of_plain_numbers());
        }
        self.invalid(name, accepted);
    }

    fn invalid(&mut self, field: &'static str, expected: String) {
        let written = self.layers.get(field);
        let value = written.map(|written| written.text.clone()).unwrap_or_default();
        let origin = written.map_or(Origin::Default, |written| written.origin.clone());
        self.layers.problems.push(Problem::Invalid { field, value, origin, expected });
    }

    fn contradiction(&mut self, field: &'static str, detail: &str) {
        self.layers.problems.push(Problem::Contradiction { field, detail: detail.to_owned() });
    }
}

/// What `cluster.voters` accepts.
pub(super) const VOTERS_EXPECTED: &str = "one or more of NODE_ID=host:port, each node once";

fn is_address(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| {
        let bare_ipv6 = host.contains(':') && !host.starts_with('[');
        !host.is_empty() && !bare_ipv6 && port.parse::<u16>().is_ok()
    })
}
