//! Identifies the caller of a request from its credential.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::rand;
use http::{Extensions, HeaderMap, HeaderName};
use quorate_model::access::{AccessMode, Caller as Identity, KeyHash, Permission};
use quorate_model::text::hex;
use quorate_model::{AUDIT_TOPIC, ClusterMap, SubscriptionId, SubscriptionInfo, TopicState};
use tonic::Request;

use super::quotas::Throttle;
use super::tokens::{Token, TokenError, VerifiedToken};
use crate::net::connections::Connection;
use crate::platform::error::ApiError;
use crate::routing::caller_limits::{CallerLimit, CallerLimits};

/// Marks a secret as an API key, for people and for secret scanners.
pub(crate) const KEY_PREFIX: &str = "qk_";

/// Random bytes in an API key. This much entropy makes a slow password hash unnecessary.
const KEY_BYTES: usize = 32;

/// The header with which a gateway marks a request from another machine. It can only make a node stricter, so it needs
/// no proof of its origin.
pub const REMOTE_CLIENT: HeaderName = HeaderName::from_static("quorate-remote-client");

/// Like [`REMOTE_CLIENT`], for such a request that has reached the gateway in plaintext.
pub const PLAINTEXT_CLIENT: HeaderName = HeaderName::from_static("quorate-plaintext-client");

/// The caller of a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Caller {
    pub(crate) address: Option<IpAddr>,
    pub(crate) credential: Credential,
    pub(crate) transport: ClientTransport,
    /// Whether a gateway has forwarded the request from another machine.
    pub(crate) is_behind_gateway: bool,
    /// Whether the caller is the broker itself, which needs no permission. See [`Caller::system`].
    pub(crate) is_system: bool,
    /// Set if the caller's connection pauses while a rate quota is used up. Its requests are then not refused.
    pub(crate) throttle: Option<Arc<Throttle>>,
}

/// How a request has travelled from its client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ClientTransport {
    /// Over TLS, or within the process.
    #[default]
    Private,
    /// In plaintext, from the caller's address.
    Plaintext,
    /// In plaintext from another machine to a gateway. The caller's address is then the gateway's.
    PlaintextToGateway,
}

/// The credential that a request carries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Credential {
    #[default]
    None,
    Key(KeyHash),
    /// The name in the connection's client certificate. An API key or token takes precedence over it.
    Certificate([Identity; 1]),
    /// A token of the identity provider.
    Token(Arc<Token>),
    /// A rejected token, with the reason.
    Refused(Arc<str>),
    /// A token that can't be verified until the node has the provider's keys, with the reason.
    Unverified(Arc<str>),
    /// A failed SCRAM exchange, with the user if that exists.
    WrongPassword(Option<Arc<str>>),
    /// The `authorization` header is present but malformed.
    Unreadable,
}

/// The key that load is attributed to for fair sharing: the authenticated caller, or else the client's address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FairnessKey {
    Named(Identity),
    Address(Option<IpAddr>),
}

impl FairnessKey {
    /// The scope of the producer ids that the caller chooses; 0 for all anonymous callers.
    pub(crate) fn producer_scope(&self) -> u64 {
        match self {
            Self::Named(identity) => xxhash_rust::xxh3::xxh3_64(identity.to_string().as_bytes()),
            Self::Address(_) => 0,
        }
    }
}

impl Credential {
    pub(crate) fn of_token(token: &VerifiedToken) -> Self {
        match token {
            Ok(token) => Self::Token(Arc::clone(token)),
            Err(TokenError::Refused(why)) => Self::Refused(Arc::clone(why)),
            Err(error) => Self::Unverified(error.to_string().into()),
        }
    }

    fn of(headers: &HeaderMap) -> Self {
        let Some(value) = headers.get("authorization") else { return Self::None };
        let token = value.to_str().ok().and_then(|value| value.split_once(' '));
        match token {
            Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Self::Key(hash(token.trim())),
            _ => Self::Unreadable,
        }
    }
}

/// The hash under which the cluster stores an API key.
pub(crate) fn hash(key: &str) -> KeyHash {
    let digest = digest(&SHA256, key.as_bytes());
    let mut bytes = [0; 32];
    bytes.copy_from_slice(digest.as_ref());
    KeyHash::new(bytes)
}

/// Generates the random secret of an API key or an invitation.
pub(crate) fn new_secret(prefix: &str) -> Result<String, ApiError> {
    let mut bytes = [0; KEY_BYTES];
    rand::fill(&mut bytes).map_err(|_| ApiError::internal("the system has no random numbers"))?;
    Ok(format!("{prefix}{}", hex(&bytes)))
}

