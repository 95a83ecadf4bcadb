//! [`OpeningSubscriber`]: a subscriber that opens the envelope of each message.

use std::fmt::{self, Display};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, Stream, StreamExt as _};

use super::opener::Opener;
use crate::error::ClientError;
use crate::subscriber::{
    CloseOutcome, Delivery, HandlerError, Settled, Subscriber, SubscriberBuilder, SubscriberControl,
};

/// Builds an [`OpeningSubscriber`]; from [`SubscriberBuilder::keyring`].
#[derive(Debug, Clone)]
#[must_use = "a builder does nothing before `build`"]
pub struct OpeningSubscriberBuilder(SubscriberBuilder, Opener);

/// A [`Subscriber`] whose items are opened deliveries, or [`Unopened`] ones. The outer error ends the stream.
#[must_use = "streams do nothing unless polled"]
pub struct OpeningSubscriber {
    subscriber: Subscriber,
    opener: Opener,
    /// The delivery that waits for its key.
    opening: Option<BoxFuture<'static, Result<Delivery, Unopened>>>,
}

/// A delivery whose message can't be opened. Like any delivery it is redelivered unless it is acknowledged, and becomes
/// a dead letter after its last attempt. The dead letter keeps the envelope.
#[must_use = "a delivery that is dropped is returned"]
pub struct Unopened {
    error: ClientError,
    delivery: Box<Delivery>,
}

impl SubscriberBuilder {
    /// Verifies and decrypts each message. Takes a [`Keyring`](crate::Keyring), or an [`Opener`] with a policy. Call it
    /// after the other options. With the feature `envelope`.
    pub fn keyring(self, opener: impl Into<Opener>) -> OpeningSubscriberBuilder {
        OpeningSubscriberBuilder(self, opener.into())
    }
}

impl OpeningSubscriberBuilder {
    /// Starts to fetch.
    ///
    /// # Errors
    /// As [`SubscriberBuilder::build`].
    pub async fn build(self) -> Result<OpeningSubscriber, ClientError> {
        Ok(OpeningSubscriber { subscriber: self.0.build().await?, opener: self.1, opening: None })
    }
}

impl OpeningSubscriber {
    /// Like [`Subscriber::run`]. Each message is opened in its handler's task, which gets a clone of `handler`.
    ///
    /// ```no_run
    /// # use quorate_client::{Client, ClientError, Delivery, Keyring, Opener, Unopened};
    /// async fn handle(job: Result<Delivery, Unopened>) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    ///     // Nacks a message that can't be opened, with the reason as its error.
    ///     let job = job?;
    ///     println!("{}", std::str::from_utf8(&job.message.data)?);
    ///     Ok(())
    /// }
    ///
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// let opener = Opener::new(Keyring::open("keyring.json")?).signed_by(["shop"]);
    /// client.subscriber("billing").keyring(opener).build().await?.run(8, handle).await
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Subscriber::run`].
    pub async fn run<H, F, E>(&mut self, concurrency: usize, handler: H) -> Result<(), ClientError>
    where
        H: FnOnce(Result<Delivery, Unopened>) -> F + Clone + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<HandlerError> + 'static,
    {
        self.opening = None;
        let opener = self.opener.clone();
        let handle = move |delivery| {
            let opener = opener.clone();
            let handler = handler.clone();
            async move {
                let opened = opener.open_delivery(delivery).await;
                handler(opened).await
            }
        };
        self.subscriber.run(concurrency, handle).await
    }

    /// Like [`Subscriber::fetch`]. Opening the messages can take longer than `timeout`, and dropping the future
    /// meanwhile nacks them.
    ///
    /// # Errors
    /// As [`Subscriber::fetch`].
    pub async fn fetch(
        &mut self,
        max_messages: usize,
        timeout: Duration,
    ) -> Result<Vec<Result<Delivery, Unopened>>, ClientError> {
        if let Some(opening) = self.opening.take_if(|_| max_messages > 0) {
            return Ok(vec![opening.await]);
        }
        let mut opened = Vec::new();
        for delivery in self.subscriber.fetch(max_messages, timeout).await? {
            opened.push(self.opener.open_delivery(delivery).await);
        }
        Ok(opened)
    }

    /// Returns a handle that pauses and resumes the subscriber, for example while the key service is down.
    #[must_use]
    pub fn control(&self) -> SubscriberControl {
        self.subscriber.control()
    }

    /// See [`Subscriber::close`].
    pub async fn close(self, timeout: Duration) -> CloseOutcome {
        drop(self.opening);
        self.subscriber.close(timeout).await
    }
}

impl Stream for OpeningSubscriber {
    type Item = Result<Result<Delivery, Unopened>, ClientError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            if let Some(opening) = &mut this.opening {
                let opened = ready!(opening.poll_unpin(context));
                this.opening = None;
                return Poll::Ready(Some(Ok(opened)));
            }
            let delivery = match ready!(this.subscriber.poll_next_unpin(context)) {
                Some(Ok(delivery)) => delivery,
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            };
            let opener = this.opener.clone();
            this.opening = Some(async move { opener.open_delivery(delivery).await }.boxed());
        }
    }
}

impl fmt::Debug for OpeningSubscriber {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("OpeningSubscriber").field("subscriber", &self.subscriber).finish_non_exhaustive()
    }
}

impl Unopened {
    pub(super) fn new(error: ClientError, delivery: Delivery) -> Self {
        Self { error, delivery: Box::new(delivery) }
    }

    /// Why the message can't be opened. The cause is [`Cause::Envelope`](crate::Cause::Envelope).
    #[must_use]
    pub fn error(&self) -> &ClientError {
        &self.error
    }

    /// Acknowledges the message, which discards it.
    ///
    /// # Errors
    /// As [`Delivery::ack`].
    pub async fn ack(self) -> Result<Settled, ClientError> {
        self.into_delivery().ack().await
    }

    /// Reports a failed attempt, with the error as its text.
    ///
    /// # Errors
    /// As [`Delivery::nack`].
    pub async fn nack(self) -> Result<Settled, ClientError> {
        let error = self.error.to_string();
        self.into_delivery().nack(error).await
    }

    /// The delivery, to settle it in another way. Its data is as it arrived, and is not verified.
    pub fn into_delivery(self) -> Delivery {
        *self.delivery
    }
}

impl Display for Unopened {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        Display::fmt(&self.error, out)
    }
}

impl fmt::Debug for Unopened {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.error, out)
    }
}

impl std::error::Error for Unopened {}
