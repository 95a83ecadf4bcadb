//! [`Access`]: a cluster's access mode, API keys, grants and quotas.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_proto::v1 as pb;
use quorate_proto::v1::access_service_client::AccessServiceClient;
use quorate_types::NodeId;

pub use quorate_types::AccessMode;

use crate::call::{TimedChannel, call};
use crate::client::Client;
use crate::error::{Cause, ClientError};
use crate::wire::request_id;

/// Manages the access mode, API keys, grants and quotas of a cluster; from [`Client::access`].
#[derive(Debug, Clone)]
pub struct Access {
    client: Client,
}

/// A role that a caller has on the names that a pattern matches.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Grant {
    /// The caller, such as `key:billing`.
    pub caller: String,
    /// `publisher`, `reader`, `subscriber`, `member`, `viewer`, `owner`, `operator`, `auditor` or `admin`.
    pub role: String,
    /// `*` for all topics, subscriptions and keys, `payments.*` for those that begin with `payments.`, or one name.
    pub pattern: String,
}

/// An API key, without its secret. During a rotation, two keys have the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyInfo {
    /// The key's name. Its caller is `key:NAME`.
    pub name: String,
    /// Distinguishes keys with the same name.
    pub fingerprint: String,
    /// When it was created.
    pub created: SystemTime,
}

/// A key that was just created.
#[derive(Clone, PartialEq, Eq)]
pub struct NewKey {
    /// Its name and fingerprint.
    pub info: KeyInfo,
    /// The secret to pass to [`ClientBuilder::api_key`](crate::ClientBuilder::api_key). It can't be retrieved again.
    pub secret: String,
}

/// Cluster-wide limits for one caller, or for all callers together on the names that match a pattern. `None`: no limit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Quota {
    /// Bytes published per second.
    pub in_bytes_per_second: Option<u64>,
    /// Bytes of messages read or delivered per second.
    pub out_bytes_per_second: Option<u64>,
    /// Requests per second.
    pub requests_per_second: Option<u64>,
    /// Open connections. Only if the scope is a caller.
    pub connections: Option<u64>,
    /// Bytes that the topics store, not counting replication. Only if the scope is a name pattern.
    pub storage_bytes: Option<u64>,
    /// The number of topics. Only if the scope is a name pattern.
    pub topics: Option<u64>,
    /// The number of partitions of all topics. Only if the scope is a name pattern.
    pub partitions: Option<u64>,
    /// The number of subscriptions and routes. Only if the scope is a name pattern.
    pub subscriptions: Option<u64>,
    /// The number of schemas. Only if the scope is a name pattern.
    pub schemas: Option<u64>,
}

/// A quota and its current usage.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct QuotaInfo {
    /// A caller such as `key:billing`, or a pattern as in a [`Grant`].
    pub scope: String,
    /// The limits.
    pub limits: Quota,
    /// The current usage, in the units of the limits. The rates are those of the last second.
    pub used: Quota,
}

/// A cluster's access control settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessSettings {
    /// The access mode. `None`: a mode that this client is too old to know.
    pub mode: Option<AccessMode>,
    /// All keys.
    pub keys: Vec<KeyInfo>,
    /// All grants.
    pub grants: Vec<Grant>,
    /// The certificate of the cluster's own authority, in PEM format, for [`TlsSettings`](crate::TlsSettings). `None`:
    /// there is none yet.
    pub authority: Option<String>,
    /// The nodes that have no certificate from the cluster's own authority.
    pub uncertified_nodes: Vec<NodeId>,
    /// All quotas.
    pub quotas: Vec<QuotaInfo>,
}

/// The identity that the cluster assigns to this client, and its grants.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The caller, such as `key:billing`. Empty: there is no key, or the cluster doesn't know it.
    pub caller: String,
    /// The access mode. `None`: a mode that this client is too old to know.
    pub mode: Option<AccessMode>,
    /// The roles that the caller has.
    pub grants: Vec<Grant>,
}

/// Requests that lacked the same permission. They were refused, or served because access control isn't enforced yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The caller that sent the requests. Empty: a caller without a key.
    pub caller: String,
    /// The missing permission, such as `topics.publish`. Empty: any key would have been enough.
    pub permission: String,
    /// Name of the topic, subscription or key.
    pub name: String,
    /// The address from which the last of these requests came.
    pub address: String,
    /// The number of requests that lacked the permission.
    pub count: u64,
    /// The time of the last such request.
    pub last: SystemTime,
}

