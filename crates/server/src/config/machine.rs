//! Read-only checks of the data directory and ports, without starting a node.

use std::io;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;
use nix::unistd::{AccessFlags, access};
use quorate_broker::identity::{self, IdentityError, lock_holder};
use quorate_broker::node::{ExposureError, check_exposure, check_first_start};
use quorate_broker::refuse_older_copy;
use quorate_broker::settings::Settings;
use quorate_model::{ClusterMap, NodeId, Reason};
use quorate_storage::{
    NodeIdentity, OpenError, check_key_file, is_conversion_unfinished, peek_cluster_map, peek_identity,
    peek_older_copy, recorded_damage,
};

use super::Config;

/// Below this much free space, the database may fail to open.
const START_BYTES: u64 = 256 << 20;

/// Why a node can't use its data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// The path is not a writable directory.
    #[error("node.data_dir: {} can't be used: {why}", path.display())]
    Unusable {
        /// The directory, or the parent in which it would be created.
        path: PathBuf,
        /// The cause.
        why: String,
    },
    /// The directory contains an unreadable database.
    #[error("node.data_dir: {0}")]
    Unreadable(#[from] OpenError),
    /// The directory belongs to another node or cluster, or is an older copy.
    #[error("{0}")]
    Foreign(#[from] IdentityError),
    /// The node would expose a cluster that isn't secured.
    #[error(transparent)]
    Exposure(#[from] ExposureError),
}

/// Returns warnings for listeners that can't be bound. They aren't errors, because this node may already be running.
pub(crate) fn ports(config: &Config) -> Vec<String> {
    let listen = &config.listen;
    let listeners = [
        ("listen.client", Some(&listen.client)),
        ("listen.peer", Some(&listen.peer)),
        ("listen.metrics", listen.metrics.as_ref()),
        ("listen.kafka", listen.kafka.as_ref()),
    ];
    let bind = |(field, address): (&'static str, Option<&String>)| {
        let address = address?.clone();
        Some((field, TcpListener::bind(&address), address))
    };
    // Keep all sockets bound until the end, to detect two listeners that need the same port.
    let tried: Vec<_> = listeners.into_iter().filter_map(bind).collect();
    let refused = |(field, bound, address): (&str, io::Result<TcpListener>, String)| {
        let error = bound.err()?;
        let why = match error.kind() {
            io::ErrorKind::AddrInUse => {
                "the port is in use, by another of these listeners, or by this node if it is running".to_owned()
            }
            io::ErrorKind::AddrNotAvailable => "this machine doesn't have that address".to_owned(),
            _ => error.to_string(),
        };
        Some(format!("{field}: cannot listen on {address} now: {why}"))
    };
    tried.into_iter().filter_map(refused).collect()
}

/// Fails on an unusable, wrong or missing `storage.key_file`. This comes before any check for damage, so that a node
/// without its key never sets its directory aside.
pub(crate) fn check_key(config: &Config) -> Result<(), OpenError> {
    match check_key_file(&config.node.data_dir, config.storage.key_file.as_deref()) {
        Err(error @ OpenError::Key { .. }) => Err(error),
        _ => Ok(()),
    }
}

/// Checks `node.data_dir` and `storage.key_file`, and describes the directory's state.
pub(crate) fn directory(config: &Config) -> Result<String, DataDirError> {
    let dir = &config.node.data_dir;
    let key_file = config.storage.key_file.as_deref();
    if key_file.is_some() && is_conversion_unfinished(dir) {
        check_key(config)?;
        return Ok(format!("{} was being encrypted; the next start completes that", dir.display()));
    }
    let encryption = match check_key_file(dir, key_file) {
        Ok(true) => "; it is encrypted",
        Ok(false) if key_file.is_some() => "; the next start encrypts it",
        Ok(false) => "",
        Err(OpenError::Corrupt { detail, .. }) if config.cluster.replace_damaged_disk => {
            return Ok(format!("{} is damaged, and will be set aside: {detail}", dir.display()));
        }
        Err(error) => return writable(dir).and(Err(error.into())),
    };
    Ok(contents(config)? + encryption)
}

fn contents(config: &Config) -> Result<String, DataDirError> {
    let dir = &config.node.data_dir;
    let shown = std::path::absolute(dir).unwrap_or_else(|_| dir.clone());
    let shown = shown.display();
    let Some(existing) = writable(dir)? else {
        check_first_start(&config.for_broker())?;
        return Ok(format!("{shown} will be created"));
    };

    let found = match (recorded_damage(existing), peek_identity(existing)) {
        (Some(damage), _) | (_, Err(OpenError::Corrupt { detail: damage, .. }))
            if config.cluster.replace_damaged_disk =>
        {
            return Ok(format!("{shown} is damaged, and will be set aside: {damage}"));
        }
        (_, found) => found?,
    };

    let older_copy = peek_older_copy(existing)?;
    if let Some(why) =
        older_copy.as_ref().filter(|_| config.cluster.replace_damaged_disk && !config.cluster.accept_older_data)
    {
        return Ok(format!("{shown} will be set aside: {why}"));
    }

    match found {
        None => {
            check_first_start(&config.for_broker())?;
            Ok(format!("{shown} has no data yet"))
        }
        Some(found) => {
            let NodeIdentity { cluster, node, .. } = &found;
            if *node == NodeId::default() {
                return Ok(format!("{shown} belongs to a node that hasn't joined its cluster yet"));
            }
            let text = format!("{shown} belongs to node {node} of cluster {cluster:?}");
            let settings = config.for_broker();
            let node = if settings.may_be_replaced_by(*node) { config.node.id } else { *node };
            identity::compare(&NodeIdentity { node, ..found }, &settings)?;
            let accepted = if older_copy.is_some() { ", and is an older copy that will be accepted" } else { "" };
            refuse_older_copy(older_copy, &settings)?;
            Ok(text + accepted + &exposure(existing, &settings)?)
        }
    }
}

/// Fails if a stopped node would refuse to expose its cluster. If the saved cluster map can't decide that, because it
/// is encrypted or may be outdated, returns the condition as an addition to the report.
fn exposure(dir: &Path, settings: &Settings) -> Result<String, DataDirError> {
    let Some(listener) = settings.exposed_listener() else { return Ok(String::new()) };
    let saved = peek_cluster_map(dir)?.and_then(|map| ClusterMap::decode(&map.into()).ok());
    match saved.map(|map| check_exposure(settings, &map)) {
        Some(Ok(())) => Ok(String::new()),
        Some(Err(refusal)) if lock_holder(dir).is_none() => Err(refusal.into()),
        Some(Err(_)) | None => Ok(format!(
            "; {listener}, so the node starts only if the cluster is secured, or with cluster.insecure=true"
        )),
    }
}

/// Checks for a locked data directory, a full disk, recorded corruption and an unwritable log file. Returns pairs of
/// cause and remedy.
pub(crate) fn obstacles(config: &Config) -> Vec<(String, &'static str)> {
    let dir = std::path::absolute(&config.node.data_dir).unwrap_or_default();
    let locked = lock_holder(&dir).map(|process| {
        (format!("node.data_dir: process {process} has locked {}", dir.display()), Reason::StoreInUse.advice())
    });
    let free = dir
        .ancestors()
        .find_map(|directory| statvfs(directory).ok())
        .map(|disk| disk.blocks_available().saturating_mul(disk.fragment_size()));
    let full = free.filter(|free| *free < START_BYTES).map(|free| {
        (
            format!("node.data_dir: only {free} bytes are free"),
            "enlarge the disk; never delete files in the data directory",
        )
    });
    let log = config.log_file.as_ref().map(|log| &log.file).filter(|file| {
        file.parent().is_none_or(|directory| writable(directory).is_err())
            || (file.exists() && access(*file, AccessFlags::W_OK).is_err())
    });
    let log = log.map(|file| {
        (format!("log.file: {} can't be written to", file.display()), "give the node's user the file and its directory")
    });
    let damaged = recorded_damage(&dir).filter(|_| !config.cluster.replace_damaged_disk).map(|damage| {
        let remedy = "set cluster.replace_lost_disk and cluster.replace_damaged_disk to true";
        (format!("node.data_dir: damage stopped the database in its last run: {damage}"), remedy)
    });
    [locked, full, damaged, log].into_iter().flatten().collect()
}

/// Returns the directory if it exists and is writable, or `None` if it can be created.
fn writable(dir: &Path) -> Result<Option<&Path>, DataDirError> {
    let unusable =
        |path: &Path, why: &dyn ToString| DataDirError::Unusable { path: path.to_owned(), why: why.to_string() };
    for directory in dir.ancestors() {
        // The last ancestor of a relative path is empty, and means the working directory.
        let path = if directory.as_os_str().is_empty() { Path::new(".") } else { directory };
        match std::fs::metadata(path) {
            Ok(found) if !found.is_dir() => return Err(unusable(path, &"it is a file")),
            Ok(_) => {
                let flags = AccessFlags::R_OK | AccessFlags::W_OK | AccessFlags::X_OK;
                access(path, flags).map_err(|errno| unusable(path, &io::Error::from(errno)))?;
                return Ok((directory == dir).then_some(dir));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(unusable(path, &error)),
        }
    }
    Ok(None)
}

/// Warns of secret keys that every user of the machine can read.
pub(crate) fn exposed_keys(config: &Config) -> Vec<String> {
    let tls = config.tls.files.as_ref().map(|files| &files.key);
    let exposed = |(setting, key): (&str, Option<&PathBuf>)| {
        let mode = std::fs::metadata(key?).ok()?.permissions().mode();
        (mode & 0o004 != 0).then_some(format!("{setting}: every user of this machine can read {}", key?.display()))
    };
    let keys = [("tls.key_file", tls), ("storage.key_file", config.storage.key_file.as_ref())];
    keys.into_iter().filter_map(exposed).collect()
}
