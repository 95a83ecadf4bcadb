//! `AccessService`: keys, grants and quotas. Each node checks access against its own cluster map; only changes need the
//! metadata leader.

use std::borrow::Cow;
use std::str::FromStr;
use std::time::Duration;

use futures::future::join_all;
use quorate_model::access::{AccessMode, ApiKey, Caller as Identity, Grant, Pattern, Permission, QuotaScope, Role};
use quorate_model::{
    AccessChange, AccessCommand, AccessRejected, ClusterMap, KeyName, MetaCommand, MetaRejected, MetaReply, NodeId,
    Reason,
};
use quorate_proto::internal::GetRefusalsRequest;
use quorate_proto::v1;

use crate::access::caller::{Caller, KEY_PREFIX, hash, hide_keys, new_secret};
use crate::access::quotas::amounts;
use crate::access::refusals::merged;
use crate::control::membership::authority::{check_may_close, for_clients, new_authority, settled_map};
use crate::control::membership::exposure;
use crate::control::membership::invitation::Invitation;
use crate::net::node_tls::certificates_pem;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALL_TIMEOUT;
use crate::routing::peers::Traffic;
use crate::routing::status::status_of;
use crate::session::Session;
use crate::session::operations::unary_operations;

/// How long an access change waits to propagate to the other nodes.
const PROPAGATION_TIME: Duration = Duration::from_secs(1);
const PROPAGATION_POLL: Duration = Duration::from_millis(20);

/// The default lifetime of an invitation.
const INVITATION_MS: u64 = 3_600_000;
const INVITATION_MS_MAX: u64 = 30 * 24 * 3_600_000;

const PASSWORD_BYTES_MAX: usize = 1_024;

/// The length of a key's fingerprint, which identifies the key without revealing its secret.
const FINGERPRINT_BYTES: usize = 8;

unary_operations! {
    /// Returns the keys, grants and quotas that the caller may see.
    get_access(GetAccessRequest) -> GetAccessResponse = handle_get_access;
    /// Sets the access mode: open, observed or closed.
    set_access_mode(SetAccessModeRequest) -> SetAccessModeResponse = handle_set_access_mode;
    /// Creates an API key, and returns its secret.
    create_key(CreateKeyRequest) -> CreateKeyResponse = handle_create_key;
    /// Sets a key's user name and password for SCRAM.
    set_password(SetPasswordRequest) -> SetPasswordResponse = handle_set_password;
    /// Revokes an API key.
    revoke_key(RevokeKeyRequest) -> RevokeKeyResponse = handle_revoke_key;
    /// Grants a role.
    grant_role(GrantRoleRequest) -> GrantRoleResponse = handle_grant_role;
    /// Revokes a role.
    revoke_role(RevokeRoleRequest) -> RevokeRoleResponse = handle_revoke_role;
    /// Sets or removes the limits of a quota.
    set_quota(SetQuotaRequest) -> SetQuotaResponse = handle_set_quota;
    /// Returns the caller's name and grants.
    who_am_i(WhoAmIRequest) -> WhoAmIResponse = handle_who_am_i;
    /// Returns the grant that gives a caller a permission, if there is one.
    test_permission(TestPermissionRequest) -> TestPermissionResponse = handle_test_permission;
    /// Lists the requests that nodes have recently refused.
    list_refusals(ListRefusalsRequest) -> ListRefusalsResponse = handle_list_refusals;
    /// Creates an invitation for a new node.
    create_invitation(CreateInvitationRequest) -> CreateInvitationResponse = handle_create_invitation;
    /// Begins or finishes the change of the nodes' certificate authority.
    rotate_authority(RotateAuthorityRequest) -> RotateAuthorityResponse = handle_rotate_authority;
}

