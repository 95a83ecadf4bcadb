//! Enforces access control from a new cluster's first start: no client is served until the cluster has an administrator
//! and is in the `closed` mode.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use quorate_model::access::{AccessMode, ApiKey, Caller, Grant, Pattern, Role};
use quorate_model::{AccessChange, AccessCommand, ClusterMap, KeyName, MetaCommand, text};
use tracing::{info, warn};

use super::ca_file;
use crate::access::caller::{KEY_PREFIX, hash, new_secret};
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

/// The file in the data directory for the key that a single node creates.
const KEY_FILE: &str = "admin.key";

/// A shell command that prints a new key.
pub(super) const CREATE_KEY: &str = "echo qk_$(openssl rand -hex 32)";

/// The advice for an initial voter whose data directory is empty although its cluster exists.
pub(super) const LOST_DISK: &str = "If the cluster exists and this node has lost its disk, create no key, but replace \
                                    the node (docs/operating/cluster-changes.md)";

/// Why the key of the first administrator can't be used.
#[derive(Debug, thiserror::Error)]
#[error("cluster.admin_key_file: {} {why}", file.display())]
pub struct AdminKeyError {
    file: PathBuf,
    why: String,
}

/// The key of the first administrator of a new cluster.
pub(crate) struct AdminKey {
    pub(crate) secret: String,
    file: PathBuf,
}

/// The file with the first administrator's key, if these settings would bootstrap a secured cluster.
pub(super) fn key_file(config: &Settings) -> Option<PathBuf> {
    if !config.is_voter() {
        return None;
    }
    let is_implied = config.cluster.voters.len() == 1 && config.exposed_listener().is_some();
    config.cluster.admin_key_file.clone().or_else(|| is_implied.then(|| config.node.data_dir.join(KEY_FILE)))
}

impl AdminKey {
    /// Reads the key with which this node bootstraps its cluster, or creates it if the node is the only initial voter.
    /// Returns `None` if the settings bootstrap no secured cluster.
    pub(crate) fn load(config: &Settings, saved: &ClusterMap) -> Result<Option<Self>, AdminKeyError> {
        let Some(file) = key_file(config) else { return Ok(None) };
        let wrong = |why: String| AdminKeyError { file: file.clone(), why };
        let may_create = config.cluster.voters.len() == 1 && saved.access.mode == AccessMode::Open;
        let secret = match fs::read(&file) {
            Ok(text) => parse(&text).map_err(wrong)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound && may_create => {
                let secret = new_secret(KEY_PREFIX).map_err(|error| wrong(error.message().to_owned()))?;
                create(&file, &secret).map_err(|error| wrong(format!("can't be created: {error}")))?;
                secret
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(wrong(format!(
                    "doesn't exist. All nodes in cluster.voters need the same key: create it on one of them with \
                     `{CREATE_KEY} > {}`, and copy the file to the others. {LOST_DISK}",
                    file.display()
                )));
            }
            Err(error) => return Err(wrong(format!("can't be read: {error}"))),
        };
        Ok(Some(Self { secret, file }))
    }

    /// Sets the access mode to `closed` unless another initial voter has, and waits until clients can connect with TLS.
    pub(crate) async fn close_cluster(self, cluster: &Cluster) {
        cluster.gate.opened().await;

        let mut maps = cluster.map.watch();
        let mut pauses = Pauses::new(RETRY_PAUSE);
        loop {
            maps.mark_unchanged();
            // Another initial voter may be further than this node's own map shows.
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

        // Clients can connect with TLS only once this node has its certificate.
        if cluster.env.has_tls() {
            let _ = maps.wait_for(|map| map.access.certificates.has(cluster.node)).await;
        }
        info!(
            "the new cluster is secured: the administrator's key is in {}, and the CA's certificate in {}",
            self.file.display(),
            cluster.config.data_dir.join(ca_file::NAME).display()
        );
    }

    /// Returns the next change towards the `closed` mode: the administrator's key, its grant, and then the mode itself.
    /// Returns `None` if the cluster is closed, or has been.
    fn next(&self, map: &ClusterMap, time_ms: u64) -> Option<AccessChange> {
        let access = &map.access;
        if access.mode == AccessMode::Closed || !access.certificates.authority.is_empty() {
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
}

fn administrator() -> Caller {
    Caller::Key(KeyName::parse(ADMIN).expect("a valid name"))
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
         such as `{CREATE_KEY}` prints"
    ))
}

/// Durably creates a file that its owner alone can read.
fn create(file: &Path, secret: &str) -> io::Result<()> {
    let mut opened = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file)?;
    writeln!(opened, "{secret}")?;
    opened.sync_all()?;
    // Without its directory entry, a power failure would lock everybody out of the new cluster.
    File::open(file.canonicalize()?.parent().unwrap_or(file))?.sync_all()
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
