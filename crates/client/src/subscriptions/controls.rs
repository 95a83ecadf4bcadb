//! Pausing, circuit breakers, rate limits and push.

use std::fmt;
use std::time::Duration;

use quorate_proto::v1 as pb;
use quorate_proto::v1::subscription_service_client::SubscriptionServiceClient;

use super::{Subscription, Subscriptions, present};
use crate::call::call;
use crate::error::ClientError;
use crate::wire::{duration, request_id, wire_duration};

/// The settings that control a subscription's deliveries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeliveryControls {
    /// Whether deliveries are paused.
    pub paused: bool,
    /// The circuit breaker.
    pub circuit_breaker: Option<CircuitBreaker>,
    /// Where the broker posts the messages.
    pub push: Option<Push>,
    /// The most deliveries per second, retries included.
    pub max_deliveries_per_second: Option<u32>,
}

/// Stops deliveries while most of them fail, so that an outage of a dependency makes no dead letters. Unset fields take
/// the broker's defaults; responses have all set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CircuitBreaker {
    /// The percentage of the messages in `window` that must have failed for the breaker to open: 1 to 100. Default 50.
    pub failure_percent: Option<u32>,
    /// How many of a partition's latest messages are considered: 2 to 1,000. Default 20.
    pub window: Option<u32>,
    /// How many different messages must have failed: 2 to `window`. Default 5.
    pub min_failures: Option<u32>,
    /// How long an open breaker waits before it delivers a message as a probe, and between probes: 100 ms to 1 h.
    /// Default 30 s.
    pub probe_interval: Option<Duration>,
}

/// The destination of a push subscription.
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Push {
    /// The URL. It must match the nodes' setting `push.allowed_urls`.
    pub url: String,
    /// The form of the requests.
    pub format: PushFormat,
    /// Concurrent requests per node: 1 to 256. Default 16.
    pub max_concurrency: Option<u32>,
    /// The secret that signs requests as in Standard Webhooks: 16 to 128 bytes. With an empty secret, requests aren't
    /// signed. `None` keeps the present secret. Responses never contain it.
    pub secret: Option<String>,
    /// A fingerprint that changes with the secret; empty if requests aren't signed. Only responses set it.
    pub secret_fingerprint: String,
}

/// The form of a push request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum PushFormat {
    /// JSON as Google Pub/Sub posts it, with the data in base64.
    #[default]
    Wrapped,
    /// The message's data is the body.
    Raw,
    /// Like `Raw`, with the message's attributes and metadata as headers.
    RawWithHeaders,
    /// A CloudEvent 1.0 in structured JSON.
    CloudEvent,
}

/// The controls that creations and updates set. A field with `None` leaves its control as it is, and `Some(None)`
/// removes the control.
#[derive(Debug, Clone, Default)]
pub(super) struct ControlsChange {
    starts_paused: bool,
    circuit_breaker: Option<Option<CircuitBreaker>>,
    push: Option<Option<Push>>,
    max_deliveries_per_second: Option<Option<u32>>,
}

impl Subscriptions {
    /// Makes later creations and updates through the returned handle set this circuit breaker, or remove it with
    /// `None`.
    ///
    /// ```no_run
    /// # use quorate_client::{CircuitBreaker, Client, ClientError, SubscriptionSpec};
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// let subscriptions = client.subscriptions().with_circuit_breaker(Some(CircuitBreaker::default()));
    /// subscriptions.create(SubscriptionSpec::named("billing", "orders")).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_circuit_breaker(mut self, breaker: Option<CircuitBreaker>) -> Self {
        self.controls.circuit_breaker = Some(breaker);
        self
    }

    /// Makes later creations and updates through the returned handle set this push destination, or remove it with
    /// `None`.
    #[must_use]
    pub fn with_push(mut self, push: Option<Push>) -> Self {
        self.controls.push = Some(push);
        self
    }

    /// Makes later creations and updates through the returned handle limit the deliveries per second, retries included:
    /// 1 to 1,000,000. `None` or 0 removes the limit.
    #[must_use]
    pub fn with_max_deliveries_per_second(mut self, limit: Option<u32>) -> Self {
        self.controls.max_deliveries_per_second = Some(limit.filter(|limit| *limit > 0));
        self
    }

    /// Chooses whether the subscriptions that the returned handle creates start paused.
    #[must_use]
    pub fn starting_paused(mut self, paused: bool) -> Self {
        self.controls.starts_paused = paused;
        self
    }

    /// Stops the deliveries of a subscription or route. Subscribers stay connected, and can settle their messages in
    /// flight. Failures cost no attempt meanwhile.
    ///
    /// # Errors
    /// `SUBSCRIPTION_NOT_FOUND`.
    pub async fn pause(&self, name: impl Into<String>) -> Result<Subscription, ClientError> {
        let request = pb::PauseSubscriptionRequest { name: name.into(), request_id: request_id() };
        let response = call(self.client.router(), "PauseSubscription", |channel| {
            let request = request.clone();
            Box::pin(async move { SubscriptionServiceClient::new(channel).pause_subscription(request).await })
        });
        present(response.await.into_result()?.subscription)
    }

    /// Ends a pause.
    ///
    /// # Errors
    /// `SUBSCRIPTION_NOT_FOUND`.
    pub async fn resume(&self, name: impl Into<String>) -> Result<Subscription, ClientError> {
        let request = pb::ResumeSubscriptionRequest { name: name.into(), request_id: request_id() };
        let response = call(self.client.router(), "ResumeSubscription", |channel| {
            let request = request.clone();
            Box::pin(async move { SubscriptionServiceClient::new(channel).resume_subscription(request).await })
        });
        present(response.await.into_result()?.subscription)
    }
}

