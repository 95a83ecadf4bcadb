//! Applies commands about API keys, grants and the mode of access.
//!
//! The state machine checks the caller's permission again. So if two administrators revoke each other concurrently, the
//! second is rejected.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::access::{
    Access, AccessMode, ApiKey, Caller, Grant, KeyHash, Password, Pattern, Permission, PrivateKey, QuotaScope,
    Resource, Role, USER_BYTES_MAX,
};
use crate::limits::{GRANTS_MAX, KEYS_MAX, QUOTAS_MAX, REQUEST_ID_BYTES_MAX, SECRETS_PER_KEY_MAX};
use crate::meta::{AccessRejected, MetaMachine, MetaRejected, MetaReply};
use crate::names::KeyName;
use crate::sabotage::{Bug, is_planted};

/// An access control change, and the caller that requests it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessCommand {
    /// The caller, followed by its groups. Empty: an unauthenticated caller, which is rejected while access control is
    /// enforced.
    pub by: Vec<Caller>,
    /// What to change.
    pub change: AccessChange,
}

/// A change to the access mode, keys, grants, quotas, invitations or CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessChange {
    /// Set the access mode.
    SetMode(AccessMode),
    /// Add a secret to the key of this name, which is created if it doesn't exist.
    AddKey {
        /// The key.
        name: KeyName,
        /// The secret.
        key: ApiKey,
    },
    /// Revoke the secrets of a key whose fingerprints have this prefix. An empty prefix matches all.
    RevokeKey {
        /// The key.
        name: KeyName,
        /// The beginning of the fingerprint.
        fingerprint: String,
    },
    /// Grant a role to a caller. Idempotent.
    Grant {
        /// The caller.
        caller: Caller,
        /// The role and its name pattern.
        grant: Grant,
    },
    /// Revoke roles from a caller.
    Revoke {
        /// The caller.
        caller: Caller,
        /// The role; `None`: every role.
        role: Option<Role>,
        /// The name pattern; `None`: every pattern.
        pattern: Option<Pattern>,
    },
    /// Invite one new node.
    Invite {
        /// The hash of the invitation's secret.
        invitation: KeyHash,
        /// When the invitation was created, in ms since 1970.
        time_ms: u64,
        /// When the invitation expires, in ms since 1970.
        until_ms: u64,
    },
    /// Change the limits of a quota. A quota without limits is deleted.
    SetQuota {
        /// The caller or name pattern to limit.
        scope: QuotaScope,
        /// The limits that change. 0: no limit.
        limits: Vec<(Resource, u64)>,
    },
    /// Start a CA rotation: nodes and clients trust both CAs. Does nothing if a next CA is already announced.
    AnnounceAuthority {
        /// The next CA's certificate (DER).
        authority: Vec<u8>,
        /// The next CA's private key.
        key: PrivateKey,
    },
    /// Have the next authority sign the certificates of all nodes.
    ChangeAuthority,
    /// Give a key a password, which replaces its earlier one. The key is created if it doesn't exist.
    SetPassword {
        /// The user name.
        user: String,
        /// The password's hashes, and its key.
        password: Box<Password>,
        /// When it was set, in ms since 1970.
        created_ms: u64,
    },
}

impl MetaMachine {
    pub(super) fn change_access(&mut self, command: AccessCommand) -> Result<MetaReply, MetaRejected> {
        if self.access.mode == AccessMode::Closed {
            self.authorize_change(&command.by, &command.change)?;
        }
        self.change_access_authorized(command)
    }

    /// Whether a command revokes a key whose name matches a pattern on which the caller may grant access.
    ///
    /// From feature level 3 on, the caller may revoke such a key even if others have given it grants that the caller
    /// lacks. A key with a grant on `*` is excepted, because only an administrator can give that grant.
    pub(super) fn revokes_own_key(&self, AccessCommand { by, change }: &AccessCommand) -> bool {
        let (access, AccessChange::RevokeKey { name, .. }) = (&self.access, change) else { return false };
        let manages = |by| access.is_known(by) && access.allows(by, Permission::AccessGrant, name.as_str()).is_some();
        let key = Caller::Key(name.clone());
        by.iter().any(manages) && access.grants_of(&key).all(|grant| grant.pattern != Pattern::everything())
    }

