//! `quorate subscription redrive`: has the broker deliver a subscription's dead letters again, to that subscription
//! only.

use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use futures::future::BoxFuture;
use quorate_client::{Redriven, Subscriptions};
use quorate_model::limits::REDRIVE_MESSAGES_MAX;
use serde::Serialize;
use tokio::time::{Instant, sleep_until};

use crate::failure::Failure;
use crate::output::Output;
use crate::stop;
use crate::terminal::notice;
use crate::values::counted;

/// Deliver a subscription's dead letters again, to that subscription only
///
/// The original messages are delivered, with their ids and with fresh attempts. If an original is gone, a copy of its
/// dead letter is appended to the topic, and other subscriptions skip that copy. The dead letters are marked as
/// redriven, so the command can be stopped and run again.
#[derive(Debug, Args)]
pub(crate) struct Redrive {
    /// Name of the subscription or route
    name: String,
    /// Redrive only the dead letters that match this CEL expression, such as
    /// 'attributes["quorate.last_error"].contains("timeout")'
    #[arg(long, value_name = "EXPRESSION", allow_hyphen_values = true, value_parser = NonEmptyStringValueParser::new())]
    filter: Option<String>,
    /// Redrive only the dead letter with this id, as `quorate dlq peek -o json` shows it
    #[arg(long, value_name = "MESSAGE_ID", conflicts_with = "filter", value_parser = NonEmptyStringValueParser::new())]
    id: Option<String>,
    /// Maximum number of dead letters; exit after that many
    #[arg(short, long, value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Maximum number of messages per second
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
}

/// The result, as JSON.
#[derive(Serialize)]
struct Summary<'a> {
    subscription: &'a str,
    redriven: u64,
    /// The number of dead letters whose original is gone, and of which the topic takes no copy.
    unavailable: u64,
}

/// The totals and limits of one command's redrives, which may concern several subscriptions.
pub(crate) struct Redrives {
    pub(crate) redriven: u64,
    unavailable: u64,
    /// Why the first unavailable dead letter wasn't redriven.
    reason: String,
    count: u64,
    rate: Option<u32>,
    next_at: Instant,
    /// `None` once the user has asked to stop.
    stop: Option<BoxFuture<'static, ()>>,
}

impl Redrive {
    pub(super) async fn run(&self, subscriptions: &Subscriptions, output: Output) -> Result<(), Failure> {
        let redrive = subscriptions.redrive(&self.name).filter(self.filter.as_deref().unwrap_or_default());
        let mut redrives = Redrives::new(self.count, self.rate)?;
        redrives.run(redrive.message_id(self.id.as_deref().unwrap_or_default())).await?;

        let Redrives { redriven, unavailable, .. } = redrives;
        let summary = Summary { subscription: &self.name, redriven, unavailable };
        output.result(&summary, || format!("{} redriven to {}", counted(redriven, "dead letter"), self.name))?;
        redrives.check_complete()
    }
}

impl Redrives {
    pub(crate) fn new(count: Option<u64>, rate: Option<u32>) -> Result<Self, Failure> {
        Ok(Self {
            redriven: 0,
            unavailable: 0,
            reason: String::new(),
            count: count.unwrap_or(u64::MAX),
            rate,
            next_at: Instant::now(),
            stop: Some(Box::pin(stop::requested()?)),
        })
    }

    /// Whether the command has reached its count, or was asked to stop.
    pub(crate) fn is_cut_short(&self) -> bool {
        self.redriven >= self.count || self.stop.is_none()
    }

    /// Redrives the dead letters of one subscription, and returns their number.
    pub(crate) async fn run(&mut self, mut redrive: quorate_client::Redrive) -> Result<u64, Failure> {
        let mut before = Redriven::default();
        let mut has_waited = false;
        while !before.is_finished
            && let Some(most) = self.next_step().await
        {
            let totals = redrive.step(most).await.map_err(|error| self.failure(error.into()))?;
            self.count_step(totals.redriven - before.redriven);
            self.unavailable += totals.unavailable - before.unavailable;
            if totals.is_backlog_full && !std::mem::replace(&mut has_waited, true) {
                notice!("{} redriven; waiting for subscribers to process them", self.redriven);
            }
            before = totals;
        }
        if self.reason.is_empty() {
            redrive.unavailable_reason().clone_into(&mut self.reason);
        }
        Ok(before.redriven)
    }

    /// Waits until the rate allows another step, and returns the most messages that it may redrive. Returns `None` if
    /// the command is to end.
    pub(crate) async fn next_step(&mut self) -> Option<u32> {
        if let Some(stop) = self.stop.as_mut().filter(|_| self.redriven < self.count) {
            tokio::select! {
                biased;
                () = stop => self.stop = None,
                () = sleep_until(self.next_at) => {}
            }
        }
        self.next_at = Instant::now();
        let most = u32::try_from(self.count.saturating_sub(self.redriven).min(REDRIVE_MESSAGES_MAX as u64)).ok()?;
        (!self.is_cut_short()).then(|| most.min(self.rate.unwrap_or(u32::MAX)))
    }

    /// Counts the messages of a step. With a rate, the next step waits for as long as they take at that rate.
    pub(crate) fn count_step(&mut self, redriven: u64) {
        self.next_at += self.rate.map_or(Duration::ZERO, |rate| Duration::from_secs(redriven) / rate);
        self.redriven += redriven;
    }

    /// Adds the progress so far to a failure.
    pub(crate) fn failure(&self, failure: Failure) -> Failure {
        match self.redriven {
            0 => failure,
            done => failure.during(format!("after {}", counted(done, "redriven message"))),
        }
    }

    /// Fails if the command was asked to stop before its end, or if a dead letter was unavailable.
    pub(crate) fn check_complete(&self) -> Result<(), Failure> {
        if self.stop.is_none() {
            return Err(Failure::partial("the redrive was interrupted").advise("run the command again to continue"));
        }
        if self.unavailable == 0 {
            return Ok(());
        }
        // A node of release 0.5.0 gives no reason.
        let reason = if self.reason.is_empty() { "the original can't be delivered again" } else { &self.reason };
        Err(Failure::new(format!("{} not redriven: {reason}", counted(self.unavailable, "dead letter")))
            .advise("`quorate dlq redrive --to TOPIC` publishes them for every subscription of a topic"))
    }
}
