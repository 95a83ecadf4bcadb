//! The permissions that a request needs, and the reasons for refusing it.

use std::sync::Arc;

use quorate_model::access::{Caller as Identity, Pattern, Permission, Role, subject};
use quorate_model::bus::bus_of_schedule;
use quorate_model::meta::catalog::{Kind, Owner};
use quorate_model::{AUDIT_TOPIC, ClusterMap, MessageId, Reason, TopicId};

use super::caller::{Caller, Credential, hide_keys};
use crate::platform::error::ApiError;

/// A required permission and the resource that it applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Need {
    pub(crate) permission: Permission,
    on: On,
}

/// The resource on which a permission is needed.
#[derive(Clone, Debug, PartialEq, Eq)]
enum On {
    /// The whole cluster.
    Cluster,
    /// The topic, subscription or key of this name.
    Name(String),
    /// The topic of a message, if it exists. Errors don't reveal the topic's name.
    Message { id: String, topic: String },
    /// Like `Message`, for a request about a task that names no subscription. If the request named one, the permission
    /// `on_subscription` would be enough, and the error says so.
    Task { id: String, topic: String, on_subscription: Permission },
    /// A topic given by id, if it exists. Callers who may not see it are told that it doesn't exist.
    Topic { id: TopicId, name: String },
    /// The topic of a subscription that doesn't exist.
    Missing { subscription: String },
    /// A subscription, a snapshot or a schedule. The permission `instead` on any of the `topics` is enough too.
    Attached { name: String, topics: Vec<String>, instead: Permission },
}

impl Need {
    /// The name of the topic, subscription or key; empty for cluster-wide permissions.
    pub(crate) fn name(&self) -> &str {
        self.on.name()
    }

    /// The name whose quotas limit the request. Keys, grants and the cluster have no quotas, so that busy topics can't
    /// lock out administrators.
    pub(crate) fn metered_name(&self) -> Option<&str> {
        Some(self.name()).filter(|name| !name.is_empty() && self.permission != Permission::AccessGrant)
    }
}

/// Collects the permissions that a request needs. A request that needs none is open to every authenticated caller.
pub struct Needs<'a> {
    map: &'a ClusterMap,
    all: Vec<Need>,
}

impl<'a> Needs<'a> {
    /// Lists the permissions that `ask` requires, resolving ids to names with `map`.
    pub(crate) fn of(map: &'a ClusterMap, ask: impl FnOnce(&mut Self)) -> Vec<Need> {
        let mut needs = Self { map, all: Vec::new() };
        ask(&mut needs);
        needs.all
    }

    /// Adds the permissions that `ask` requires, except for a `waived` permission on a name.
    pub(crate) fn add_except(&mut self, ask: impl FnOnce(&mut Self), waived: Option<&(Permission, Arc<str>)>) {
        ask(self);
        if let Some((permission, name)) = waived {
            self.all.retain(|need| need.permission != *permission || need.name() != &**name);
        }
    }

    /// A permission that concerns the whole cluster.
    pub(crate) fn cluster(&mut self, permission: Permission) {
        self.all.push(Need { permission, on: On::Cluster });
    }

    /// A permission on a topic, subscription or key.
    pub fn on(&mut self, permission: Permission, name: &str) {
        if name == AUDIT_TOPIC && matches!(permission, Permission::TopicsGet | Permission::TopicsRead) {
            return self.cluster(Permission::AuditRead);
        }
        self.all.push(Need { permission, on: On::Name(subject(name).to_owned()) });
    }

    /// A permission on the topic of a subscription. Callers who may not see the subscription learn neither its topic
    /// nor whether it exists.
    pub(crate) fn on_topic_of(&mut self, permission: Permission, subscription: &str) {
        self.on(Permission::SubscriptionsGet, subscription);
        let found = self.map.subscription(subscription).and_then(|it| self.map.topic_by_id(it.topic));
        match found {
            Some(topic) => self.on(permission, topic.name.as_str()),
            // The subscription may be created while the request is in progress.
            None => self.all.push(Need { permission, on: On::Missing { subscription: subscription.to_owned() } }),
        }
    }

    /// Requires a permission on a subscription. The owner of any topic that the subscription uses is allowed too.
    pub(crate) fn on_attached(&mut self, permission: Permission, subscription: &str) {
        let topics = self.uses(subscription).into_iter().map(|(_, topic)| topic).collect();
        self.on_either(permission, subscription, Permission::TopicsDelete, topics);
    }