/// Replaces every API key in a text with a placeholder. Users paste keys where names belong.
#[must_use]
pub fn hide_keys(text: &[u8]) -> Cow<'_, [u8]> {
    const LENGTH: usize = KEY_PREFIX.len() + 2 * KEY_BYTES;
    let is_key =
        |it: &[u8]| it.strip_prefix(KEY_PREFIX.as_bytes()).is_some_and(|it| it.iter().all(u8::is_ascii_hexdigit));
    let mut hidden = Vec::new();
    let mut rest = text;
    while let Some(at) = rest.windows(LENGTH).position(is_key) {
        hidden.extend([&rest[..at], KEY_PREFIX.as_bytes(), b"hidden"].concat());
        rest = &rest[at + LENGTH..];
    }
    if hidden.is_empty() { Cow::Borrowed(text) } else { Cow::Owned([&hidden, rest].concat()) }
}

impl Caller {
    /// The broker itself, which needs no permission and has no quota of its own.
    pub(crate) fn system() -> Self {
        Self { is_system: true, ..Self::default() }
    }

    /// A caller on whose behalf the broker publishes, so that this caller's quotas apply. It is represented as a
    /// certificate, because that credential holds only an identity and no secret.
    pub(crate) fn named(identity: Identity) -> Self {
        Self { credential: Credential::Certificate([identity]), ..Self::default() }
    }

    /// Identifies the caller of a gRPC request.
    pub(crate) fn of<T>(request: &Request<T>) -> Self {
        // The listener has usually identified the caller already.
        let known = request.extensions().get::<Self>().cloned();
        known.unwrap_or_else(|| Self::of_parts(request.metadata().as_ref(), request.extensions()))
    }

    /// Identifies the caller of a request by its headers and its connection.
    pub(crate) fn of_parts(headers: &HeaderMap, extensions: &Extensions) -> Self {
        let token = extensions.get::<VerifiedToken>();
        let mut caller =
            Self::on(extensions.get(), token.map_or_else(|| Credential::of(headers), Credential::of_token));
        caller.is_behind_gateway = headers.contains_key(REMOTE_CLIENT);
        if headers.contains_key(PLAINTEXT_CLIENT) {
            caller.transport = ClientTransport::PlaintextToGateway;
        }
        caller
    }

    /// The caller with this credential, or else with the connection's certificate.
    pub(crate) fn on(connection: Option<&Connection>, credential: Credential) -> Self {
        let address = connection.and_then(Connection::from);
        let credential = match (credential, connection.and_then(Connection::client)) {
            (Credential::None, Some(name)) => Credential::Certificate([Identity::Certificate(name.clone())]),
            (credential, _) => credential,
        };
        let is_private = connection.is_none_or(Connection::is_encrypted);
        let transport = if is_private { ClientTransport::Private } else { ClientTransport::Plaintext };
        Self { address, credential, transport, ..Self::default() }
    }

    /// The key that this caller's load is attributed to.
    pub(crate) fn fairness_key(&self, map: &ClusterMap) -> FairnessKey {
        self.identity(map).map_or(FairnessKey::Address(self.address), FairnessKey::Named)
    }

    /// The caller's part of this node's limits. Only a closed cluster tells callers apart.
    pub(crate) fn caller_limit(&self, map: &ClusterMap, caller_limits: &CallerLimits) -> CallerLimit {
        let identity = (map.access.mode == AccessMode::Closed).then(|| self.identity(map)).flatten();
        identity.map(|identity| caller_limits.of(&identity.to_string())).unwrap_or_default()
    }

    /// The caller's identity; `None` if it is unauthenticated.
    pub(crate) fn identity(&self, map: &ClusterMap) -> Option<Identity> {
        self.identities(map).first().cloned()
    }