/// The refusals of all nodes that responded; from [`Access::refusals`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RefusalReport {
    /// The refusals, the most recent first.
    pub refusals: Vec<Refusal>,
    /// Nodes that didn't respond. Their refusals are missing.
    pub unavailable_nodes: Vec<NodeId>,
}

impl Access {
    pub(crate) fn new(client: Client) -> Self {
        Self { client }
    }

    /// Returns the cluster's access mode, API keys, grants, certificate authority and quotas.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`.
    pub async fn get(&self) -> Result<AccessSettings, ClientError> {
        let answer = self.settings().await?;
        Ok(AccessSettings {
            mode: mode(answer.mode()),
            keys: answer.keys.into_iter().map(KeyInfo::from).collect(),
            grants: answer.grants.into_iter().map(Grant::from).collect(),
            authority: Some(answer.authority).filter(|certificate| !certificate.is_empty()),
            uncertified_nodes: answer.uncertified_node_ids.into_iter().map(NodeId::new).collect(),
            quotas: answer.quotas.into_iter().zip(answer.quota_use).map(QuotaInfo::from).collect(),
        })
    }

    /// Sets the access mode. To close the cluster, the caller needs a key with the role `admin` on `*`.
    ///
    /// # Errors
    /// `NO_ADMINISTRATOR`, `PERMISSION_DENIED`.
    pub async fn set_mode(&self, mode: AccessMode) -> Result<(), ClientError> {
        let mode = match mode {
            AccessMode::Open => pb::AccessMode::Open,
            AccessMode::Observed => pb::AccessMode::Observed,
            AccessMode::Closed => pb::AccessMode::Closed,
        };
        let request = pb::SetAccessModeRequest { mode: mode.into() };
        let answered = call(self.client.router(), "SetAccessMode", |channel| {
            Box::pin(async move { client(channel).set_access_mode(request).await })
        });
        answered.await.into_result().map(drop)
    }

    /// Creates an API key. If the name already has one, adds a second for rotation: switch clients to it, then revoke
    /// the first.
    ///
    /// # Errors
    /// `INVALID_NAME`, `TOO_MANY_KEYS`, `PERMISSION_DENIED`.
    pub async fn create_key(&self, name: impl Into<String>) -> Result<NewKey, ClientError> {
        let request = pb::CreateKeyRequest { name: name.into(), request_id: request_id() };
        let answered = call(self.client.router(), "CreateKey", |channel| {
            let request = request.clone();
            Box::pin(async move { client(channel).create_key(request).await })
        });
        let answer = answered.await.into_result()?;
        let key = answer.key.ok_or_else(|| ClientError::new(Cause::Protocol, "the answer lacks the key"))?;
        Ok(NewKey { info: key.into(), secret: answer.secret })
    }

    /// Gives the key `name` a user name and password for Kafka's SCRAM, or replaces them. The password is one of the
    /// key's two secrets, and [`Access::revoke_key`] removes it.
    ///
    /// # Errors
    /// `INVALID_NAME`, `INVALID_ARGUMENT`, `TOO_MANY_KEYS`, `PERMISSION_DENIED`.
    pub async fn set_password(&self, name: &str, user: &str, password: &str) -> Result<KeyInfo, ClientError> {
        let answered = call(self.client.router(), "SetPassword", |channel| {
            let request = pb::SetPasswordRequest { name: name.into(), user: user.into(), password: password.into() };
            Box::pin(async move { client(channel).set_password(request).await })
        });
        Ok(answered.await.into_result()?.key.unwrap_or_default().into())
    }

    /// Lists the API keys that the caller may see, with one entry for each secret of a key. If the secret is a password
    /// for Kafka's SCRAM, the entry also has its user name.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`.
    pub async fn keys(&self) -> Result<Vec<(KeyInfo, Option<String>)>, ClientError> {
        let with_user = |key: pb::Key| (key.clone().into(), Some(key.scram_user).filter(|it| !it.is_empty()));
        Ok(self.settings().await?.keys.into_iter().map(with_user).collect())
    }

    async fn settings(&self) -> Result<pb::GetAccessResponse, ClientError> {
        let answered = call(self.client.router(), "GetAccess", |channel| {
            Box::pin(async move { client(channel).get_access(pb::GetAccessRequest {}).await })
        });
        answered.await.into_result()
    }

