//! IAM policies: a view of the grants whose pattern is exactly the resource's name.

use std::collections::BTreeSet;

use quorate_broker::{ApiError, Deadline, Session};
use quorate_model::access::{Caller as Identity, Permission as P, Role};
use quorate_model::meta::catalog::Kind;
use quorate_model::{ClusterMap, Reason};
use quorate_proto::v1;
use xxhash_rust::xxh3::xxh3_64;

use super::documents::not_found;
use super::errors::unsupported;
use super::{PubSub, Result, fields};
use crate::iam;
use crate::names::{Name, collection};

pub(super) const KINDS: [Kind; 4] = [Kind::Topic, Kind::Subscription, Kind::Snapshot, Kind::Schema];

/// Google's member prefixes and their Quorate equivalents. `group:` and `cert:` are the same in both.
const MEMBERS: [(&str, &str); 2] = [("serviceAccount:", "key:"), ("user:", "jwt:")];

type Bindings = BTreeSet<(Role, Identity)>;

struct Resource {
    kind: Kind,
    name: Name,
}

impl PubSub {
    pub(super) async fn get_iam_policy(
        &self,
        request: iam::GetIamPolicyRequest,
        deadline: Deadline,
    ) -> Result<iam::Policy> {
        let resource = Resource::parse(&request.resource)?;
        Ok(resource.policy(&resource.bindings(&self.session, &*self.session.newest_metadata(deadline).await?)?))
    }

    /// Applies bindings one at a time, not atomically. After a failure, a retry applies the rest.
    pub(super) async fn set_iam_policy(
        &self,
        request: iam::SetIamPolicyRequest,
        deadline: Deadline,
    ) -> Result<iam::Policy> {
        let resource = Resource::parse(&request.resource)?;
        let policy = request.policy.ok_or_else(|| ApiError::missing("policy"))?;
        let wanted = resource.wanted(&policy)?;
        let present = resource.bindings(&self.session, &*self.session.newest_metadata(deadline).await?)?;
        if !policy.etag.is_empty() && policy.etag != resource.policy(&present).etag {
            return Err(ApiError::new(
                Reason::ResourceUnusable,
                "policy.etag: the policy has changed since it was read",
            ));
        }
        let pattern = &resource.name.local;
        for (role, caller) in &wanted - &present {
            let grant = v1::Grant { caller: caller.to_string(), role: role.to_string(), pattern: pattern.clone() };
            self.session.grant_role(v1::GrantRoleRequest { grant: Some(grant) }).await?;
        }
        for (role, caller) in &present - &wanted {
            let caller = caller.to_string();
            let role = role.to_string();
            let pattern = pattern.clone();
            self.session.revoke_role(v1::RevokeRoleRequest { caller, role, pattern }).await?;
        }
        Ok(resource.policy(&wanted))
    }

    pub(super) async fn test_iam_permissions(
        &self,
        request: iam::TestIamPermissionsRequest,
        deadline: Deadline,
    ) -> Result<iam::TestIamPermissionsResponse> {
        let resource = Resource::parse(&request.resource)?;
        self.session.newest_metadata(deadline).await?;
        let mut permissions = request.permissions;
        permissions
            .retain(|text| resource.permission(text).is_some_and(|it| self.session.may(it, &resource.name.local)));
        Ok(iam::TestIamPermissionsResponse { permissions })
    }
}

impl Resource {
    fn parse(text: &str) -> Result<Self> {
        let found = KINDS.into_iter().find_map(|kind| Some(Self { kind, name: Name::parse(kind, text).ok()? }));
        found.ok_or_else(|| fields::invalid("resource", text, "the name of a topic, subscription, snapshot or schema"))
    }

    fn is_like_topic(&self) -> bool {
        matches!(self.kind, Kind::Topic | Kind::Schema)
    }

