//! `cluster.replace_damaged_disk`: a node quarantines an unusable database, and then replaces it like a lost one.

use std::sync::Arc;

use quorate_consensus::Env;
use quorate_storage::{
    OpenError, Storage, StoreHistory, quarantine_database, quarantined_directories, recorded_damage,
};
use tracing::error;

use super::JoinError;
use crate::control::membership::identity::lock_holder;
use crate::platform::settings::Settings;

/// Opens the data directory. If it is damaged or an older copy, and may be replaced, quarantines it and opens an empty
/// one.
pub(crate) async fn open(env: &Arc<dyn Env>, config: &Settings) -> Result<Storage, OpenError> {
    let dir = &config.node.data_dir;
    if !config.cluster.replace_damaged_disk {
        return env.open_storage(dir).await;
    }
    let damage = match recorded_damage(dir) {
        Some(damage) => damage,
        None => match env.open_storage(dir).await {
            Err(OpenError::Corrupt { detail, .. }) => detail,
            Err(OpenError::LostWrites { .. }) => "durable writes were lost".to_owned(),
            Ok(storage) if !config.cluster.accept_older_data => {
                // A read error is reported by the next step, which reads the same row.
                let Ok(Some(why)) = StoreHistory::recorded_older_copy(&storage).await else { return Ok(storage) };
                storage.close().await;
                why
            }
            other => return other,
        },
    };
    // Files that another process is writing can look damaged.
    if lock_holder(dir).is_some() {
        return Err(OpenError::InUse { dir: dir.clone() });
    }
    let failed = |error| OpenError::Io { dir: dir.clone(), detail: format!("setting damaged files aside: {error}") };
    let aside = quarantine_database(dir).map_err(failed)?;
    error!(
        damage,
        directory = %aside.display(),
        "the database is damaged and was set aside; rebuilding from the other nodes. Delete that directory once the cluster is healthy"
    );
    env.open_storage(dir).await
}

/// Keeps an initial voter with a quarantined database from bootstrapping the cluster again: if all of them were
/// damaged, clients would find it empty.
pub(super) async fn refuse_bootstrap(storage: &Storage, config: &Settings) -> Result<(), JoinError> {
    match quarantined_directories(&config.node.data_dir).pop() {
        Some(aside) if storage.load_cluster_map().await?.is_none() => Err(JoinError::NotRejoined { aside }),
        _ => Ok(()),
    }
}
