//! Converts circuit breakers, push destinations and consumers between protobuf types and the broker's types.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use quorate_model::Reason;
use quorate_model::controls::{BreakerPolicy, PUSH_CONCURRENCY_DEFAULT, Push, PushFormat, SigningKey};
use quorate_model::limits::PUSH_KEY_BYTES_MIN;
use quorate_proto::v1;

use crate::delivery::dispatch::{ConsumerIdentity, ConsumerKind};
use crate::log::convert::duration_ms;
use crate::platform::error::ApiError;

/// Marks a secret whose key is in base64, as in Standard Webhooks.
const SECRET_PREFIX: &str = "whsec_";

/// Parses the settings of a circuit breaker. The model checks their ranges later.
pub(crate) fn breaker(wire: v1::CircuitBreaker) -> Result<BreakerPolicy, ApiError> {
    let interval = |interval| duration_ms(interval, "circuit_breaker.probe_interval", 0..=u64::MAX);
    let interval_ms = wire.probe_interval.map(interval).transpose()?;
    Ok(BreakerPolicy::with_defaults(wire.failure_percent, wire.window, wire.min_failures, interval_ms))
}

pub(crate) fn wire_breaker(policy: BreakerPolicy) -> v1::CircuitBreaker {
    v1::CircuitBreaker {
        failure_percent: Some(policy.failure_percent),
        window: Some(policy.window),
        min_failures: Some(policy.min_failures),
        probe_interval: Duration::from_millis(policy.probe_interval_ms).try_into().ok(),
    }
}

/// Parses a push destination. The model checks the ranges of its values later, and the `Session` checks that its URL is
/// allowed.
pub(crate) fn push(wire: v1::PushConfig) -> Result<Push, ApiError> {
    let format = match v1::PushFormat::try_from(wire.format) {
        Ok(v1::PushFormat::Unspecified | v1::PushFormat::Wrapped) => PushFormat::Wrapped,
        Ok(v1::PushFormat::Raw) => PushFormat::Raw,
        Ok(v1::PushFormat::RawWithHeaders) => PushFormat::RawWithHeaders,
        Ok(v1::PushFormat::CloudEvent) => PushFormat::CloudEvent,
        Err(_) => {
            let expected = "a format that this version knows";
            return Err(ApiError::invalid(Reason::InvalidArgument, "push.format", &wire.format, expected));
        }
    };
    let key = wire.secret.filter(|secret| !secret.is_empty()).map(SigningKey);
    if key.as_ref().is_some_and(|key| hmac_key(key).is_none_or(|key| key.len() < PUSH_KEY_BYTES_MIN)) {
        let expected = format!("a key of at least {PUSH_KEY_BYTES_MIN} bytes, as text or in base64 after `whsec_`");
        return Err(ApiError::invalid(Reason::InvalidArgument, "push.secret", "<hidden>", &expected));
    }
    Ok(Push { url: wire.url, format, max_concurrency: wire.max_concurrency.unwrap_or(PUSH_CONCURRENCY_DEFAULT), key })
}

/// The HMAC key with which push requests are signed; `None` if the secret is malformed.
pub(crate) fn hmac_key(SigningKey(secret): &SigningKey) -> Option<Vec<u8>> {
    match secret.strip_prefix(SECRET_PREFIX) {
        Some(encoded) => STANDARD_NO_PAD.decode(encoded.trim_end_matches('=')).ok(),
        None => Some(secret.as_bytes().to_vec()),
    }
}

pub(crate) fn wire_push(push: &Push) -> v1::PushConfig {
    let format = match push.format {
        PushFormat::Wrapped => v1::PushFormat::Wrapped,
        PushFormat::Raw => v1::PushFormat::Raw,
        PushFormat::RawWithHeaders => v1::PushFormat::RawWithHeaders,
        PushFormat::CloudEvent => v1::PushFormat::CloudEvent,
    };
    v1::PushConfig {
        url: push.url.clone(),
        format: format.into(),
        max_concurrency: Some(push.max_concurrency),
        secret: None,
        secret_fingerprint: push.key.as_ref().map(SigningKey::fingerprint).unwrap_or_default(),
    }
}

pub(crate) fn wire_consumer(identity: &ConsumerIdentity) -> v1::Consumer {
    let kind = match identity.kind {
        ConsumerKind::Unknown => v1::ConsumerKind::Unspecified,
        ConsumerKind::Stream => v1::ConsumerKind::Stream,
        ConsumerKind::Pull => v1::ConsumerKind::Pull,
        ConsumerKind::Push => v1::ConsumerKind::Push,
        ConsumerKind::Route => v1::ConsumerKind::Route,
    };
    let caller = identity.caller.clone();
    let address = identity.address.clone();
    v1::Consumer {
        kind: kind.into(),
        caller,
        address,
        node_id: identity.node,
        name: identity.name.clone(),
        ..Default::default()
    }
}

/// Converts the description of a consumer that is connected to another node.
pub(crate) fn consumer(wire: v1::Consumer) -> Arc<ConsumerIdentity> {
    let kind = match wire.kind() {
        v1::ConsumerKind::Unspecified => ConsumerKind::Unknown,
        v1::ConsumerKind::Stream => ConsumerKind::Stream,
        v1::ConsumerKind::Pull => ConsumerKind::Pull,
        v1::ConsumerKind::Push => ConsumerKind::Push,
        v1::ConsumerKind::Route => ConsumerKind::Route,
    };
    Arc::new(ConsumerIdentity {
        kind,
        name: wire.name,
        caller: wire.caller,
        address: wire.address,
        node: wire.node_id,
        is_share_member: false,
    })
}
