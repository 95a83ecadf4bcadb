//! Contexts: named clusters, one of them selected, so that commands need no `--server`.

use crate::directories;
use crate::failure::Failure;
use quorate_client::TlsSettings;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The default client address of a local node.
const DEFAULT_SERVER: &str = "127.0.0.1:50051";

/// The contexts of this user, as stored in the configuration directory.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Contexts {
    /// Name of the selected context.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) current: Option<String>,
    #[serde(default)]
    pub(crate) contexts: BTreeMap<String, Context>,
    /// The TLS settings of each context, by its name. They are stored in a separate file, because the first release
    /// (0.1.0, commit 46d3ce5) rejects unknown fields in the file of contexts.
    #[serde(skip)]
    pub(crate) tls: BTreeMap<String, Tls>,
    /// The path of each context's API key, by the context's name. These are stored in a separate file for the same
    /// reason as `tls`.
    #[serde(skip)]
    pub(crate) keys: BTreeMap<String, PathBuf>,
}

/// The addresses of one cluster.
#[derive(Clone, Debug, Deserialize, Serialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub(crate) struct Context {
    /// `host:port` of one or more nodes; one that answers is enough.
    pub(crate) servers: Vec<String>,
}

/// The TLS settings of a context.
#[derive(Clone, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub(crate) struct Tls {
    /// The PEM file with the certificate authorities to trust. If it is `None`, those of the system are trusted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ca_file: Option<PathBuf>,
    /// The name that the nodes' certificates must have. If it is `None`, they must name the host that is connected to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) server_name: Option<String>,
    /// The PEM file with the user's own certificate, if the user presents one to the nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cert_file: Option<PathBuf>,
    /// The private key of `cert_file`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cert_key_file: Option<PathBuf>,
}

impl Tls {
    pub(crate) fn settings(&self) -> TlsSettings {
        let settings = match &self.ca_file {
            Some(path) => TlsSettings::new().ca_file(path),
            None => TlsSettings::new(),
        };
        let settings = match (&self.cert_file, &self.cert_key_file) {
            (Some(certificate), Some(key)) => settings.client_certificate(certificate, key),
            _ => settings,
        };
        match &self.server_name {
            Some(name) => settings.server_name(name),
            None => settings,
        }
    }
}

/// Reads a TOML file; returns the default if it doesn't exist.
fn read<T: Default + DeserializeOwned>(path: &Path) -> Result<T, Failure> {
    let text = match fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(T::default()),
        Err(error) => return Err(Failure::new(format!("{} can't be read: {error}", path.display()))),
    };
    toml::from_str(&text).map_err(|error| {
        Failure::new(format!("{}: {error}", path.display()))
            .advise("fix the file, or delete it and set the contexts again")
    })
}

fn write<T: Serialize>(path: &Path, value: &T) -> Result<(), Failure> {
    let text = toml::to_string(value).map_err(|error| Failure::new(error.to_string()))?;
    directories::replace_file(path, &text)
}

impl Contexts {
    pub(crate) fn load() -> Result<Contexts, Failure> {
        let contexts: Contexts = read(&directories::config_file()?)?;
        Ok(Contexts { tls: read(&directories::tls_file()?)?, keys: read(&directories::keys_file()?)?, ..contexts })
    }

    pub(crate) fn save(&self) -> Result<(), Failure> {
        let path = directories::tls_file()?;
        if !self.tls.is_empty() || path.exists() {
            write(&path, &self.tls)?;
        }
        let path = directories::keys_file()?;
        if !self.keys.is_empty() || path.exists() {
            write(&path, &self.keys)?;
        }
        write(&directories::config_file()?, self)
    }

    pub(crate) fn select(&mut self, name: &str) -> Result<(), Failure> {
        self.known(name)?;
        self.current = Some(name.to_owned());
        Ok(())
    }

    /// Fails unless there is a context of this name.
    pub(crate) fn known(&self, name: &str) -> Result<(), Failure> {
        if self.contexts.contains_key(name) {
            return Ok(());
        }
        let known: Vec<&str> = self.contexts.keys().map(String::as_str).collect();
        let known = if known.is_empty() {
            "there are no contexts yet".to_owned()
        } else {
            format!("known: {}", known.join(", "))
        };
        Err(Failure::new(format!("there is no context {name}; {known}"))
            .advise(format!("`quorate context set {name} HOST:PORT` creates it")))
    }

