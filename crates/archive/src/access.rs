//! API keys, grants, quotas and the access mode in a backup.

use quorate_model::AccessChange;
use quorate_model::access::{Access, AccessMode, ApiKey, Caller, Resource};
use quorate_model::limits::SECRETS_PER_KEY_MAX;
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::{Error, Result};

/// The state of access control, which every run of a backup records so that a restore can report what it leaves out.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct AccessSummary {
    /// The name of the [`AccessMode`].
    pub(crate) mode: String,
    /// Number of keys, grants and quotas.
    pub(crate) rules: u64,
    /// Whether the run's cluster map contains those keys, grants and quotas.
    pub(crate) is_included: bool,
}

impl AccessSummary {
    pub(crate) fn is_closed(&self) -> bool {
        self.mode == AccessMode::Closed.as_str()
    }

    /// Whether the cluster differs from a new, open one.
    pub(crate) fn is_used(&self) -> bool {
        self.rules > 0 || self.mode != AccessMode::Open.as_str()
    }
}

/// Adds keys, grants and quotas to the target. Returns a description of each one that was left out because of a
/// conflict.
pub(crate) async fn restore_rules(target: &Cluster, wanted: &Access) -> Result<Vec<String>> {
    let present = target.export(true).await?.map;
    let (changes, left_out) = plan(wanted, &present.access);
    for change in changes {
        target.change_access(change).await?;
    }
    Ok(left_out)
}

/// Sets the target's access mode, unless its present mode is at least as strict.
pub(crate) async fn restore_mode(target: &Cluster, mode: AccessMode) -> Result<()> {
    if mode > target.export(true).await?.map.access.mode {
        target.change_access(AccessChange::SetMode(mode)).await.map_err(|error| {
            Error::Refused(format!(
                "the access mode wasn't set to {mode}, so no topic was restored: {error}; \
                 run this again with --key-file and an administrator's key of the backup"
            ))
        })?;
    }
    Ok(())
}

fn contains(secrets: &[ApiKey], key: &ApiKey) -> bool {
    secrets.iter().any(|other| other.hash == key.hash)
}

/// Whether merging the two clusters' keys of this name would give a secret more grants than it has now. Grants belong
/// to a key's name, so a secret of one cluster would gain the other cluster's grants to that name.
fn conflicts(caller: &Caller, wanted: &Access, present: &Access) -> bool {
    let Caller::Key(name) = caller else { return false };
    let [theirs, ours] = [wanted, present].map(|it| it.keys.get(name).map(Vec::as_slice).unwrap_or_default());
    let grants_more = |one: &Access, other: &Access| {
        one.grants_of(caller).any(|grant| other.grants_of(caller).all(|known| known != grant))
    };
    (ours.iter().any(|key| !contains(theirs, key)) && grants_more(wanted, present))
        || (theirs.iter().any(|key| !contains(ours, key)) && grants_more(present, wanted))
}

/// Lists the changes that add `wanted` to `present`, and describes each key, grant or quota that conflicts.
fn plan(wanted: &Access, present: &Access) -> (Vec<AccessChange>, Vec<String>) {
    let mut changes = Vec::new();
    let mut left_out = Vec::new();
    let users = wanted.users();
    let present_users = present.users();

    for (name, secrets) in &wanted.keys {
        let known = present.keys.get(name).map(Vec::as_slice).unwrap_or_default();
        let new: Vec<_> = secrets.iter().filter(|key| !contains(known, key)).collect();
        if conflicts(&Caller::Key(name.clone()), wanted, present) {
            left_out.push(format!("key {name} and its grants: this cluster has that name with other grants"));
        } else if known.len() + new.len() > SECRETS_PER_KEY_MAX {
            left_out.push(format!("the secrets of key {name}: a key has at most {SECRETS_PER_KEY_MAX}"));
        } else {
            for key in new {
                let Some(&user) = users.get(&key.hash) else {
                    // The request id keeps a retry from adding the secret twice.
                    let key = ApiKey { request_id: format!("restore-{}", key.hash.fingerprint()), ..key.clone() };
                    changes.push(AccessChange::AddKey { name: name.clone(), key });
                    continue;
                };
                if present.passwords.contains_key(user) || known.iter().any(|it| present_users.contains_key(&it.hash)) {
                    left_out.push(format!("the password of key {name}: this cluster has another"));
                } else {
                    let password = Box::new(wanted.passwords[user].clone());
                    changes.push(AccessChange::SetPassword {
                        user: user.clone(),
                        password,
                        created_ms: key.created_ms,
                    });
                }
            }
        }
    }

    for (caller, grants) in &wanted.grants {
        if !conflicts(caller, wanted, present) {
            let new = grants.iter().filter(|grant| present.grants_of(caller).all(|known| known != *grant));
            changes.extend(new.map(|grant| AccessChange::Grant { caller: caller.clone(), grant: grant.clone() }));
        } else if !wanted.is_known(caller) {
            left_out.push(format!("the grants of {caller}: this cluster has another key with that name"));
        }
    }

    for (scope, quota) in &wanted.quotas {
        match present.quotas.get(scope) {
            Some(other) if other != quota => left_out.push(format!("the quota of {scope}: this cluster has another")),
            Some(_) => {}
            None => {
                let limits = Resource::ALL.into_iter().map(|it| (it, quota.get(it))).filter(|(_, limit)| *limit > 0);
                changes.push(AccessChange::SetQuota { scope: scope.clone(), limits: limits.collect() });
            }
        }
    }

    (changes, left_out)
}