impl Session {
    /// Commits an access change, and waits until all reachable nodes have it.
    pub(crate) async fn change_access(&self, change: AccessChange, deadline: Deadline) -> Result<(), ApiError> {
        match change {
            AccessChange::SetMode(AccessMode::Closed) => check_may_close(&self.cluster).await?,
            AccessChange::SetMode(mode) => exposure::check_new_mode(&self.cluster, mode).await?,
            _ => {}
        }
        self.refresh_unknown_key().await;
        let by = self.caller.identities(&self.cluster.map.current()).into_owned();
        let adds =
            matches!(change, AccessChange::AddKey { .. } | AccessChange::Grant { .. } | AccessChange::SetQuota { .. });
        let command = MetaCommand::Access(AccessCommand { by, change });
        if let Cow::Owned(_) = hide_keys(&command.encode()) {
            let advice = if adds { "nothing was changed" } else { "`quorate access key ls` lists the names" };
            let text = format!("the request contains an API key where the name of one belongs; {advice}");
            return Err(ApiError::new(Reason::InvalidArgument, text));
        }
        let MetaReply::Updated { version } = self.change(&command, deadline).await? else {
            return Err(ApiError::unexpected_reply());
        };
        self.cluster.map.reaching(version, deadline.within(PEER_CALL_TIMEOUT)).await;
        let map = self.cluster.map.current();
        let others = map.nodes.keys().filter(|node| **node != self.cluster.node);
        let known = join_all(others.map(|node| self.known_by(*node, version)));
        // An unreachable node gets the change when it reconnects.
        let _ = tokio::time::timeout(PROPAGATION_TIME.min(deadline.remaining()), known).await;
        Ok(())
    }

    /// Waits until a node has this version of the cluster map, or is no longer up.
    async fn known_by(&self, node: NodeId, version: u64) {
        while self.cluster.is_up(node) {
            let status = status_of(&self.cluster, node).await;
            if status.is_some_and(|status| status.map_version >= version) {
                return;
            }
            tokio::time::sleep(PROPAGATION_POLL).await;
        }
    }

    async fn handle_create_key(
        &self,
        request: v1::CreateKeyRequest,
        deadline: Deadline,
    ) -> Result<v1::CreateKeyResponse, ApiError> {
        let v1::CreateKeyRequest { name, request_id } = request;
        let name = KeyName::parse(&name)?;
        let secret = new_secret(KEY_PREFIX)?;
        let key = ApiKey { hash: hash(&secret), created_ms: self.cluster.env.wall_clock_ms(), request_id };
        let shown = key_to_wire(&name, &key, None);
        self.change_access(AccessChange::AddKey { name, key }, deadline).await?;
        Ok(v1::CreateKeyResponse { key: Some(shown), secret })
    }

