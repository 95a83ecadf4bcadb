//! Enforces access control from a new cluster's first start: no client is served until the cluster has an administrator
//! and is in the `closed` mode.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_model::access::{AccessMode, ApiKey, Caller, Grant, Pattern, Role};
use quorate_model::{AccessChange, AccessCommand, ClusterMap, KeyName, MetaCommand, text};
use tracing::{info, warn};

use crate::access::caller::{KEY_PREFIX, hash, new_secret};
use crate::net::node_tls::certificates_pem;
use crate::platform::background::Pauses;
use crate::platform::deadline::Deadline;
use crate::platform::limits::{PEER_CALL_TIMEOUT, RETRY_PAUSE};
use crate::platform::settings::Settings;
use crate::routing::cluster::Cluster;
use crate::routing::map::jittered;

/// Name of the first administrator's key.
const ADMIN: &str = "admin";

/// Shortest secret of a key that the operator supplies: 128 random bits as hexadecimal digits.
const SECRET_CHARACTERS_MIN: usize = 32;
const SECRET_CHARACTERS_MAX: usize = 1_000;

/// The CA certificate for clients, written next to the administrator's key file.
const AUTHORITY_FILE: &str = "ca.pem";

/// Why the key of the first administrator can't be used.
#[derive(Debug, thiserror::Error)]
#[error("cluster.admin_key_file: {} {why}", file.display())]
pub struct AdminKeyError {
    file: PathBuf,
    why: String,
}

/// The key of the first administrator of a new cluster.
pub(crate) struct AdminKey {
    secret: String,
    file: PathBuf,
    /// Whether this node is the only initial voter, and so creates the key and CA files.
    is_alone: bool,
}

impl AdminKey {
    /// Reads the configured key, or creates it if this node is the only initial voter. `None`: no key is configured,
    /// the cluster isn't new, or the node isn't a voter.
    pub(crate) fn load(config: &Settings, recovered: &ClusterMap) -> Result<Option<Self>, AdminKeyError> {
        let Some(file) = config.cluster.admin_key_file.clone() else { return Ok(None) };
        let wrong = |why: String| AdminKeyError { file: file.clone(), why };
        if !is_new(recovered) {
            // With cluster.found the node accepts remote clients, which would expose an open cluster's data.
            let is_exposed = config.cluster.found && is_open_and_in_use(recovered);
            return if is_exposed { Err(wrong(OPEN.to_owned())) } else { Ok(None) };
        }
        if !config.is_voter() {
            return Ok(None);
        }
        let is_alone = config.cluster.voters.len() == 1;
        let secret = match fs::read(&file) {
            Ok(text) => parse(&text).map_err(wrong)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound && is_alone => {
                let secret = new_secret(KEY_PREFIX).map_err(|error| wrong(error.message().to_owned()))?;
                create(&file, &secret).map_err(|error| wrong(format!("can't be created: {error}")))?;
                secret
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(wrong(format!(
                    "doesn't exist. All founding nodes need the same key: create it on one of them with \
                     `echo {KEY_PREFIX}$(openssl rand -hex 32) > {}`, and copy the file to the others",
                    file.display()
                )));
            }
            Err(error) => return Err(wrong(format!("can't be read: {error}"))),
        };
        Ok(Some(Self { secret, file, is_alone }))
    }

    /// Whether this node is the only initial voter.
    pub(crate) fn is_alone(&self) -> bool {
        self.is_alone
    }

    /// Sets the access mode to `closed` unless another initial voter has, and waits until clients can connect with TLS.
    /// Fails if the cluster is open and already in use.
    pub(crate) async fn close_cluster(self, cluster: Arc<Cluster>) -> Result<(), AdminKeyError> {
        cluster.gate.opened().await;

        let mut maps = cluster.map.watch();
        let mut pauses = Pauses::new(RETRY_PAUSE);
        loop {
            maps.mark_unchanged();
            // The saved map may be stale: the cluster may have topics by now.
            let Some(map) = cluster.newest_map(Deadline::after(PEER_CALL_TIMEOUT)).await else { continue };
            let Some(change) = self.next(&map, cluster.env.wall_clock_ms()) else { break };
            let command = MetaCommand::Access(AccessCommand { by: vec![administrator()], change });
            match cluster.change(&command, Deadline::after(PEER_CALL_TIMEOUT)).await {
                Ok(_) => {
                    pauses.reset();
                    let _ = tokio::time::timeout(PEER_CALL_TIMEOUT, maps.changed()).await;
                }
                Err(error) => {
                    warn!(reason = %error.reason(), why = error.message(), "clients aren't served yet: the new cluster isn't closed");
                    tokio::time::sleep(jittered(pauses.next_pause())).await;
                }
            }
        }

        let map = cluster.map.current();
        if is_open_and_in_use(&map) {
            return Err(AdminKeyError { file: self.file, why: OPEN.to_owned() });
        }
        if map.caller(&hash(&self.secret)).is_none() {
            let why = "contains another key than that of the other founding nodes, which alone counts: copy theirs";
            warn!("{}", AdminKeyError { file: self.file.clone(), why: why.to_owned() });
        }

        // Clients can connect with TLS only once this node has its certificate.
        if cluster.env.has_tls() {
            let node = cluster.node;
            let certified = maps.wait_for(|map| map.access.certificates.has(node)).await;
            let authority = certified.map(|map| map.access.certificates.authority.clone());
            if let Ok(authority) = authority
                && self.is_alone
            {
                self.save_authority(&authority);
            }
        }
        info!(key_file = %self.file.display(), "the new cluster is closed: clients need a key from now on");
        Ok(())
    }

