//! `quorate subscription redrive`: has the broker deliver a subscription's dead letters again, to that subscription
//! only.

use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use quorate_client::Subscriptions;
use quorate_model::limits::REDRIVE_MESSAGES_MAX;
use serde::Serialize;
use tokio::time::{Instant, sleep_until};

use crate::failure::Failure;
use crate::output::Output;
use crate::terminal::notice;
use crate::values::counted;

/// Deliver a subscription's dead letters again, to that subscription only
///
/// Nothing is published: the original messages are delivered, with their ids and with fresh attempts. The dead letters
/// stay in their topic, and are marked as redriven, so the command can be stopped and run again. If retention has
/// removed a message, only `quorate dlq redrive` can bring it back, as a copy for all subscriptions.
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
    /// The number of dead letters that weren't redriven, mostly because the original message is no longer in its topic.
    unavailable: u64,
}

impl Redrive {
    pub(super) async fn run(&self, subscriptions: &Subscriptions, output: Output) -> Result<(), Failure> {
        let redrive = subscriptions.redrive(&self.name).filter(self.filter.as_deref().unwrap_or_default());
        let mut redrive = redrive.message_id(self.id.as_deref().unwrap_or_default());
        let mut summary = Summary { subscription: &self.name, redriven: 0, unavailable: 0 };
        let count = self.count.unwrap_or(u64::MAX);
        let mut next_at = Instant::now();
        let mut has_waited = false;

        while summary.redriven < count {
            sleep_until(next_at).await;
            let most = (count - summary.redriven).min(REDRIVE_MESSAGES_MAX as u64);
            let most = u32::try_from(most).unwrap_or(u32::MAX).min(self.rate.unwrap_or(u32::MAX));
            let begun = Instant::now();
            let totals = redrive.step(most).await.map_err(|error| match summary.redriven {
                0 => Failure::from(error),
                done => Failure::from(error).during(format!("after {}", counted(done, "redriven message"))),
            })?;

            // With `--rate`, the next request waits for as long as the messages of this one take at that rate.
            let step = Duration::from_secs(totals.redriven - summary.redriven);
            next_at = begun + self.rate.map_or(Duration::ZERO, |rate| step / rate);
            summary.redriven = totals.redriven;
            summary.unavailable = totals.unavailable;
            if totals.is_finished {
                break;
            }
            if totals.is_backlog_full && !std::mem::replace(&mut has_waited, true) {
                notice!("{} redriven; waiting for subscribers to process them", totals.redriven);
            }
        }
        output
            .result(&summary, || format!("{} redriven to {}", counted(summary.redriven, "dead letter"), self.name))?;

        if summary.unavailable == 0 {
            return Ok(());
        }
        let letters = counted(summary.unavailable, "dead letter");
        Err(Failure::new(format!(
            "{letters} not redriven: the message was removed, has expired, or was skipped by a seek, or its route's \
             condition still fails"
        ))
        .advise("`quorate dlq redrive` publishes copies, which every subscription of the topic receives"))
    }
}