    /// Requires a permission on a schedule. The owner of the schedule's topic is allowed too.
    pub(crate) fn on_schedule(&mut self, permission: Permission, schedule: &str) {
        let topic = self.map.schedules().get(schedule).and_then(|it| self.map.topic_by_id(it.definition.topic));
        let topics = Vec::from_iter(topic.map(|it| it.name.to_string()));
        self.on_either(permission, schedule, Permission::TopicsDelete, topics);
    }

    /// The permission to ask for in place of `permission` on a schedule: `buses.join` if the schedule submits a task of
    /// a bus, both now and with its `new_topic`. Every role that may change schedules has that permission too.
    pub(crate) fn for_schedule(&self, permission: Permission, schedule: &str, new_topic: Option<&str>) -> Permission {
        let present = self.map.schedules().get(schedule).and_then(|found| self.map.topic_by_id(found.definition.topic));
        let mut topics = present.map(|topic| topic.name.as_str()).into_iter().chain(new_topic);
        let is_of_bus =
            schedule.contains(".schedule.") && topics.all(|topic| bus_of_schedule(schedule, topic).is_some());
        if is_of_bus { Permission::BusesJoin } else { permission }
    }

    /// Requires a permission on a subscription, or else membership in a bus under the subscription's name.
    pub(crate) fn on_unless_member(&mut self, permission: Permission, subscription: &str) {
        self.on_either(permission, subscription, Permission::BusesJoin, vec![subscription.to_owned()]);
    }

    /// Requires a permission on a subscription, or else the permission to publish to the message's topic. In the second
    /// case, the handler checks that the message is a task which the caller has sent.
    pub(crate) fn on_delivery(&mut self, permission: Permission, subscription: &str, message_id: &str) {
        let topic = MessageId::parse(message_id).ok().and_then(|id| self.map.topic_by_id(id.topic));
        let topic = topic.map(|it| it.name.to_string());
        if subscription.is_empty() {
            let topic = topic.unwrap_or_default();
            let on = On::Task { id: message_id.to_owned(), topic, on_subscription: permission };
            return self.all.push(Need { permission: Permission::TopicsPublish, on });
        }
        self.on_either(permission, subscription, Permission::TopicsPublish, Vec::from_iter(topic));
    }

    /// Requires `permission` on `name`, or else the permission `instead` on any of the `topics`.
    fn on_either(&mut self, permission: Permission, name: &str, instead: Permission, topics: Vec<String>) {
        self.all.push(Need { permission, on: On::Attached { name: subject(name).to_owned(), topics, instead } });
    }

    /// Requires a permission on a snapshot. The owner of the snapshot's topic is allowed too.
    pub fn on_snapshot(&mut self, permission: Permission, snapshot: &str) {
        let topic = match self.map.catalog.get(Kind::Snapshot, snapshot).and_then(|it| it.owner) {
            Some(Owner::Topic(topic)) => self.map.topic_by_id(topic).map(|it| it.name.to_string()),
            _ => None,
        };
        self.on_either(permission, snapshot, Permission::TopicsDelete, Vec::from_iter(topic));
    }

    /// Requires the permissions that a subscription itself uses: to read its topics, and to publish to those that it
    /// writes.
    pub(crate) fn on_uses_of(&mut self, subscription: &str) {
        self.on_topic_of(Permission::TopicsRead, subscription);
        self.uses(subscription).into_iter().for_each(|(permission, topic)| self.on(permission, &topic));
    }

    /// The topics that a subscription reads or publishes to, each with the permission that this takes.
    fn uses(&self, subscription: &str) -> Vec<(Permission, String)> {
        let uses = self.map.subscription(subscription).into_iter().flat_map(|it| self.map.uses_of(it));
        uses.filter_map(|used| Some((used.permission(), self.map.topic_by_id(used.topic())?.name.to_string())))
            .collect()
    }