    async fn handle_set_password(
        &self,
        request: v1::SetPasswordRequest,
        deadline: Deadline,
    ) -> Result<v1::SetPasswordResponse, ApiError> {
        let v1::SetPasswordRequest { name, user, password } = request;
        if !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) {
            let value = format!("{} bytes", password.len());
            let expected = format!("1 to {PASSWORD_BYTES_MAX} bytes");
            return Err(ApiError::invalid(Reason::InvalidArgument, "password", &value, &expected));
        }
        crate::platform::yielding::pace_costly().await;
        let password = Box::new(crate::access::scram::hashed(KeyName::parse(&name)?, &password)?);
        let user = if user.is_empty() { name.clone() } else { user };
        let created_ms = self.now_ms();
        let key = v1::Key { name, fingerprint: password.secret.fingerprint(), created_ms, scram_user: user.clone() };
        self.change_access(AccessChange::SetPassword { user, password, created_ms }, deadline).await?;
        Ok(v1::SetPasswordResponse { key: Some(key) })
    }

    async fn handle_create_invitation(
        &self,
        request: v1::CreateInvitationRequest,
        deadline: Deadline,
    ) -> Result<v1::CreateInvitationResponse, ApiError> {
        let valid_ms = match request.valid_ms {
            0 => INVITATION_MS,
            ms @ 1..=INVITATION_MS_MAX => ms,
            ms => {
                let why = format!("{ms} is too long, the limit is {INVITATION_MS_MAX} (30 days)");
                return Err(invalid("valid_ms", &ms.to_string(), &why).with("limit", &INVITATION_MS_MAX));
            }
        };
        let authority = self.authority(deadline).await?;
        let invitation = Invitation { secret: new_secret("")?, authority };
        let time_ms = self.cluster.env.wall_clock_ms();
        let hash = hash(&invitation.secret);
        let until_ms = time_ms + valid_ms;
        let change = AccessChange::Invite { invitation: hash, time_ms, until_ms };
        self.change_access(change, deadline).await?;
        Ok(v1::CreateInvitationResponse { invitation: invitation.text() })
    }

    /// The CA certificate that new nodes trust. It is created shortly after the cluster is first observed or closed.
    async fn authority(&self, deadline: Deadline) -> Result<Vec<u8>, ApiError> {
        let map = match settled_map(&self.cluster, deadline).await {
            // The node that holds the lasting authority up may be lost for good, and its replacement must get in.
            Err(error) if error.reason() == Reason::AuthorityNotReady => {
                let trusted = self.cluster.map.current().access.certificates.trusted();
                return if trusted.is_empty() { Err(error) } else { Ok(trusted) };
            }
            settled => settled?,
        };
        let text = "the cluster was never closed: nodes join it without an invitation";
        for_clients(&map.access.certificates).ok_or_else(|| ApiError::new(Reason::InvitationNotNeeded, text))
    }

    async fn handle_rotate_authority(
        &self,
        request: v1::RotateAuthorityRequest,
        deadline: Deadline,
    ) -> Result<v1::RotateAuthorityResponse, ApiError> {
        let map = settled_map(&self.cluster, deadline).await?;
        let change = if request.finish {
            AccessChange::ChangeAuthority
        } else {
            self.check_certified(&map)?;
            let made = new_authority().map_err(|error| ApiError::internal(format!("the new authority: {error}")));
            let (authority, key) = made?;
            AccessChange::AnnounceAuthority { authority, key }
        };
        self.change_access(change, deadline).await?;
        let trusted = self.cluster.map.current().access.certificates.trusted();
        Ok(v1::RotateAuthorityResponse { authority: certificates_pem(&trusted) })
    }

    /// Fails while a node lacks its first certificate, because the key of a next authority could then travel to it or
    /// from it in plaintext.
    pub(crate) fn check_certified(&self, map: &ClusterMap) -> Result<(), ApiError> {
        let certificates = &map.access.certificates;
        let nodes = Vec::from_iter(map.nodes.keys().copied().filter(|node| !certificates.has(*node)));
        if nodes.is_empty() || certificates.authority.is_empty() || self.cluster.requires_certificates() {
            return Ok(());
        }
        Err(MetaRejected::from(AccessRejected::AuthorityNotKnown { nodes }).into())
    }

    /// Lists the refusals that all nodes remember, and the nodes that don't answer.
    pub(crate) async fn refusals(&self) -> v1::ListRefusalsResponse {
        let nodes: Vec<NodeId> = self.cluster.map.current().nodes.keys().copied().collect();
        let lists = join_all(nodes.iter().copied().map(|node| self.refusals_of(node))).await;
        let unavailable = nodes.iter().zip(&lists).filter(|(_, list)| list.is_none()).map(|(node, _)| node.get());
        let unavailable_node_ids = unavailable.collect();
        v1::ListRefusalsResponse { refusals: merged(lists.into_iter().flatten()), unavailable_node_ids }
    }

    /// Returns the refusals that a node remembers; `None` if it doesn't answer.
    async fn refusals_of(&self, node: NodeId) -> Option<Vec<v1::Refusal>> {
        if node == self.cluster.node {
            return Some(self.broker.access.refusals.list());
        }
        let mut client = self.cluster.peers.client(node, Traffic::Control)?;
        let asked = tokio::time::timeout(PEER_CALL_TIMEOUT, client.get_refusals(GetRefusalsRequest {})).await;
        Some(asked.ok()?.ok()?.into_inner().refusals)
    }

    async fn handle_test_permission(
        &self,
        request: v1::TestPermissionRequest,
        _: Deadline,
    ) -> Result<v1::TestPermissionResponse, ApiError> {
        let map = self.cluster.map.current();
        let v1::TestPermissionRequest { caller, permission, name } = &request;
        let permission: Permission = parsed("permission", permission)?;
        let identities = match caller.as_str() {
            "" => self.caller.identities(&map).into_owned(),
            caller => vec![parsed("caller", caller)?],
        };
        let mut known = identities.iter().filter(|caller| map.access.is_known(caller));
        let allowed =
            known.find_map(|it| map.access.allows(it, permission, name).map(|grant| grant_to_wire(it, grant)));
        Ok(v1::TestPermissionResponse { allowed_by: allowed })
    }

    async fn own_grants(&self, caller: &Caller, deadline: Deadline) -> v1::WhoAmIResponse {
        let map = self.cluster.fresh_map(deadline).await;
        let identities = caller.identities(&map);
        let grants = identities
            .iter()
            .flat_map(|it| map.access.grants.get(it).into_iter().flatten().map(|one| grant_to_wire(it, one)));
        v1::WhoAmIResponse {
            grants: grants.collect(),
            mode: mode(map.access.mode).into(),
            caller: identities.first().map(ToString::to_string).unwrap_or_default(),
        }
    }

    /// The keys and grants that the caller may change, or all keys and grants if the caller has `access.get`.
    fn visible_access(&self, caller: &Caller) -> v1::GetAccessResponse {
        let map = self.cluster.map.current();
        let sees_all = caller.may(&map, Permission::AccessGet, "");
        let sees = |name: &str| sees_all || caller.may(&map, Permission::AccessGrant, name);
        let users = map.access.users();
        let keys = map.access.keys.iter().filter(|(name, _)| sees(name.as_str()));
        let keys =
            keys.flat_map(|(name, keys)| keys.iter().map(|key| key_to_wire(name, key, users.get(&key.hash).copied())));
        let grants = map.access.grants.iter().flat_map(|(caller, grants)| grants.iter().map(move |one| (caller, one)));
        let grants =
            grants.filter(|(_, one)| sees(one.pattern.as_str())).map(|(caller, one)| grant_to_wire(caller, one));
        let certificates = &map.access.certificates;
        let (quotas, quota_use) = if sees_all { self.broker.access.quotas.show(&map) } else { Default::default() };
        let uncertified = map.nodes.keys().filter(|node| !certificates.has(**node));
        v1::GetAccessResponse {
            mode: mode(map.access.mode).into(),
            keys: keys.collect(),
            grants: grants.collect(),
            authority: certificates_pem(&for_clients(certificates).unwrap_or_default()),
            uncertified_node_ids: uncertified.map(|node| node.get()).collect(),
            quotas,
            quota_use,
        }
    }
}

