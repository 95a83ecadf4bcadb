//! [`Projection`]: feeds a read model with the events of all streams of a topic.

use std::fmt::Display;
use std::time::Duration;

use crate::outage::{FOREVER, wait_out};
use crate::{Client, ClientError, ReceivedMessage, RetryPolicy, Start, SubscriptionSpec};

/// How long running handlers may take when a projection stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// An ordered subscription that starts at the first event; from [`Client::projection`].
///
/// The broker stores its position. Processes that use the same name share the streams; another name builds another read
/// model. An event whose handler fails is retried forever and blocks only its own stream. Events are delivered at least
/// once: store the `offset` of each stream's last event with the read model, and ignore events that aren't newer. That
/// works only for events without priorities and delays.
#[derive(Debug, Clone)]
#[must_use = "a projection does nothing before `run`"]
pub struct Projection {
    client: Client,
    name: String,
    topic: String,
    concurrency: usize,
    patience: Duration,
}

impl Projection {
    pub(crate) fn new(client: Client, name: String, topic: String) -> Self {
        Self { client, name, topic, concurrency: 8, patience: FOREVER }
    }

    /// Maximum number of streams whose events are handled at the same time. Default 8.
    pub fn concurrency(mut self, streams: usize) -> Self {
        self.concurrency = streams;
        self
    }

    /// See [`SubscriberBuilder::patience`](crate::SubscriberBuilder::patience). By default, a projection waits out any
    /// outage.
    pub fn patience(mut self, timeout: Duration) -> Self {
        self.patience = timeout.min(FOREVER);
        self
    }

    /// Removes the limit of [`patience`](Self::patience), which restores the default.
    pub fn wait_out_outages(self) -> Self {
        self.patience(FOREVER)
    }

    /// Creates the subscription if it is missing, for an application that consumes it with a subscriber of its own.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub async fn create(&self) -> Result<(), ClientError> {
        wait_out(self.patience == FOREVER, &self.name, || self.subscribe()).await
    }

    /// Calls `handler` for every event, in the order of each stream. Creates the subscription if it is missing.
    ///
    /// # Errors
    /// `TOPIC_NOT_FOUND`; `INVALID_SETTING` if the name belongs to another kind of subscription; as
    /// [`Subscriber::run`](crate::Subscriber::run).
    pub async fn run<F, E>(&self, handler: impl FnMut(ReceivedMessage) -> F) -> Result<(), ClientError>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display,
    {
        self.run_until(std::future::pending::<()>(), handler).await
    }

    /// Like [`run`](Self::run), until `stop` resolves. Then it waits up to 30 s for running handlers.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub async fn run_until<F, E>(
        &self,
        stop: impl Future,
        mut handler: impl FnMut(ReceivedMessage) -> F,
    ) -> Result<(), ClientError>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display,
    {
        let subscribed = async {
            self.create().await?;
            self.client.subscriber(&self.name).patience(self.patience).build().await
        };
        let mut stop = std::pin::pin!(stop);
        let mut events = tokio::select! {
            events = subscribed => events?,
            _ = &mut stop => return Ok(()),
        };
        tokio::select! {
            ended = events.run(self.concurrency, |delivery| handler(delivery.message.clone())) => ended?,
            _ = stop => {}
        }
        events.close(STOP_TIMEOUT).await;
        Ok(())
    }

    /// Moves the position back to the first event, even while the projection runs.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub async fn replay(&self) -> Result<(), ClientError> {
        self.subscribe().await?;
        self.client.subscriptions().seek(&self.name, Start::Earliest).await.map(drop)
    }

    async fn subscribe(&self) -> Result<(), ClientError> {
        let Self { client, name, topic, .. } = self;
        let minimum = Duration::from_millis(100);
        let maximum = Duration::from_secs(60);
        let spec = SubscriptionSpec {
            start: Some(Start::Earliest),
            retry_policy: Some(RetryPolicy::Exponential { minimum, maximum, jitter_percent: None }),
            ..SubscriptionSpec::named(name, topic)
        };
        let found = client.subscriptions().create_if_missing(spec).await?;
        if found.ordered {
            return Ok(());
        }
        Err(ClientError::invalid_setting(format!("subscription {name:?} exists, and isn't ordered")))
    }
}