    /// A permission on the topics of messages.
    pub(crate) fn on_messages<'i>(&mut self, permission: Permission, ids: impl IntoIterator<Item = &'i String>) {
        for id in ids {
            let topic = MessageId::parse(id).ok().and_then(|id| self.map.topic_by_id(id.topic));
            let topic = topic.map(|topic| topic.name.to_string()).unwrap_or_default();
            let need = Need { permission, on: On::Message { id: id.clone(), topic } };
            // Skips duplicates: the messages usually belong to one topic.
            let is_known = |known: &Need| match (&known.on, &need.on) {
                (On::Message { topic: known, .. }, On::Message { topic, .. }) => known == topic,
                _ => false,
            };
            if !self.all.iter().any(is_known) {
                self.all.push(need);
            }
        }
    }

    /// A permission on a topic that is named by its id.
    pub(crate) fn on_topic(&mut self, permission: Permission, id: u64) {
        let id = TopicId::new(id);
        let name = self.map.topic_by_id(id).map(|topic| topic.name.to_string()).unwrap_or_default();
        self.all.push(Need { permission, on: On::Topic { id, name } });
    }
}

impl On {
    /// The name that a grant has to match. The empty name is matched by `*` alone.
    fn name(&self) -> &str {
        match self {
            On::Cluster | On::Missing { .. } => "",
            On::Name(name) | On::Attached { name, .. } | On::Topic { name, .. } => name,
            On::Message { topic, .. } | On::Task { topic, .. } => topic,
        }
    }
}

/// Why a closed cluster refuses a request.
#[derive(Clone, Debug)]
pub(crate) enum Refusal {
    /// The caller is unauthenticated. Includes the first permission that the request needs.
    Unknown(Credential, Option<Need>),
    /// The caller lacks a permission.
    Denied(Identity, Need),
}

/// Checks that a caller is authenticated and has the required permissions.
pub(crate) fn judge(map: &ClusterMap, caller: &Caller, needs: &[Need]) -> Result<(), Refusal> {
    let unknown = || Refusal::Unknown(caller.credential.clone(), needs.first().cloned());
    let identities = caller.identities(map);
    let identity = identities.first().cloned().ok_or_else(unknown)?;
    let is_missing = |need: &&Need| {
        let allows = |identity| {
            map.access.allows(identity, need.permission, need.on.name()).is_some()
                || matches!(&need.on, On::Attached { topics, instead, .. }
                    if topics.iter().any(|topic| map.access.allows(identity, *instead, topic).is_some()))
        };
        !identities.iter().any(allows)
    };
    match needs.iter().find(is_missing) {
        None => Ok(()),
        // A caller who can see the topic in the cluster map is told which permission is missing.
        Some(Need { permission, on: On::Topic { name, .. } })
            if map.topic(name).is_some_and(|it| caller.sees(map, it)) =>
        {
            Err(Refusal::Denied(identity, Need { permission: *permission, on: On::Name(name.clone()) }))
        }
        Some(need) => Err(Refusal::Denied(identity, need.clone())),
    }
}

impl Refusal {
    /// The caller, the permission and the resource's name, each empty if it is unknown. A name that isn't a valid
    /// pattern is left out, and API keys in a name are hidden.
    pub(crate) fn facts(&self) -> (String, String, String) {
        let (caller, need) = match self {
            Refusal::Unknown(Credential::Key(key), need) => {
                (format!("unknown key {}", key.fingerprint()), need.as_ref())
            }
            Refusal::Unknown(Credential::Token(token), need) => {
                (token.identities.first().map(|it| format!("expired token of {it}")).unwrap_or_default(), need.as_ref())
            }
            Refusal::Unknown(Credential::Refused(why) | Credential::Unverified(why), need) => {
                (format!("token refused: {why}"), need.as_ref())
            }
            Refusal::Unknown(Credential::WrongPassword(user), need) => (
                user.as_ref().map_or_else(|| "unknown user".to_owned(), |it| format!("wrong password of {it}")),
                need.as_ref(),
            ),
            Refusal::Unknown(_, need) => (String::new(), need.as_ref()),
            Refusal::Denied(caller, need) => (caller.to_string(), Some(need)),
        };
        let Some(Need { permission, on }) = need else { return (caller, String::new(), String::new()) };
        let name = on.name();
        let name = if Pattern::parse(name).is_ok() { hide_keys(name.as_bytes()) } else { Default::default() };
        let name = String::from_utf8_lossy(&name).into_owned();
        (caller, permission.to_string(), name)
    }

    /// Whether a newer cluster map might allow the request.
    pub(crate) fn may_be_outdated(&self) -> bool {
        matches!(self, Refusal::Unknown(Credential::Key(_), _) | Refusal::Denied(..))
    }
}