    /// The caller's identity and groups. The caller has the permissions of all of them.
    pub(crate) fn identities(&self, map: &ClusterMap) -> Cow<'_, [Identity]> {
        match &self.credential {
            Credential::Key(key) => map.caller(key).into_iter().collect(),
            Credential::Certificate(identity) => Cow::Borrowed(identity),
            Credential::Token(token) if !token.remaining().is_zero() => Cow::Borrowed(&token.identities),
            Credential::Token(_)
            | Credential::Refused(_)
            | Credential::Unverified(_)
            | Credential::None
            | Credential::WrongPassword(_)
            | Credential::Unreadable => Cow::default(),
        }
    }

    /// The time until the credential expires, if it does.
    pub(crate) fn remaining(&self) -> Option<Duration> {
        match &self.credential {
            Credential::Token(token) => Some(token.remaining()),
            _ => None,
        }
    }

    /// Whether lists show the named resource to this caller. Only a closed cluster hides resources, except for the
    /// audit topic, which would confuse clients that don't expect it.
    pub(crate) fn may(&self, map: &ClusterMap, permission: Permission, name: &str) -> bool {
        self.passes(map, name, |identity| map.access.allows(identity, permission, name).is_some())
    }

    /// Whether the caller has any permission on a topic or one of its subscriptions, and so needs to know its leaders.
    pub(crate) fn sees(&self, map: &ClusterMap, topic: &TopicState) -> bool {
        self.passes(map, topic.name.as_str(), |identity| {
            let concerns = |name: &str| map.access.concerns(identity, name);
            concerns(topic.name.as_str()) || map.subscriptions_of(topic.id).iter().any(|it| concerns(it.name.as_str()))
        })
    }

    /// Whether the caller has any permission on a name, and so may learn that no topic has it.
    pub(crate) fn sees_name(&self, map: &ClusterMap, name: &str) -> bool {
        self.passes(map, name, |identity| map.access.concerns(identity, name))
    }

    /// Whether a list shows a subscription to this caller. The owner of a topic sees every subscription that reads the
    /// topic or publishes to it.
    pub(crate) fn sees_subscription(&self, map: &ClusterMap, subscription: &SubscriptionInfo) -> bool {
        let mut topics = map.uses_of(subscription).filter_map(|used| map.topic_by_id(used.topic()));
        self.may(map, Permission::SubscriptionsGet, subscription.name.as_str())
            || topics.any(|topic| self.may(map, Permission::TopicsDelete, topic.name.as_str()))
    }

    /// Adds to a publisher's refusal the name of the subscription whose backlog has caused it, if the caller may see
    /// that name.
    pub(crate) fn name_backlog(&self, map: &ClusterMap, error: ApiError) -> ApiError {
        let id = error.fact("subscription_id").and_then(|id| id.parse().ok()).map(SubscriptionId::new);
        match id.and_then(|id| map.subscription_by_id(id)).filter(|owing| self.sees_subscription(map, owing)) {
            Some(owing) => {
                let name = &owing.name;
                error.with_note(&format!("subscription {name} owes the oldest message")).with("subscription", name)
            }
            None => error,
        }
    }

    /// Whether the caller may see the resource `name`: either the cluster doesn't hide it, or `allowed` holds for one
    /// of the caller's identities.
    fn passes(&self, map: &ClusterMap, name: &str, allowed: impl Fn(&Identity) -> bool) -> bool {
        if name == quorate_model::coordinator::GROUPS_TOPIC {
            // The topic that stores the state of Kafka's consumer groups has no messages, so clients never see it.
            return self.is_system;
        }
        let is_served_anyway = map.access.mode != AccessMode::Closed && name != AUDIT_TOPIC;
        is_served_anyway || self.is_system || self.identities(map).iter().any(allowed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_api_key_is_parsed_from_a_bearer_authorization_header() {
        let credential = |value: &'static str| {
            let mut metadata = HeaderMap::new();
            metadata.insert("authorization", value.parse().expect("a value"));
            Credential::of(&metadata)
        };
        assert_eq!(Credential::of(&HeaderMap::new()), Credential::None);
        assert_eq!(credential("Bearer qk_1"), Credential::Key(hash("qk_1")));
        assert_eq!(credential("bearer qk_1 "), Credential::Key(hash("qk_1")));
        assert_eq!(credential("Basic YTpi"), Credential::Unreadable);
        assert_eq!(credential("qk_1"), Credential::Unreadable);
    }

    #[test]
    fn api_keys_are_redacted_at_any_position_in_a_text() {
        let key = new_secret(KEY_PREFIX).expect("random numbers");
        assert_eq!(&*hide_keys(format!("{key} key:{key}, qk_1").as_bytes()), b"qk_hidden key:qk_hidden, qk_1");
        assert!(matches!(hide_keys(b"qk_1"), Cow::Borrowed(_)));
    }

    #[test]
    fn key_hash_matches_the_sha_256_test_vector() {
        // FIPS 180-2, appendix B.1.
        assert_eq!(hash("abc").fingerprint(), "ba7816bf");
    }
}
