//! The settings that control a subscription's deliveries: a pause, a circuit breaker, and push.

use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::limits::{
    BREAKER_WINDOW_MAX, PROBE_INTERVAL_MS_MAX, PROBE_INTERVAL_MS_MIN, PUSH_CONCURRENCY_MAX, PUSH_KEY_BYTES_MAX,
    PUSH_KEY_BYTES_MIN, PUSH_URL_BYTES_MAX,
};
use crate::meta::SubscriptionRejected;
use crate::period::Period;

/// Concurrent requests of a push subscription that doesn't set a limit.
pub const PUSH_CONCURRENCY_DEFAULT: u32 = 16;

/// The controls of one subscription. The default is none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryControls {
    /// Whether deliveries are paused.
    pub paused: bool,
    /// The circuit breaker.
    pub breaker: Option<BreakerPolicy>,
    /// Where the broker posts the messages. `None`: subscribers receive them.
    pub push: Option<Push>,
}

/// When a subscription's circuit breaker opens, and how often it then sends a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BreakerPolicy {
    /// The percentage of the last `window` messages that must have failed for the breaker to open.
    pub failure_percent: u32,
    /// How many of the latest messages are considered.
    pub window: u32,
    /// How many different messages must have failed for the breaker to open.
    pub min_failures: u32,
    /// The time until the first probe, and between probes.
    pub probe_interval_ms: u64,
}

/// The destination of a push subscription.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Push {
    /// The URL. This crate checks only its length.
    pub url: String,
    /// The form of the requests.
    pub format: PushFormat,
    /// Concurrent requests per node.
    pub max_concurrency: u32,
    /// The key that signs requests.
    pub key: Option<SigningKey>,
}

/// The form of a push request. A new variant needs a new command tag and a new cluster map format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PushFormat {
    /// JSON as Google Pub/Sub posts it.
    #[default]
    Wrapped,
    /// The message's data.
    Raw,
    /// The message's data, with its attributes and metadata as headers.
    RawWithHeaders,
    /// A CloudEvent in structured JSON.
    CloudEvent,
}

/// The secret of a push subscription, as the client gave it. `Debug` hides it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SigningKey(pub String);

/// A change of a subscription's controls. `None` leaves a field unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlsChange {
    /// Whether deliveries are paused.
    pub paused: Option<bool>,
    /// The circuit breaker; `Some(None)` removes it.
    pub breaker: Option<Option<BreakerPolicy>>,
    /// The push destination; `Some(None)` removes it.
    pub push: Option<Option<Push>>,
    /// Whether the stored signing key is kept, instead of the one in `push`. Clients can't read a key, so they can't
    /// send it back with an update.
    pub keeps_key: bool,
}

impl DeliveryControls {
    /// No pause, no circuit breaker and no push.
    pub const NONE: Self = Self { paused: false, breaker: None, push: None };

    /// Validates the controls of a subscription, or of a route.
    pub fn check(&self, is_route: bool) -> Result<(), SubscriptionRejected> {
        let refused = [("circuit_breaker", self.breaker.is_some()), ("push", self.push.is_some())];
        if let Some((field, _)) = refused.into_iter().find(|(_, is_set)| is_route && *is_set) {
            return Err(SubscriptionRejected::NotForRoutes { field: field.to_owned() });
        }
        self.breaker.as_ref().map_or(Ok(()), BreakerPolicy::check)?;
        self.push.as_ref().map_or(Ok(()), Push::check)
    }

    /// Bytes of the push URL and key.
    pub(crate) fn push_bytes(&self) -> u64 {
        let bytes = |push: &Push| push.url.len() + push.key.as_ref().map_or(0, |key| key.0.len());
        self.push.as_ref().map_or(0, bytes) as u64
    }
}

impl Default for BreakerPolicy {
    /// Opens when half of the last 20 messages have failed, and at least 5. Probes every 30 s.
    fn default() -> Self {
        Self { failure_percent: 50, window: 20, min_failures: 5, probe_interval_ms: 30_000 }
    }
}