    /// Removes a context. If it was the selected one, the context named `instead` is selected, provided that it exists.
    pub(crate) fn remove(&mut self, name: &str, instead: Option<&str>) {
        self.contexts.remove(name);
        self.tls.remove(name);
        self.keys.remove(name);
        if self.current.as_deref() == Some(name) {
            self.current = instead.filter(|other| self.contexts.contains_key(*other)).map(str::to_owned);
        }
    }

    fn selected(&self) -> Option<Target> {
        let name = self.current.as_deref()?;
        Some(Target {
            servers: self.contexts.get(name)?.servers.clone(),
            tls: self.tls.get(name).cloned(),
            key_file: self.keys.get(name).cloned(),
        })
    }
}

/// Which cluster to connect to, and how.
pub(crate) struct Target {
    /// The client addresses of the nodes to try.
    pub(crate) servers: Vec<String>,
    /// The TLS settings, or `None` to connect without TLS.
    pub(crate) tls: Option<Tls>,
    /// The file with the API key.
    pub(crate) key_file: Option<PathBuf>,
}

/// Chooses the target: the given addresses (flag or environment), else the selected context, else the default.
pub(crate) fn target(given: &[String]) -> Result<Target, Failure> {
    let plain = |servers| Target { servers, tls: None, key_file: None };
    let target = match given {
        [] => Contexts::load()?.selected().unwrap_or_else(|| plain(vec![DEFAULT_SERVER.to_owned()])),
        given => plain(given.to_vec()),
    };
    target.servers.iter().try_for_each(|server| check_address(server))?;
    Ok(target)
}

/// Returns the target for an option such as `mirror run --from`, whose value is either the name of a context or
/// addresses separated by commas.
pub(crate) fn named(cluster: &str) -> Result<Target, Failure> {
    if cluster.contains(':') {
        return target(&cluster.split(',').map(str::to_owned).collect::<Vec<_>>());
    }
    let mut contexts = Contexts::load()?;
    contexts.select(cluster)?;
    Ok(contexts.selected().expect("it was just selected"))
}

/// Checks that an address is `host:port`. Connecting would fail later, with a less helpful error.
pub(crate) fn check_address(address: &str) -> Result<(), Failure> {
    let well_formed = address.rsplit_once(':').is_some_and(|(host, port)| {
        let numeric_v6 = host.starts_with('[') && host.ends_with(']');
        let plain = !host.is_empty() && !host.contains([':', '/', ' ']);
        (numeric_v6 || plain) && port.parse::<u16>().is_ok_and(|port| port != 0)
    });
    if well_formed {
        return Ok(());
    }
    Err(Failure::usage(format!("{address:?} is not an address")).advise("write HOST:PORT, such as 127.0.0.1:50051"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(names: &[&str], current: Option<&str>) -> Contexts {
        let context = |name: &&str| ((*name).to_owned(), Context { servers: vec!["127.0.0.1:1".to_owned()] });
        Contexts {
            current: current.map(str::to_owned),
            contexts: names.iter().map(context).collect(),
            ..Contexts::default()
        }
    }

    #[test]
    fn addresses_are_checked_before_use() {
        for good in ["localhost:50051", "10.0.0.1:1", "[::1]:50051"] {
            assert!(check_address(good).is_ok(), "{good}");
        }
        for bad in
            ["", "localhost", "localhost:", "localhost:0", "localhost:65536", "http://localhost:1", ":1", "::1:1"]
        {
            assert!(check_address(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn removing_the_selected_context_selects_the_former_one_if_it_still_exists() {
        let mut contexts = with(&["dev", "production"], Some("dev"));
        contexts.remove("dev", Some("production"));
        assert_eq!(contexts.current.as_deref(), Some("production"));

        let mut contexts = with(&["dev"], Some("dev"));
        contexts.remove("dev", Some("production"));
        assert_eq!(contexts.current, None);
    }

    #[test]
    fn only_a_known_context_can_be_selected() {
        let mut contexts = with(&["dev"], None);
        assert!(contexts.select("prod").is_err());
        assert!(contexts.select("dev").is_ok());
    }
}