impl ControlsChange {
    /// Adds the controls to the subscription of a request.
    pub(super) fn set_in(&self, subscription: &mut pb::Subscription) {
        subscription.paused = self.starts_paused;
        subscription.circuit_breaker = self.circuit_breaker.flatten().map(Into::into);
        subscription.max_deliveries_per_second = self.max_deliveries_per_second.flatten().unwrap_or(0);
        subscription.push = self.push.clone().flatten().map(Into::into);
    }

    /// Returns the field paths that an update mask needs for these controls.
    pub(super) fn paths(&self) -> impl Iterator<Item = String> {
        let masked = [
            ("circuit_breaker", self.circuit_breaker.is_some()),
            ("push", self.push.is_some()),
            ("max_deliveries_per_second", self.max_deliveries_per_second.is_some()),
        ];
        masked.into_iter().filter(|(_, given)| *given).map(|(path, _)| path.to_owned())
    }
}

impl Push {
    /// Creates a destination with this URL and the broker's defaults.
    #[must_use]
    pub fn to(url: impl Into<String>) -> Self {
        Self { url: url.into(), ..Self::default() }
    }
}

impl fmt::Debug for Push {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { url, format, max_concurrency, .. } = self;
        let mut shown = f.debug_struct("Push");
        shown
            .field("url", url)
            .field("format", format)
            .field("max_concurrency", max_concurrency)
            .finish_non_exhaustive()
    }
}

impl From<&pb::Subscription> for DeliveryControls {
    fn from(wire: &pb::Subscription) -> Self {
        let breaker = |wire: pb::CircuitBreaker| CircuitBreaker {
            failure_percent: wire.failure_percent,
            window: wire.window,
            min_failures: wire.min_failures,
            probe_interval: wire.probe_interval.map(duration),
        };
        let push = |wire: &pb::PushConfig| Push {
            url: wire.url.clone(),
            format: match wire.format() {
                pb::PushFormat::Unspecified | pb::PushFormat::Wrapped => PushFormat::Wrapped,
                pb::PushFormat::Raw => PushFormat::Raw,
                pb::PushFormat::RawWithHeaders => PushFormat::RawWithHeaders,
                pb::PushFormat::CloudEvent => PushFormat::CloudEvent,
            },
            max_concurrency: wire.max_concurrency,
            secret: None,
            secret_fingerprint: wire.secret_fingerprint.clone(),
        };
        Self {
            paused: wire.paused,
            circuit_breaker: wire.circuit_breaker.map(breaker),
            push: wire.push.as_ref().map(push),
            max_deliveries_per_second: Some(wire.max_deliveries_per_second).filter(|limit| *limit > 0),
        }
    }
}

impl From<CircuitBreaker> for pb::CircuitBreaker {
    fn from(CircuitBreaker { failure_percent, window, min_failures, probe_interval }: CircuitBreaker) -> Self {
        Self { failure_percent, window, min_failures, probe_interval: probe_interval.map(wire_duration) }
    }
}

impl From<Push> for pb::PushConfig {
    fn from(Push { url, format, max_concurrency, secret, .. }: Push) -> Self {
        let format = match format {
            PushFormat::Wrapped => pb::PushFormat::Wrapped,
            PushFormat::Raw => pb::PushFormat::Raw,
            PushFormat::RawWithHeaders => pb::PushFormat::RawWithHeaders,
            PushFormat::CloudEvent => pb::PushFormat::CloudEvent,
        };
        Self { url, format: format.into(), max_concurrency, secret, secret_fingerprint: String::new() }
    }
}