    /// Revokes the keys named `name` whose fingerprint begins with `fingerprint`. An empty `fingerprint` revokes all
    /// keys of that name.
    ///
    /// # Errors
    /// `KEY_NOT_FOUND`, `NO_ADMINISTRATOR`, `PERMISSION_DENIED`.
    pub async fn revoke_key(&self, name: impl Into<String>, fingerprint: impl Into<String>) -> Result<(), ClientError> {
        let request = pb::RevokeKeyRequest { name: name.into(), fingerprint: fingerprint.into() };
        let answered = call(self.client.router(), "RevokeKey", |channel| {
            let request = request.clone();
            Box::pin(async move { client(channel).revoke_key(request).await })
        });
        answered.await.into_result().map(drop)
    }

    /// Creates an invitation that lets one new node join a closed cluster, through its setting
    /// `cluster.invitation_file`.
    ///
    /// # Errors
    /// `INVITATION_NOT_NEEDED`, `INVALID_ARGUMENT` if it is to be valid for more than 30 days, `PERMISSION_DENIED`.
    pub async fn invite(&self, valid_for: Duration) -> Result<String, ClientError> {
        let valid_ms = u64::try_from(valid_for.as_millis()).unwrap_or(u64::MAX).max(1);
        let request = pb::CreateInvitationRequest { valid_ms };
        let answered = call(self.client.router(), "CreateInvitation", |channel| {
            Box::pin(async move { client(channel).create_invitation(request).await })
        });
        Ok(answered.await.into_result()?.invitation)
    }

    /// Replaces the cluster's certificate authority, in two calls. Without `finish`, this begins the replacement. With
    /// `finish`, the new authority signs the certificates of all nodes. Returns the certificates that clients have to
    /// trust, in PEM format: give them to all clients before you finish.
    ///
    /// # Errors
    /// `AUTHORITY_NOT_READY`, `PERMISSION_DENIED`.
    pub async fn rotate_authority(&self, finish: bool) -> Result<String, ClientError> {
        let request = pb::RotateAuthorityRequest { finish };
        let answered = call(self.client.router(), "RotateAuthority", |channel| {
            Box::pin(async move { client(channel).rotate_authority(request).await })
        });
        Ok(answered.await.into_result()?.authority)
    }

    /// Gives a caller a role.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, `PERMISSION_DENIED`.
    pub async fn grant(&self, grant: Grant) -> Result<(), ClientError> {
        let request = pb::GrantRoleRequest { grant: Some(grant.into()) };
        let answered = call(self.client.router(), "GrantRole", |channel| {
            let request = request.clone();
            Box::pin(async move { client(channel).grant_role(request).await })
        });
        answered.await.into_result().map(drop)
    }

    /// Revokes a grant. An empty role matches every role, and an empty pattern every pattern.
    ///
    /// # Errors
    /// `GRANT_NOT_FOUND`, `NO_ADMINISTRATOR`, `PERMISSION_DENIED`.
    pub async fn revoke(&self, grant: Grant) -> Result<(), ClientError> {
        let Grant { caller, role, pattern } = grant;
        let request = pb::RevokeRoleRequest { caller, role, pattern };
        let answered = call(self.client.router(), "RevokeRole", |channel| {
            let request = request.clone();
            Box::pin(async move { client(channel).revoke_role(request).await })
        });
        answered.await.into_result().map(drop)
    }

    /// Changes the limits of a caller such as `key:billing`, or of all callers together on the names that a pattern
    /// matches. `None` leaves a limit as it is, 0 removes it.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, `QUOTA_NOT_FOUND` if there is none to remove, `PERMISSION_DENIED`.
    pub async fn set_quota(&self, scope: impl Into<String>, limits: Quota) -> Result<(), ClientError> {
        let quota = pb::Quota {
            scope: scope.into(),
            in_bytes_per_second: limits.in_bytes_per_second,
            out_bytes_per_second: limits.out_bytes_per_second,
            requests_per_second: limits.requests_per_second,
            connections: limits.connections,
            storage_bytes: limits.storage_bytes,
            topics: limits.topics,
            partitions: limits.partitions,
            subscriptions: limits.subscriptions,
            schemas: limits.schemas,
        };
        let request = pb::SetQuotaRequest { quota: Some(quota) };
        let answered = call(self.client.router(), "SetQuota", |channel| {
            let request = request.clone();
            Box::pin(async move { client(channel).set_quota(request).await })
        });
        answered.await.into_result().map(drop)
    }