    /// Applies a change whose permission is already checked. If the change is rejected, the earlier state is restored.
    pub(super) fn change_access_authorized(&mut self, command: AccessCommand) -> Result<MetaReply, MetaRejected> {
        let AccessCommand { by, change } = command;
        if let AccessChange::SetPassword { user, password, .. } = &change {
            self.check_user(user, &password.key)?;
        }
        let before = Arc::clone(&self.access);
        if let Err(rejected) = self.apply_access(&by, change) {
            self.access = before;
            return Err(rejected.into());
        }
        if self.access.mode == AccessMode::Closed && !self.access.has_administrator() {
            self.access = before;
            return Err(AccessRejected::LastAdministrator.into());
        }
        let changed = self.access != before;
        Ok(self.reply_with_version(changed))
    }

    /// Checks that a user name for SCRAM is valid, and doesn't belong to another key's password.
    fn check_user(&self, user: &str, key: &KeyName) -> Result<(), MetaRejected> {
        let why = if !(1..=USER_BYTES_MAX).contains(&user.len()) || user.contains(char::is_control) {
            format!("has {} bytes; expected 1 to {USER_BYTES_MAX}, without control characters", user.len())
        } else if self.access.passwords.get(user).is_some_and(|it| it.key != *key) {
            format!("{user:?} belongs to another key; revoke that password first")
        } else {
            return Ok(());
        };
        Err(MetaRejected::Setting { field: "user".to_owned(), why })
    }

    fn apply_access(&mut self, by: &[Caller], change: AccessChange) -> Result<(), AccessRejected> {
        let access = Arc::make_mut(&mut self.access);
        match change {
            AccessChange::SetMode(mode) => {
                // The caller that enables enforcement must be able to disable it again.
                if mode == AccessMode::Closed && !by.iter().any(|by| access.is_administrator(by)) {
                    return Err(AccessRejected::NoAdministrator);
                }
                access.mode = mode;
            }
            AccessChange::AddKey { name, key } => add_secret(access, name, key)?,
            AccessChange::SetPassword { user, password, created_ms } => {
                access.remove_passwords(|it| it.key == password.key);
                let name = password.key.clone();
                let key = ApiKey { hash: password.secret, created_ms, request_id: String::new() };
                access.passwords.insert(user, *password);
                add_secret(access, name, key)?;
            }
            AccessChange::RevokeKey { name, fingerprint } => revoke_secrets(access, &name, &fingerprint)?,
            AccessChange::Grant { caller, grant } => add_grant(access, caller, grant)?,
            AccessChange::Revoke { caller, role, pattern } => revoke_grants(access, &caller, role, pattern.as_ref())?,
            AccessChange::SetQuota { scope, limits } => set_quota(access, scope, limits)?,
            AccessChange::Invite { invitation, time_ms, until_ms } => {
                access.certificates.invite(invitation, time_ms, until_ms);
            }
            AccessChange::AnnounceAuthority { authority, key } => return self.announce_authority(authority, key),
            AccessChange::ChangeAuthority => return self.change_authority(),
        }
        Ok(())
    }

    /// Authorizes a change while access control is enforced. A non-administrator may only delegate its own permissions,
    /// and manage keys that have no more than those.
    fn authorize_change(&self, by: &[Caller], change: &AccessChange) -> Result<(), AccessRejected> {
        let access = &self.access;
        let refused = |permission| AccessRejected::NotAllowed { by: by.first().cloned(), permission };
        if by.iter().any(|by| access.is_administrator(by)) {
            return Ok(());
        }
        if !by.iter().any(|by| access.is_known(by)) {
            return Err(refused(Permission::AccessChange));
        }

        let may_delegate = |grant: &Grant| {
            by.iter()
                .flat_map(|by| access.grants_of(by))
                .any(|own| own.role.permits(Permission::AccessGrant) && own.covers(grant))
        };
        let may_manage = |name: &KeyName| {
            let caller = Caller::Key(name.clone());
            by.iter().any(|by| access.allows(by, Permission::AccessGrant, name.as_str()).is_some())
                && access.grants_of(&caller).all(may_delegate)
        };

        let allowed = match change {
            AccessChange::SetMode(_)
            | AccessChange::Invite { .. }
            | AccessChange::SetQuota { .. }
            | AccessChange::AnnounceAuthority { .. }
            | AccessChange::ChangeAuthority => {
                return Err(refused(Permission::AccessChange));
            }
            AccessChange::AddKey { name, .. } | AccessChange::RevokeKey { name, .. } => may_manage(name),
            AccessChange::SetPassword { password, .. } => may_manage(&password.key),
            AccessChange::Grant { grant, .. } => may_delegate(grant),
            AccessChange::Revoke { caller, role, pattern } => {
                let mut meant = access.grants_of(caller).filter(|grant| is_revoked(grant, *role, pattern.as_ref()));
                // Returns the same error as for a missing grant, so that callers can't probe the grants of others.
                let missing = || AccessRejected::GrantNotFound { caller: caller.clone() };
                return if meant.all(may_delegate) { Ok(()) } else { Err(missing()) };
            }
        };
        if allowed { Ok(()) } else { Err(refused(Permission::AccessGrant)) }
    }
}