    fn roles(&self) -> [(&'static str, Role); 4] {
        let subscriber = if self.is_like_topic() { Role::Reader } else { Role::Subscriber };
        [
            ("roles/pubsub.publisher", Role::Publisher),
            ("roles/pubsub.subscriber", subscriber),
            ("roles/pubsub.admin", Role::Owner),
            ("roles/pubsub.viewer", Role::Viewer),
        ]
    }

    fn permission(&self, text: &str) -> Option<P> {
        let verb = match text.strip_prefix(&format!("pubsub.{}.", collection(self.kind)))? {
            "getIamPolicy" | "setIamPolicy" => return Some(P::AccessGrant),
            "attachSubscription" => "read",
            "list" | "listRevisions" | "attach" | "validate" | "seek" => "get",
            "commit" | "rollback" => "update",
            verb => verb,
        };
        format!("{}.{verb}", if self.is_like_topic() { "topics" } else { "subscriptions" }).parse().ok()
    }

    fn bindings(&self, session: &Session, map: &ClusterMap) -> Result<Bindings> {
        let name = self.name.local.as_str();
        let is_native = (self.kind == Kind::Topic && map.topic(name).is_some())
            || (self.kind == Kind::Subscription && map.subscription(name).is_some());
        if !is_native && map.catalog.get(self.kind, name).is_none() {
            return Err(not_found(&self.name.full(self.kind)));
        }
        Ok(session.roles_on(name).into_iter().filter(|(role, _)| self.roles().iter().any(|it| it.1 == *role)).collect())
    }

    fn wanted(&self, policy: &iam::Policy) -> Result<Bindings> {
        let mut wanted = Bindings::new();
        for binding in &policy.bindings {
            fields::refuse_unless_empty(&[("bindings.condition", binding.condition.is_empty())])?;
            let role = self.roles().into_iter().find(|(name, _)| *name == binding.role);
            let (_, role) = role.ok_or_else(|| unsupported(&format!("the role {}", binding.role)))?;
            for member in &binding.members {
                let refused =
                    |_| fields::invalid("members", member, "serviceAccount:API_KEY_NAME, user:SUBJECT or group:NAME");
                wanted.insert((role, caller_of(member).parse().map_err(refused)?));
            }
        }
        Ok(wanted)
    }

    fn policy(&self, all: &Bindings) -> iam::Policy {
        let member = |(_, caller): &(Role, Identity)| member_of(&caller.to_string());
        let binding = |(name, role): (&str, Role)| {
            let members: Vec<_> = all.iter().filter(|(granted, _)| *granted == role).map(member).collect();
            (!members.is_empty()).then(|| iam::Binding { role: name.to_owned(), members, ..Default::default() })
        };
        let policy = iam::Policy {
            version: 1,
            bindings: self.roles().into_iter().filter_map(binding).collect(),
            ..Default::default()
        };
        let etag = xxh3_64(&prost::Message::encode_to_vec(&policy)).to_be_bytes().to_vec().into();
        // Google's policy without bindings has no version.
        iam::Policy { etag, version: (!policy.bindings.is_empty()).into(), ..policy }
    }
}

/// The caller that a policy's member names. A service account with an e-mail address is the subject of a token, because
/// no API key has such a name.
fn caller_of(member: &str) -> String {
    match member.strip_prefix("serviceAccount:").filter(|account| account.contains('@')) {
        Some(account) => format!("jwt:{account}"),
        None => reprefixed(member, MEMBERS),
    }
}

fn member_of(caller: &str) -> String {
    match caller.strip_prefix("jwt:").filter(|subject| subject.ends_with(".gserviceaccount.com")) {
        Some(account) => format!("serviceAccount:{account}"),
        None => reprefixed(caller, MEMBERS.map(|(google, own)| (own, google))),
    }
}

fn reprefixed(text: &str, prefixes: [(&str, &str); 2]) -> String {
    let replaced = prefixes.into_iter().find_map(|(from, to)| Some(format!("{to}{}", text.strip_prefix(from)?)));
    replaced.unwrap_or_else(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::{caller_of, member_of};

    #[test]
    fn a_service_account_maps_to_an_api_key_unless_its_name_is_an_email_address() {
        for (member, caller) in [
            ("serviceAccount:app", "key:app"),
            ("serviceAccount:app@p.iam.gserviceaccount.com", "jwt:app@p.iam.gserviceaccount.com"),
            ("user:a@example.com", "jwt:a@example.com"),
        ] {
            assert_eq!((caller_of(member), member_of(caller)), (caller.to_owned(), member.to_owned()));
        }
    }
}
