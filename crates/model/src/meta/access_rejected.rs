//! Errors of access control commands. A rejected command changes nothing.

use serde::{Deserialize, Serialize};

use crate::access::{Caller, Permission, QuotaScope, Resource};
use crate::ids::NodeId;
use crate::limits::{GRANTS_MAX, KEYS_MAX, QUOTAS_MAX, REQUEST_ID_BYTES_MAX, SECRETS_PER_KEY_MAX};
use crate::names::KeyName;
use crate::reason::Reason;

/// Why an access control command was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AccessRejected {
    /// The caller lacks a permission.
    #[error(
        "{} lacks {permission} for this, or it goes beyond what that caller may do itself",
        by.as_ref().map_or_else(|| "a caller without a key".to_owned(), ToString::to_string)
    )]
    NotAllowed {
        /// The caller; `None` if unauthenticated.
        by: Option<Caller>,
        /// The missing permission.
        permission: Permission,
    },
    /// The caller would enable enforcement without being able to disable it again.
    #[error(
        "only a caller that could open the cluster again can close it: one with an API key and the role admin on `*`"
    )]
    NoAdministrator,
    /// The change would remove the last administrator while access control is enforced.
    #[error("this would leave the closed cluster without an administrator: a key with the role admin on `*`")]
    LastAdministrator,
    /// No such key.
    #[error("there is no such key {name}")]
    KeyNotFound {
        /// The key's name.
        name: KeyName,
    },
    /// No matching grant exists, or the caller may not revoke it.
    #[error("{caller} has no such grant, or none that you may revoke")]
    GrantNotFound {
        /// The caller.
        caller: Caller,
    },
    /// The key has as many secrets as it may have: it was rotated, and the earlier secret isn't revoked yet.
    #[error("key {name} has {SECRETS_PER_KEY_MAX} secrets, which is the limit; revoke the old one first")]
    TooManySecrets {
        /// The key's name.
        name: KeyName,
    },
    /// A new node needs an invitation while access control is enforced.
    #[error("the cluster is closed: a new node joins with an invitation (`quorate node invite`)")]
    InvitationNeeded,
    /// The invitation is unknown, expired or used by another node.
    #[error("the invitation has expired, was used by another node, or is another cluster's")]
    InvitationInvalid,
    /// The cluster has no CA, or no next CA was announced.
    #[error(
        "the cluster has no certificate authority to change to: `quorate access ca rotate` announces one, once the cluster was observed or closed"
    )]
    NoAuthority,
    /// Nodes don't have the current certificates yet.
    #[error(
        "some nodes don't have the current certificates yet, which takes seconds once they run: {}",
        nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    AuthorityNotKnown {
        /// The nodes that lack the current certificates.
        nodes: Vec<NodeId>,
    },
    /// Too many audit events are waiting to be published.
    #[error("the audit log can't be written, and too many changes wait for it; see `quorate topic get _audit`")]
    AuditFull,
    /// Too many keys.
    #[error("the cluster has {KEYS_MAX} keys, which is the limit")]
    TooManyKeys,
    /// Too many grants.
    #[error("the cluster has {GRANTS_MAX} grants, which is the limit")]
    TooManyGrants,
    /// No such quota.
    #[error("there is no quota of {scope}")]
    QuotaNotFound {
        /// The quota's scope.
        scope: QuotaScope,
    },
    /// Too many quotas.
    #[error("the cluster has {QUOTAS_MAX} quotas, which is the limit")]
    TooManyQuotas,
    /// The request id is too long.
    #[error("request_id has {bytes} bytes, the limit is {REQUEST_ID_BYTES_MAX}")]
    RequestIdTooLong {
        /// Length given.
        bytes: u64,
    },
    /// A new topic, partition, subscription or schema would exceed a quota.
    #[error("the quota of {scope} limits {resource} to {limit}, and this would make {wanted}")]
    QuotaExceeded {
        /// The quota's scope.
        scope: QuotaScope,
        /// The resource that the quota limits.
        resource: Resource,
        /// The amount after the change.
        wanted: u64,
        /// The limit.
        limit: u64,
    },
}

impl AccessRejected {
    /// The [`Reason`] that callers see for this error.
    pub fn reason(&self) -> Reason {
        match self {
            AccessRejected::NotAllowed { .. } => Reason::PermissionDenied,
            AccessRejected::NoAdministrator | AccessRejected::LastAdministrator => Reason::NoAdministrator,
            AccessRejected::KeyNotFound { .. } => Reason::KeyNotFound,
            AccessRejected::GrantNotFound { .. } => Reason::GrantNotFound,
            AccessRejected::QuotaNotFound { .. } => Reason::QuotaNotFound,
            AccessRejected::InvitationNeeded => Reason::CertificateRequired,
            AccessRejected::InvitationInvalid => Reason::InvitationInvalid,
            AccessRejected::TooManySecrets { .. }
            | AccessRejected::TooManyKeys
            | AccessRejected::TooManyGrants
            | AccessRejected::TooManyQuotas => Reason::TooManyKeys,
            AccessRejected::AuditFull => Reason::AuditFull,
            AccessRejected::QuotaExceeded { .. } => Reason::QuotaExceeded,
            AccessRejected::NoAuthority | AccessRejected::AuthorityNotKnown { .. } => Reason::AuthorityNotReady,
            AccessRejected::RequestIdTooLong { .. } => Reason::InvalidArgument,
        }
    }

    /// Machine-readable error details, such as the field, its value and its limit.
    pub fn metadata(&self) -> Vec<(&'static str, String)> {
        match self {
            AccessRejected::NotAllowed { by, permission } => {
                let caller = by.as_ref().map(|by| ("caller", by.to_string()));
                caller.into_iter().chain([("permission", permission.to_string())]).collect()
            }
            AccessRejected::NoAdministrator
            | AccessRejected::LastAdministrator
            | AccessRejected::InvitationNeeded
            | AccessRejected::AuditFull
            | AccessRejected::NoAuthority
            | AccessRejected::InvitationInvalid => Vec::new(),
            AccessRejected::AuthorityNotKnown { nodes } => {
                vec![("nodes", nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(","))]
            }
            AccessRejected::KeyNotFound { name } => vec![("key", name.to_string())],
            AccessRejected::GrantNotFound { caller } => vec![("caller", caller.to_string())],
            AccessRejected::QuotaNotFound { scope } => vec![("quota", scope.to_string())],
            AccessRejected::QuotaExceeded { scope, resource, wanted, limit } => vec![
                ("quota", scope.to_string()),
                ("field", resource.to_string()),
                ("value", wanted.to_string()),
                ("limit", limit.to_string()),
            ],
            AccessRejected::TooManySecrets { name } => {
                vec![("key", name.to_string()), ("limit", SECRETS_PER_KEY_MAX.to_string())]
            }
            AccessRejected::TooManyKeys => vec![("field", "keys".to_owned()), ("limit", KEYS_MAX.to_string())],
            AccessRejected::TooManyGrants => vec![("field", "grants".to_owned()), ("limit", GRANTS_MAX.to_string())],
            AccessRejected::TooManyQuotas => vec![("field", "quotas".to_owned()), ("limit", QUOTAS_MAX.to_string())],
            AccessRejected::RequestIdTooLong { bytes } => vec![
                ("field", "request_id".to_owned()),
                ("value", bytes.to_string()),
                ("limit", REQUEST_ID_BYTES_MAX.to_string()),
            ],
        }
    }
}