impl BreakerPolicy {
    /// Builds a policy from the fields that a client has set.
    pub fn with_defaults(
        failure_percent: Option<u32>,
        window: Option<u32>,
        min_failures: Option<u32>,
        probe_interval_ms: Option<u64>,
    ) -> Self {
        let default = Self::default();
        let window = window.unwrap_or(default.window);
        Self {
            failure_percent: failure_percent.unwrap_or(default.failure_percent),
            window,
            min_failures: min_failures.unwrap_or(default.min_failures.min(window)),
            probe_interval_ms: probe_interval_ms.unwrap_or(default.probe_interval_ms),
        }
    }

    fn check(&self) -> Result<(), SubscriptionRejected> {
        let count = |field, value: u32, min: u32, max: u32| {
            within(field, value.into(), min.into()..=max.into(), |number| number.to_string())
        };
        count("circuit_breaker.failure_percent", self.failure_percent, 1, 100)?;
        count("circuit_breaker.window", self.window, 2, BREAKER_WINDOW_MAX)?;
        // With 1, a single poison message would open the breaker, and never become a dead letter.
        count("circuit_breaker.min_failures", self.min_failures, 2, self.window)?;
        let intervals = PROBE_INTERVAL_MS_MIN..=PROBE_INTERVAL_MS_MAX;
        within("circuit_breaker.probe_interval", self.probe_interval_ms, intervals, |ms| Period(ms).to_string())
    }
}

impl Push {
    /// The URL without its query, which may hold a token.
    pub fn url_without_query(&self) -> &str {
        self.url.split(['?', '#']).next().unwrap_or_default()
    }

    /// Whether there is a signing key, or a query in the URL, which often holds a token.
    pub fn has_secret(&self) -> bool {
        self.key.is_some() || self.url != self.url_without_query()
    }

    fn check(&self) -> Result<(), SubscriptionRejected> {
        let bytes = |bytes| format!("{bytes} bytes");
        within("push.url", self.url.len() as u64, 1..=PUSH_URL_BYTES_MAX as u64, bytes)?;
        let concurrency = 1..=PUSH_CONCURRENCY_MAX.into();
        within("push.max_concurrency", self.max_concurrency.into(), concurrency, |number| number.to_string())?;
        let lengths = PUSH_KEY_BYTES_MIN as u64..=PUSH_KEY_BYTES_MAX as u64;
        self.key.as_ref().map_or(Ok(()), |key| within("push.secret", key.0.len() as u64, lengths, bytes))
    }
}

impl SigningKey {
    /// A short hash, by which a client can check whether its secret is the stored one. It is too short to reveal the
    /// secret.
    pub fn fingerprint(&self) -> String {
        format!("{:06x}", xxh3_64(self.0.as_bytes()) >> 40)
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SigningKey(..)")
    }
}

impl ControlsChange {
    /// The change that sets all controls.
    pub fn to(DeliveryControls { paused, breaker, push }: DeliveryControls) -> Self {
        Self { paused: Some(paused), breaker: Some(breaker), push: Some(push), keeps_key: false }
    }

    /// The controls after the change.
    pub fn applied_to(&self, present: &DeliveryControls) -> DeliveryControls {
        let mut push = self.push.clone().unwrap_or_else(|| present.push.clone());
        if let Some(push) = push.as_mut().filter(|_| self.keeps_key) {
            push.key = present.push.as_ref().and_then(|present| present.key.clone());
        }
        let breaker = self.breaker.unwrap_or(present.breaker);
        DeliveryControls { paused: self.paused.unwrap_or(present.paused), breaker, push }
    }

    /// Whether the change would set any control in a subscription that has none. Only then does it need feature level
    /// 3.
    pub fn sets_any(&self) -> bool {
        self.applied_to(&DeliveryControls::NONE) != DeliveryControls::NONE
    }
}

/// Checks that a field's value is in `range`. `shown` formats the numbers for the error's text.
pub(crate) fn within(
    field: &str,
    value: u64,
    range: RangeInclusive<u64>,
    shown: impl Fn(u64) -> String,
) -> Result<(), SubscriptionRejected> {
    if range.contains(&value) {
        return Ok(());
    }
    let (min, max) = range.into_inner();
    let text = format!("is {}; it may be {} to {}", shown(value), shown(min), shown(max));
    let limit = if value < min { min } else { max };
    Err(SubscriptionRejected::Control { field: field.to_owned(), text, value, limit })
}
