//! Contexts: named clusters, one of them selected, so that commands need no `--server`.

use crate::directories;
use crate::failure::Failure;
use crate::terminal::notice;
use quorate_client::TlsSettings;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The environment variable with addresses, which overrides the selected context.
pub(crate) const SERVER_VARIABLE: &str = "QUORATE_SERVER";

/// The default client address of a local node.
const DEFAULT_SERVER: &str = "127.0.0.1:50051";

/// The files in which releases up to 0.5.0 store each context's TLS settings and the path of its API key, by the
/// context's name. They lie beside the file of contexts, and the first change moves their content there.
const TLS_FILE: &str = "tls.toml";
const KEYS_FILE: &str = "keys.toml";

/// The contexts of this user, as stored in the configuration directory.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Contexts {
    /// Name of the selected context.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) current: Option<String>,
    #[serde(default)]
    pub(crate) contexts: BTreeMap<String, Context>,
}

/// Which cluster to connect to, and how.
#[derive(Clone, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub(crate) struct Context {
    /// `host:port` of one or more nodes; one that answers is enough.
    pub(crate) servers: Vec<String>,
    /// The file with the API key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key_file: Option<PathBuf>,
    /// The TLS settings, or `None` to connect without TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tls: Option<Tls>,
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
        Self::load_from(&directories::config_file()?)
    }

    pub(crate) fn save(&self) -> Result<(), Failure> {
        self.save_to(&directories::config_file()?)
    }

    fn load_from(path: &Path) -> Result<Contexts, Failure> {
        let mut stored: Contexts = read(path)?;
        let mut tls: BTreeMap<String, Tls> = read(&path.with_file_name(TLS_FILE))?;
        let mut keys: BTreeMap<String, PathBuf> = read(&path.with_file_name(KEYS_FILE))?;
        for (name, context) in &mut stored.contexts {
            context.tls = context.tls.take().or(tls.remove(name));
            context.key_file = context.key_file.take().or(keys.remove(name));
        }
        Ok(stored)
    }

    fn save_to(&self, path: &Path) -> Result<(), Failure> {
        // The separate files are merged and deleted before the change is written. So a command that is interrupted
        // neither loses a key, nor leaves a file behind that would bring a removed key back.
        for separate in [TLS_FILE, KEYS_FILE].map(|name| path.with_file_name(name)) {
            if separate.exists() {
                write(path, &Self::load_from(path)?)?;
                let failure = |error| Failure::new(format!("{} can't be deleted: {error}", separate.display()));
                fs::remove_file(&separate).map_err(failure)?;
            }
        }
        write(path, self)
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
        if self.current.as_deref() == Some(name) {
            self.current = instead.filter(|other| self.contexts.contains_key(*other)).map(str::to_owned);
        }
    }

    /// Warns if the environment sends commands to other nodes than those of the selected context.
    pub(crate) fn warn_if_overridden(&self) {
        let servers = std::env::var(SERVER_VARIABLE).unwrap_or_default();
        if let Some(name) = &self.current
            && let Some(selected) = self.contexts.get(name)
            && !servers.is_empty()
            && !servers.split(',').any(|server| selected.servers.iter().any(|known| known == server))
        {
            notice!("warning: {SERVER_VARIABLE} overrides the context {name}, so commands go to {servers}");
        }
    }

    fn selected(&self) -> Option<Context> {
        self.contexts.get(self.current.as_deref()?).cloned()
    }
}

/// Chooses the target: the given addresses (flag or environment), else the selected context, else the default.
pub(crate) fn target(given: &[String]) -> Result<Context, Failure> {
    let plain = |servers| Context { servers, ..Context::default() };
    let target = match given {
        [] => Contexts::load()?.selected().unwrap_or_else(|| plain(vec![DEFAULT_SERVER.to_owned()])),
        given => plain(given.to_vec()),
    };
    target.servers.iter().try_for_each(|server| check_address(server))?;
    Ok(target)
}

/// Returns the target for an option such as `mirror run --from`, whose value is either the name of a context or
/// addresses separated by commas.
pub(crate) fn named(cluster: &str) -> Result<Context, Failure> {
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
    #![allow(clippy::unwrap_used)]

    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn with(names: &[&str], current: Option<&str>) -> Contexts {
        let context = |name: &&str| {
            ((*name).to_owned(), Context { servers: vec!["127.0.0.1:1".to_owned()], ..Context::default() })
        };
        Contexts { current: current.map(str::to_owned), contexts: names.iter().map(context).collect() }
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

    /// Writes the three files of 0.5.0, and returns the path of the main one. `cloud` trusts the system's authorities,
    /// and `gone` is no context.
    fn in_three_files(directory: &Path) -> PathBuf {
        let path = directory.join("config.toml");
        let contexts = ["cloud", "dev", "shop"].map(|name| format!("[contexts.{name}]\nservers = ['{name}:1']\n"));
        fs::write(&path, format!("current = 'shop'\n{}", contexts.concat())).unwrap();
        fs::write(directory.join(TLS_FILE), "[cloud]\n[shop]\nca_file = '/ca.pem'\n").unwrap();
        fs::write(directory.join(KEYS_FILE), "gone = '/gone.key'\nshop = '/shop.key'\n").unwrap();
        path
    }

    #[test]
    fn saving_moves_tls_settings_and_keys_into_one_private_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = in_three_files(directory.path());
        let before = Contexts::load_from(&path).unwrap();
        let shop = before.selected().unwrap();
        assert_eq!((shop.key_file, shop.tls.unwrap().ca_file), (Some("/shop.key".into()), Some("/ca.pem".into())));
        assert_eq!(before.contexts["cloud"].tls, Some(Tls::default()));

        before.save_to(&path).unwrap();
        assert_eq!(Contexts::load_from(&path).unwrap().contexts, before.contexts);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn the_separate_files_bring_back_no_key_or_tls_setting_that_was_removed() {
        let directory = tempfile::tempdir().unwrap();
        let path = in_three_files(directory.path());
        let mut contexts = Contexts::load_from(&path).unwrap();
        for name in ["gone", "shop"] {
            let moved = Context { servers: vec!["other:1".to_owned()], ..Context::default() };
            contexts.contexts.insert(name.to_owned(), moved);
        }

        contexts.save_to(&path).unwrap();
        assert_eq!(Contexts::load_from(&path).unwrap().contexts, contexts.contexts);
    }
}