fn add_secret(access: &mut Access, name: KeyName, key: ApiKey) -> Result<(), AccessRejected> {
    let bytes = key.request_id.len();
    if bytes > REQUEST_ID_BYTES_MAX {
        return Err(AccessRejected::RequestIdTooLong { bytes: bytes as u64 });
    }
    if !access.keys.contains_key(&name) && access.keys.len() >= KEYS_MAX {
        return Err(AccessRejected::TooManyKeys);
    }

    let secrets = access.keys.entry(name.clone()).or_default();
    // A retry replaces the first attempt's secret, which was lost with the response.
    let repeats = |secret: &ApiKey| !key.request_id.is_empty() && secret.request_id == key.request_id;
    secrets.retain(|secret| !repeats(secret));
    if secrets.len() >= SECRETS_PER_KEY_MAX {
        return Err(AccessRejected::TooManySecrets { name });
    }
    secrets.push(key);
    Ok(())
}

/// Removes the secrets of a key whose fingerprints begin with `fingerprint`. A key without secrets is deleted.
fn revoke_secrets(access: &mut Access, name: &KeyName, fingerprint: &str) -> Result<(), AccessRejected> {
    let missing = || AccessRejected::KeyNotFound { name: name.clone() };
    let secrets = access.keys.get_mut(name).ok_or_else(missing)?;
    if is_planted(Bug::RevokedKeyStays) {
        return Ok(());
    }

    let count = secrets.len();
    secrets.retain(|secret| !secret.hash.fingerprint().starts_with(fingerprint));
    if secrets.len() == count {
        return Err(missing());
    }

    access.passwords.retain(|_, it| it.key != *name || secrets.iter().any(|secret| secret.hash == it.secret));
    if secrets.is_empty() {
        access.keys.remove(name);
    }
    Ok(())
}

fn add_grant(access: &mut Access, caller: Caller, grant: Grant) -> Result<(), AccessRejected> {
    let is_known = access.grants.get(&caller).is_some_and(|grants| grants.contains(&grant));
    let count: usize = access.grants.values().map(std::collections::BTreeSet::len).sum();
    if !is_known && count >= GRANTS_MAX {
        return Err(AccessRejected::TooManyGrants);
    }
    access.grants.entry(caller).or_default().insert(grant);
    Ok(())
}

fn revoke_grants(
    access: &mut Access,
    caller: &Caller,
    role: Option<Role>,
    pattern: Option<&Pattern>,
) -> Result<(), AccessRejected> {
    let missing = || AccessRejected::GrantNotFound { caller: caller.clone() };
    let grants = access.grants.get_mut(caller).ok_or_else(missing)?;
    let count = grants.len();
    grants.retain(|grant| !is_revoked(grant, role, pattern));
    if grants.len() == count {
        return Err(missing());
    }

    if grants.is_empty() {
        access.grants.remove(caller);
    }
    Ok(())
}

fn set_quota(access: &mut Access, scope: QuotaScope, limits: Vec<(Resource, u64)>) -> Result<(), AccessRejected> {
    let mut quota = access.quotas.get(&scope).cloned().unwrap_or_default();
    for (resource, limit) in limits {
        quota.set(resource, limit);
    }

    if quota.is_empty() {
        access.quotas.remove(&scope).ok_or(AccessRejected::QuotaNotFound { scope })?;
    } else if access.quotas.contains_key(&scope) || access.quotas.len() < QUOTAS_MAX {
        access.quotas.insert(scope, quota);
    } else {
        return Err(AccessRejected::TooManyQuotas);
    }
    Ok(())
}

/// Whether a revocation of this role and pattern matches a grant. `None` matches every role or pattern.
fn is_revoked(grant: &Grant, role: Option<Role>, pattern: Option<&Pattern>) -> bool {
    role.is_none_or(|role| grant.role == role) && pattern.is_none_or(|pattern| grant.pattern == *pattern)
}

/// Maps the hash of each secret to its key's name.
pub(super) fn names_by_hash<'a>(
    keys: impl IntoIterator<Item = (&'a KeyName, &'a Vec<ApiKey>)>,
) -> std::collections::BTreeMap<KeyHash, KeyName> {
    let named =
        |(name, secrets): (&'a KeyName, &'a Vec<ApiKey>)| secrets.iter().map(move |key| (key.hash, name.clone()));
    keys.into_iter().flat_map(named).collect()
}