/// Refuses callers who may not read the audit log, in every mode.
pub(crate) fn judge_auditor(map: &ClusterMap, caller: &Caller) -> Result<(), ApiError> {
    if caller.may(map, Permission::TopicsRead, AUDIT_TOPIC) {
        return Ok(());
    }
    let text =
        "reading the audit log needs a key with the role auditor on `*`, also while the cluster is open or observed";
    Err(match caller.identity(map) {
        Some(identity) => Refusal::Denied(identity, Need { permission: Permission::AuditRead, on: On::Cluster }).into(),
        None => ApiError::new(Reason::PermissionDenied, text),
    })
}

/// Quotes text as one shell word, because users copy commands from error messages.
fn for_shell(text: &str) -> String {
    let quoted = shlex::Quoter::new().allow_nul(true).quote(text);
    quoted.expect("only a zero byte can fail, and it is allowed").into_owned()
}

/// The error for a caller whom this credential doesn't identify.
fn authentication_error(credential: &Credential) -> ApiError {
    let why = match credential {
        Credential::None => "the cluster is closed, and the request has no API key",
        Credential::Key(_) => "the cluster doesn't know this API key; it may have been revoked",
        Credential::Unreadable => "authorization: expected `Bearer` and an API key",
        Credential::Certificate(_) => "the certificate isn't accepted",
        Credential::WrongPassword(_) => "the user name or the password is wrong",
        Credential::Token(_) => "the token has expired",
        Credential::Refused(why) => {
            return ApiError::new(Reason::Unauthenticated, format!("the token isn't accepted: {why}"));
        }
        // Clients don't retry after UNAUTHENTICATED.
        Credential::Unverified(why) => {
            return ApiError::new(Reason::Unreachable, format!("the token can't be verified yet: {why}"));
        }
    };
    ApiError::new(Reason::Unauthenticated, why)
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        let (caller, Need { permission, on }) = match refusal {
            Refusal::Unknown(credential, _) => return authentication_error(&credential),
            Refusal::Denied(caller, need) => (caller, need),
        };

        let denied = |text: String| {
            ApiError::new(Reason::PermissionDenied, text).with("caller", &caller).with("permission", &permission)
        };
        let grant = |pattern: &str| {
            let roles = Role::with(permission).iter().map(ToString::to_string).collect::<Vec<_>>();
            let (role, choice) = match roles.as_slice() {
                [role] => (role.as_str(), String::new()),
                roles => ("ROLE", format!(", where ROLE is {}", roles.join(" or "))),
            };
            let caller = for_shell(&caller.to_string());
            format!("To allow it: quorate access grant {caller} {role} --on {}{choice}", for_shell(pattern))
        };

        match on {
            On::Cluster => denied(format!("{caller} lacks {permission}. {}", grant("*"))),
            On::Name(name) | On::Attached { name, .. } => {
                denied(format!("{caller} lacks {permission} on {name:?}. {}", grant(&name))).with("name", &name)
            }
            // No grant would help with a text that isn't an id.
            On::Message { id, .. } | On::Task { id, .. } if !id.is_empty() && MessageId::parse(&id).is_err() => {
                ApiError::invalid(Reason::InvalidArgument, "message_id", &id, "the id of a message")
            }
            On::Message { id, .. } => {
                denied(format!("{caller} lacks {permission} on the topic of message {id}. {}", grant("TOPIC")))
                    .with("message_id", &id)
            }
            On::Task { id, on_subscription, .. } => {
                let text = format!(
                    "{caller} lacks {permission} on the topic of message {id}. If you have {on_subscription} on the \
                     message's subscription, name that subscription: add `--subscription NAME`, where NAME is \
                     BUS.task.TASK for a task. A task's sender can leave it out, but needs {permission}. {}",
                    grant("TOPIC")
                );
                denied(text).with("message_id", &id)
            }
            On::Topic { id, .. } => {
                let text = format!("there is no topic {id} on which {caller} has {permission}");
                ApiError::new(Reason::TopicNotFound, text).with("topic", &id)
            }
            On::Missing { subscription } => ApiError::subscription_not_found(&subscription),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::for_shell;

    #[test]
    fn names_are_quoted_as_one_shell_word() {
        assert_eq!(for_shell("key:pay.clerk"), "key:pay.clerk");
        assert_eq!(for_shell("jwt:auth0|5f"), "'jwt:auth0|5f'");
        assert_eq!(for_shell("jwt:x'$(id)"), r#""jwt:x'"'$(id)'"#);
        assert_eq!(for_shell("orders.*"), "'orders.*'");
        assert_eq!(for_shell("a\0b"), "'a\0b'");
    }
}