fn key_to_wire(name: &KeyName, key: &ApiKey, user: Option<&String>) -> v1::Key {
    let scram_user = user.cloned().unwrap_or_default();
    v1::Key { name: name.to_string(), fingerprint: key.hash.fingerprint(), created_ms: key.created_ms, scram_user }
}

fn grant_to_wire(caller: &Identity, grant: &Grant) -> v1::Grant {
    v1::Grant { caller: caller.to_string(), role: grant.role.to_string(), pattern: grant.pattern.to_string() }
}

fn mode(mode: AccessMode) -> v1::AccessMode {
    match mode {
        AccessMode::Open => v1::AccessMode::Open,
        AccessMode::Observed => v1::AccessMode::Observed,
        AccessMode::Closed => v1::AccessMode::Closed,
    }
}

fn parsed<T: FromStr<Err: ToString>>(field: &str, text: &str) -> Result<T, ApiError> {
    text.parse().map_err(|error: T::Err| invalid(field, text, &error.to_string()))
}

fn pattern(field: &str, text: &str) -> Result<Pattern, ApiError> {
    Pattern::parse(text).map_err(|error| invalid(field, text, &error.to_string()))
}

fn invalid(field: &str, value: &str, why: &str) -> ApiError {
    ApiError::new(Reason::InvalidArgument, format!("{field}: {why}")).with("field", &field).with("value", &value)
}

impl Session {
    async fn handle_set_access_mode(
        &self,
        request: v1::SetAccessModeRequest,
        deadline: Deadline,
    ) -> Result<v1::SetAccessModeResponse, ApiError> {
        let mode = match request.mode() {
            v1::AccessMode::Open => AccessMode::Open,
            v1::AccessMode::Observed => AccessMode::Observed,
            v1::AccessMode::Closed => AccessMode::Closed,
            v1::AccessMode::Unspecified => return Err(ApiError::missing("mode")),
        };
        self.change_access(AccessChange::SetMode(mode), deadline).await?;
        Ok(v1::SetAccessModeResponse {})
    }

