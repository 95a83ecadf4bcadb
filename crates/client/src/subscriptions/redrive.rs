//! [`Redrive`]: delivers dead-lettered messages again, to the subscription that failed them.

use std::time::Duration;

use quorate_proto::v1 as pb;
use quorate_proto::v1::subscription_service_client::SubscriptionServiceClient;

use super::Subscriptions;
use crate::call::call;
use crate::client::Client;
use crate::error::ClientError;

/// The pause before the next step while the backlog of redriven messages is full, so that subscribers can process some
/// of them.
const FULL_PAUSE: Duration = Duration::from_millis(500);

/// Delivers a subscription's dead letters again; from [`Subscriptions::redrive`]. It can be stopped at any time,
/// because a later redrive skips the dead letters that are already redriven.
#[derive(Debug)]
#[must_use = "nothing is redriven until `run` or `step` is called"]
pub struct Redrive {
    client: Client,
    request: pb::RedriveDeadLettersRequest,
    totals: Redriven,
    unavailable_reason: String,
}

/// The totals of a redrive so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Redriven {
    /// Messages that will be delivered again.
    pub redriven: u64,
    /// Dead letters whose message is gone, and of which the topic takes no copy. See [`Redrive::unavailable_reason`].
    pub unavailable: u64,
    /// Whether the last step stopped because subscribers have yet to process the redriven messages.
    pub is_backlog_full: bool,
    /// Whether all dead letters were examined.
    pub is_finished: bool,
}

impl Subscriptions {
    /// Prepares to deliver a subscription's dead-lettered messages to it again. No other subscription gets them, and
    /// their attempts start at 1. A message keeps its id, unless it is gone and a copy of its dead letter replaces it.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::ClientError> {
    /// let timeouts = r#"attributes["quorate.last_error"].contains("timeout")"#;
    /// let totals = client.subscriptions().redrive("billing").filter(timeouts).run().await?;
    /// println!("{} redriven", totals.redriven);
    /// # Ok(()) }
    /// ```
    pub fn redrive(&self, name: impl Into<String>) -> Redrive {
        let request = pb::RedriveDeadLettersRequest { name: name.into(), ..Default::default() };
        Redrive { client: self.client.clone(), request, totals: Redriven::default(), unavailable_reason: String::new() }
    }
}

impl Redrive {
    /// Selects the dead letters that match a CEL expression.
    pub fn filter(mut self, filter: impl Into<String>) -> Self {
        self.request.filter = filter.into();
        self
    }

    /// Selects the one dead letter that has this id in the dead-letter topic.
    pub fn message_id(mut self, id: impl Into<String>) -> Self {
        self.request.message_id = id.into();
        self
    }

    /// Redrives all selected dead letters. With thousands of them, it waits for subscribers to process the first ones.
    ///
    /// # Errors
    /// As [`Redrive::step`].
    pub async fn run(mut self) -> Result<Redriven, ClientError> {
        while !self.step(0).await?.is_finished {}
        Ok(self.totals)
    }

    /// Redrives up to `max_messages` more, at most 1,000; 0 means 1,000. Waits briefly first if the backlog was full.
    ///
    /// # Errors
    /// `SUBSCRIPTION_NOT_FOUND`, `MESSAGE_NOT_FOUND`, `INVALID_FILTER`; `INVALID_ARGUMENT` without a dead-letter
    /// policy. The step can be repeated.
    pub async fn step(&mut self, max_messages: u32) -> Result<Redriven, ClientError> {
        if self.totals.is_finished {
            return Ok(self.totals);
        }
        if self.totals.is_backlog_full {
            tokio::time::sleep(FULL_PAUSE).await;
        }
        let request = pb::RedriveDeadLettersRequest { max_messages, ..self.request.clone() };
        let response = call(self.client.router(), "RedriveDeadLetters", |channel| {
            let request = request.clone();
            Box::pin(async move { SubscriptionServiceClient::new(channel).redrive_dead_letters(request).await })
        });
        let response = response.await.into_result()?;
        self.totals = Redriven {
            redriven: self.totals.redriven + u64::from(response.redriven),
            unavailable: self.totals.unavailable + u64::from(response.unavailable),
            is_backlog_full: response.backlog_full,
            is_finished: response.next_page_token.is_empty(),
        };
        self.request.page_token = response.next_page_token;
        if self.unavailable_reason.is_empty() {
            self.unavailable_reason = response.unavailable_reason;
        }
        Ok(self.totals)
    }

    /// Why the first unavailable dead letter wasn't redriven; empty if there was none so far.
    pub fn unavailable_reason(&self) -> &str {
        &self.unavailable_reason
    }
}
