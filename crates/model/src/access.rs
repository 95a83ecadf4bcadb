//! Access control: API keys, and grants of roles to callers.
//!
//! Grants only allow and never deny, so their order doesn't matter. They are part of the cluster map, so every node can
//! authorize a request locally.

mod certificates;
mod grant;
pub(crate) mod password;
mod permission;
mod quota;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

pub use certificates::{Certificates, Invitation, NodeCertificate, NodeCredentials, PrivateKey};
pub use grant::{Caller, CallerError, CallerName, Grant, Pattern, PatternError};
pub use password::{Password, Passwords, USER_BYTES_MAX};
pub use permission::{Permission, Role};
pub use quorate_types::AccessMode;
pub use quota::{Quota, QuotaScope, Resource, divide};

use crate::meta::AUDIT_TOPIC;
use crate::names::KeyName;
use crate::names::REDRIVE_PREFIX;

/// The SHA-256 hash of an API key. Only the key's owner knows the key itself.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KeyHash([u8; 32]);

/// One secret of a named API key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiKey {
    /// Hash of the secret, against which requests are authenticated.
    pub hash: KeyHash,
    /// Creation time, in ms since 1970.
    pub created_ms: u64,
    /// Id of the request that created the secret. A retry replaces the secret, which was lost with the first response.
    pub request_id: String,
}

/// Mode, keys, grants, certificates and quotas of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// Whether access control is enforced.
    pub mode: AccessMode,
    /// The secrets of each key, newest last. A key has two during rotation.
    pub keys: BTreeMap<KeyName, Vec<ApiKey>>,
    /// The grants of each caller.
    pub grants: BTreeMap<Caller, BTreeSet<Grant>>,
    /// The certificates with which nodes authenticate to each other.
    pub certificates: Certificates,
    /// Usage limits, by caller or name pattern.
    pub quotas: BTreeMap<QuotaScope, Quota>,
    /// The passwords for SCRAM. Released formats have no place for them here, so they are encoded in a section of their
    /// own.
    #[serde(skip)]
    pub passwords: Passwords,
}

impl Access {
    /// Finds a grant that gives `caller` the permission on `name`. An empty name or a cluster-wide permission needs a
    /// grant on `*`.
    pub fn allows(&self, caller: &Caller, permission: Permission, name: &str) -> Option<&Grant> {
        let permission = match permission {
            Permission::TopicsGet | Permission::TopicsRead if name == AUDIT_TOPIC => Permission::AuditRead,
            permission => permission,
        };
        let name = if permission.is_about_cluster() { "" } else { subject(name) };
        self.grants_of(caller).find(|grant| grant.role.permits(permission) && grant.pattern.matches(name))
    }

    /// Whether a caller has any permission on the resource with this name.
    pub fn concerns(&self, caller: &Caller, name: &str) -> bool {
        if name == AUDIT_TOPIC {
            return self.allows(caller, Permission::TopicsGet, name).is_some();
        }
        self.grants_of(caller).any(|grant| grant.pattern.matches(subject(name)))
    }

    /// The quotas that apply to any of these callers or resource names.
    pub fn quotas_on<'a>(
        &self,
        callers: &[Caller],
        names: impl IntoIterator<Item = &'a str>,
    ) -> BTreeMap<&QuotaScope, &Quota> {
        let of_callers = callers.iter().cloned().map(QuotaScope::Caller);
        let of_names = names.into_iter().flat_map(|name| Pattern::all_matching(subject(name))).map(QuotaScope::Names);
        of_callers.chain(of_names).filter_map(|scope| self.quotas.get_key_value(&scope)).collect()
    }

    /// The grants of a caller.
    pub fn grants_of(&self, caller: &Caller) -> impl Iterator<Item = &Grant> {
        self.grants.get(caller).into_iter().flatten()
    }

    /// Number of keys, grants and quotas.
    pub fn rules(&self) -> u64 {
        (self.keys.len() + self.grants.values().map(BTreeSet::len).sum::<usize>() + self.quotas.len()) as u64
    }

    /// A copy for a backup. It has no certificates and invitations, because those belong to this cluster's nodes.
    pub(crate) fn without_certificates(&self) -> Self {
        Self { certificates: Certificates::default(), ..self.clone() }
    }

    /// Whether some API key could administer access once access control is enforced. Tokens don't count, because they
    /// depend on configuration and on an identity provider.
    pub fn has_administrator(&self) -> bool {
        self.grants.keys().any(
            |caller| matches!(caller, Caller::Key(name) if self.is_administrator(caller) && self.has_api_key(name)),
        )
    }

    /// Whether a caller can authenticate, and may change access control for the whole cluster.
    pub fn is_administrator(&self, caller: &Caller) -> bool {
        self.is_known(caller) && self.allows(caller, Permission::AccessChange, "").is_some()
    }

    /// Whether a caller can authenticate: its API key exists, or its identity is external. Grants outlive keys.
    pub fn is_known(&self, caller: &Caller) -> bool {
        match caller {
            Caller::Key(name) => self.keys.contains_key(name),
            Caller::User(_) | Caller::Group(_) | Caller::Certificate(_) => true,
        }
    }
}

/// Whether a subscription records which dead letters of its topic were redriven.
pub fn is_redrive(subscription: &str) -> bool {
    subscription.starts_with(REDRIVE_PREFIX)
}

/// The name on which permissions are checked. For a redrive subscription, that is the name of its topic.
pub fn subject(name: &str) -> &str {
    name.strip_prefix(REDRIVE_PREFIX).unwrap_or(name)
}

impl KeyHash {
    /// Wraps the bytes of a hash.
    pub const fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// The first four bytes of the hash in hex. Users tell the secrets of one key apart by it.
    pub fn fingerprint(&self) -> String {
        crate::text::hex(&self.0[..4])
    }
}

impl fmt::Debug for KeyHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.fingerprint())
    }
}