    async fn handle_revoke_key(
        &self,
        request: v1::RevokeKeyRequest,
        deadline: Deadline,
    ) -> Result<v1::RevokeKeyResponse, ApiError> {
        let v1::RevokeKeyRequest { name, fingerprint } = request;
        let name = KeyName::parse(&name)?;
        // A user may pass the key's secret in place of its fingerprint. It is converted here, because no part of a
        // secret may reach the Raft log.
        let fingerprint =
            if fingerprint.starts_with(KEY_PREFIX) { hash(fingerprint.trim()).fingerprint() } else { fingerprint };
        if fingerprint.len() > FINGERPRINT_BYTES {
            let value = format!("{} bytes", fingerprint.len());
            let expected = format!("at most {FINGERPRINT_BYTES} characters");
            return Err(ApiError::invalid(Reason::InvalidArgument, "fingerprint", &value, &expected));
        }
        self.change_access(AccessChange::RevokeKey { name, fingerprint }, deadline).await?;
        Ok(v1::RevokeKeyResponse {})
    }

    async fn handle_grant_role(
        &self,
        request: v1::GrantRoleRequest,
        deadline: Deadline,
    ) -> Result<v1::GrantRoleResponse, ApiError> {
        let grant = request.grant.ok_or_else(|| ApiError::missing("grant"))?;
        let caller = parsed("grant.caller", &grant.caller)?;
        let role = parsed("grant.role", &grant.role)?;
        let grant = Grant { role, pattern: pattern("grant.pattern", &grant.pattern)? };
        if matches!(role, Role::Operator | Role::Auditor) && grant.pattern != Pattern::everything() {
            let why = format!("the role {role} concerns the whole cluster: expected *");
            return Err(invalid("grant.pattern", grant.pattern.as_str(), &why));
        }
        self.change_access(AccessChange::Grant { caller, grant }, deadline).await?;
        Ok(v1::GrantRoleResponse {})
    }

    async fn handle_revoke_role(
        &self,
        request: v1::RevokeRoleRequest,
        deadline: Deadline,
    ) -> Result<v1::RevokeRoleResponse, ApiError> {
        let v1::RevokeRoleRequest { caller, role, pattern: on } = request;
        let caller = parsed("caller", &caller)?;
        let role: Option<Role> = if role.is_empty() { None } else { Some(parsed("role", &role)?) };
        let pattern = if on.is_empty() { None } else { Some(pattern("pattern", &on)?) };
        self.change_access(AccessChange::Revoke { caller, role, pattern }, deadline).await?;
        Ok(v1::RevokeRoleResponse {})
    }

    async fn handle_set_quota(
        &self,
        request: v1::SetQuotaRequest,
        deadline: Deadline,
    ) -> Result<v1::SetQuotaResponse, ApiError> {
        let quota = request.quota.ok_or_else(|| ApiError::missing("quota"))?;
        let scope: QuotaScope = parsed("quota.scope", &quota.scope)?;
        let mut limits = Vec::new();
        for (resource, field, limit) in amounts(&quota) {
            let Some(limit) = limit else { continue };
            if limit > 0 && !scope.limits(resource) {
                let why = match scope {
                    QuotaScope::Caller(_) => "only names of topics can have this limit, such as payments.*",
                    QuotaScope::Names(_) => "only callers can have this limit, such as key:billing",
                };
                return Err(invalid(&format!("quota.{field}"), &limit.to_string(), why));
            }
            limits.push((resource, limit));
        }
        if limits.is_empty() {
            return Err(ApiError::missing("quota: a limit"));
        }
        self.change_access(AccessChange::SetQuota { scope, limits }, deadline).await?;
        Ok(v1::SetQuotaResponse {})
    }

    async fn handle_get_access(
        &self,
        _: v1::GetAccessRequest,
        deadline: Deadline,
    ) -> Result<v1::GetAccessResponse, ApiError> {
        self.cluster.known_map(deadline).await?;
        Ok(self.visible_access(&self.caller))
    }

    async fn handle_who_am_i(&self, _: v1::WhoAmIRequest, deadline: Deadline) -> Result<v1::WhoAmIResponse, ApiError> {
        Ok(self.own_grants(&self.caller, deadline).await)
    }

    async fn handle_list_refusals(
        &self,
        _: v1::ListRefusalsRequest,
        _: Deadline,
    ) -> Result<v1::ListRefusalsResponse, ApiError> {
        Ok(self.refusals().await)
    }
}