    /// Returns this client's identity and grants, as the cluster sees them.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`.
    pub async fn who_am_i(&self) -> Result<Identity, ClientError> {
        let answered = call(self.client.router(), "WhoAmI", |channel| {
            Box::pin(async move { client(channel).who_am_i(pb::WhoAmIRequest {}).await })
        });
        let answer = answered.await.into_result()?;
        let mode = mode(answer.mode());
        Ok(Identity { caller: answer.caller, mode, grants: answer.grants.into_iter().map(Grant::from).collect() })
    }

    /// Returns the grant that gives a caller a permission, or `None`. An empty `caller` means this client. `name` is
    /// empty for a cluster-wide permission.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`; `PERMISSION_DENIED` for other callers without `access.get`.
    pub async fn test(
        &self,
        caller: impl Into<String>,
        permission: impl Into<String>,
        name: impl Into<String>,
    ) -> Result<Option<Grant>, ClientError> {
        let request =
            pb::TestPermissionRequest { caller: caller.into(), permission: permission.into(), name: name.into() };
        let answered = call(self.client.router(), "TestPermission", |channel| {
            let request = request.clone();
            Box::pin(async move { client(channel).test_permission(request).await })
        });
        Ok(answered.await.into_result()?.allowed_by.map(Grant::from))
    }

    /// Lists recent requests that lacked a permission, the most recent first. A node forgets its list when it restarts.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`.
    pub async fn refusals(&self) -> Result<RefusalReport, ClientError> {
        let answered = call(self.client.router(), "ListRefusals", |channel| {
            Box::pin(async move { client(channel).list_refusals(pb::ListRefusalsRequest {}).await })
        });
        let answer = answered.await.into_result()?;
        Ok(RefusalReport {
            refusals: answer.refusals.into_iter().map(Refusal::from).collect(),
            unavailable_nodes: answer.unavailable_node_ids.into_iter().map(NodeId::new).collect(),
        })
    }
}

fn client(channel: TimedChannel) -> AccessServiceClient<TimedChannel> {
    AccessServiceClient::new(channel).max_decoding_message_size(crate::ANSWER_BYTES_MAX)
}

fn mode(mode: pb::AccessMode) -> Option<AccessMode> {
    match mode {
        pb::AccessMode::Unspecified => None,
        pb::AccessMode::Open => Some(AccessMode::Open),
        pb::AccessMode::Observed => Some(AccessMode::Observed),
        pb::AccessMode::Closed => Some(AccessMode::Closed),
    }
}

fn time(ms: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(ms)
}

impl std::fmt::Debug for NewKey {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("NewKey").field("info", &self.info).finish_non_exhaustive()
    }
}

impl From<pb::Grant> for Grant {
    fn from(grant: pb::Grant) -> Self {
        let pb::Grant { caller, role, pattern } = grant;
        Self { caller, role, pattern }
    }
}

impl From<Grant> for pb::Grant {
    fn from(grant: Grant) -> Self {
        let Grant { caller, role, pattern } = grant;
        Self { caller, role, pattern }
    }
}

impl From<(pb::Quota, pb::Quota)> for QuotaInfo {
    fn from(limits_and_usage: (pb::Quota, pb::Quota)) -> Self {
        let (limits, used) = limits_and_usage;
        let amounts = |quota: &pb::Quota, keep: fn(&u64) -> bool| Quota {
            in_bytes_per_second: quota.in_bytes_per_second.filter(keep),
            out_bytes_per_second: quota.out_bytes_per_second.filter(keep),
            requests_per_second: quota.requests_per_second.filter(keep),
            connections: quota.connections.filter(keep),
            storage_bytes: quota.storage_bytes.filter(keep),
            topics: quota.topics.filter(keep),
            partitions: quota.partitions.filter(keep),
            subscriptions: quota.subscriptions.filter(keep),
            schemas: quota.schemas.filter(keep),
        };
        Self { limits: amounts(&limits, |limit| *limit > 0), used: amounts(&used, |_| true), scope: limits.scope }
    }
}

impl From<pb::Key> for KeyInfo {
    fn from(key: pb::Key) -> Self {
        Self { name: key.name, fingerprint: key.fingerprint, created: time(key.created_ms) }
    }
}

impl From<pb::Refusal> for Refusal {
    fn from(refusal: pb::Refusal) -> Self {
        let pb::Refusal { caller, permission, name, address, count, last_ms } = refusal;
        Self { caller, permission, name, address, count, last: time(last_ms) }
    }
}