    /// Returns the next change towards the `closed` mode: the administrator's key, its grant, and then the mode itself.
    /// Returns `None` if the cluster is closed already, or isn't new.
    fn next(&self, map: &ClusterMap, time_ms: u64) -> Option<AccessChange> {
        let access = &map.access;
        if access.mode == AccessMode::Closed || !is_new(map) {
            return None;
        }
        let name = KeyName::parse(ADMIN).expect("a valid name");
        let hash = hash(&self.secret);
        if !access.keys.get(&name).is_some_and(|keys| keys.iter().any(|key| key.hash == hash)) {
            // Concurrent proposals are harmless: the last one replaces the key with an identical one.
            let key = ApiKey { hash, created_ms: time_ms, request_id: ADMIN.to_owned() };
            return Some(AccessChange::AddKey { name, key });
        }
        if !access.is_administrator(&administrator()) {
            let grant = Grant { role: Role::Admin, pattern: Pattern::parse("*").expect("a valid pattern") };
            return Some(AccessChange::Grant { caller: administrator(), grant });
        }
        Some(AccessChange::SetMode(AccessMode::Closed))
    }

    fn save_authority(&self, authority: &[u8]) {
        let file = self.file.with_file_name(AUTHORITY_FILE);
        let created = OpenOptions::new().write(true).create_new(true).open(&file);
        let written = created.and_then(|mut opened| opened.write_all(certificates_pem(authority).as_bytes()));
        if let Err(error) = written {
            warn!(%error, file = %file.display(), "the certificate for clients can't be written; `quorate access ca` prints it");
        }
    }
}

fn administrator() -> Caller {
    Caller::Key(KeyName::parse(ADMIN).expect("a valid name"))
}

/// Error text for a cluster that is open and in use.
const OPEN: &str = "can't close a cluster that is in use, and this one is open: remove cluster.found and cluster.admin_key_file, and close it with \
                    `quorate access mode closed` (docs/operating/security.md)";

/// Whether a cluster has topics and has never left the `open` mode.
fn is_open_and_in_use(map: &ClusterMap) -> bool {
    map.access.mode == AccessMode::Open && map.access.certificates.authority.is_empty() && !map.topics.is_empty()
}

/// Whether a cluster has neither topics nor a certificate authority, according to this map.
fn is_new(map: &ClusterMap) -> bool {
    map.access.certificates.authority.is_empty() && map.topics.is_empty()
}

/// Extracts the API key from the content of a key file. The error never shows that content.
pub(super) fn parse(content: &[u8]) -> Result<String, String> {
    let text = text::decode(content).map_err(|error| format!("isn't text: {error}"))?;
    let key = text.trim();
    let secret = key.strip_prefix(KEY_PREFIX).unwrap_or_default();
    let is_long_enough = (SECRET_CHARACTERS_MIN..=SECRET_CHARACTERS_MAX).contains(&secret.len());
    if is_long_enough && secret.chars().all(|character| character.is_ascii_alphanumeric()) {
        return Ok(key.to_owned());
    }
    Err(format!(
        "doesn't contain an API key: expected {KEY_PREFIX} and {SECRET_CHARACTERS_MIN} to {SECRET_CHARACTERS_MAX} letters and digits, \
         such as `echo {KEY_PREFIX}$(openssl rand -hex 32)` prints"
    ))
}

/// Creates a file that its owner alone can read.
fn create(file: &Path, secret: &str) -> io::Result<()> {
    let mut opened = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file)?;
    writeln!(opened, "{secret}")?;
    opened.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_files_allow_whitespace_and_utf16_and_errors_hide_the_secret() {
        let key = format!("qk_{}", "0123456789abcdef".repeat(2));
        assert_eq!(parse(format!("{key}\n").as_bytes()).as_ref(), Ok(&key));
        let utf_16: Vec<u8> = format!("\u{feff}{key}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(parse(&utf_16).as_ref(), Ok(&key));
        for wrong in ["", "secret", "qk_short", &format!("{key} {key}")] {
            let why = parse(wrong.as_bytes()).expect_err("no key");
            assert!(why.contains("openssl rand -hex 32") && (wrong.len() < 4 || !why.contains(wrong)), "{why}");
        }
    }
}
