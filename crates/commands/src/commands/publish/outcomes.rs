//! Counts publish outcomes while further messages are being sent.

use crate::failure::Failure;
use crate::terminal::notice;
use crate::values::counted;
use indicatif::ProgressBar;
use quorate_client::{ClientError, Message, PublishError, Published, Publisher, Reason, Receipt};
use serde::Serialize;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// Maximum number of errors printed per [`SHOWN_PERIOD`]; the others are only counted.
const SHOWN_MAX: u32 = 5;

const SHOWN_PERIOD: Duration = Duration::from_secs(60);

/// Reasons that end the command, so that it doesn't consume input which it can't publish.
const FATAL: [Reason; 4] =
    [Reason::TopicNotFound, Reason::PermissionDenied, Reason::Unauthenticated, Reason::TlsRequired];

/// Maximum number of messages whose outcome isn't counted yet. The publisher also limits their bytes.
const RECEIPTS_MAX: usize = 100_000;

/// Maximum number of message ids in the summary: enough to cancel messages that were published by hand.
const IDS_MAX: usize = 100;

#[derive(Debug, Serialize)]
pub(super) struct Summary {
    topic: String,
    published: u64,
    /// The ids of the first [`IDS_MAX`] messages.
    message_ids: Vec<String>,
    /// The number of messages that the broker recognised as duplicates, and didn't store again.
    duplicates_recognised: u64,
    failed: u64,
    unknown: u64,
    seconds: f64,
    #[serde(skip)]
    empty: u64,
}

/// Counts of outcomes so far.
#[derive(Debug, Default)]
pub(super) struct Tally {
    published: u64,
    /// Published messages with an empty payload.
    empty: u64,
    ids: Vec<String>,
    duplicates: u64,
    failed: u64,
    unknown: u64,
    shown: ErrorThrottle,
}

/// Limits the rate of printed errors.
#[derive(Debug, Default)]
struct ErrorThrottle {
    since: Option<Instant>,
    count: u32,
}

/// A message that was passed to the publisher.
pub(super) struct Sent {
    /// Names the message in errors, such as `line 7`.
    place: String,
    is_empty: bool,
    outcome: Result<Receipt, PublishError>,
}

pub(super) async fn send(
    publisher: &Publisher,
    receipts: &mpsc::Sender<Sent>,
    message: Message,
    place: String,
    is_empty: bool,
) {
    let outcome = publisher.send(message).await;
    // The counting task listens until this sender is dropped.
    _ = receipts.send(Sent { place, is_empty, outcome }).await;
}

/// Starts a task that counts outcomes, so that waiting for them never blocks sending. It prints errors at once, because
/// the input may never end. Errors that will fail all further messages go to `fatal`.
pub(super) fn count(
    progress: ProgressBar,
    fatal: mpsc::Sender<ClientError>,
) -> (mpsc::Sender<Sent>, JoinHandle<Tally>) {
    let (sender, mut receiver) = mpsc::channel::<Sent>(RECEIPTS_MAX);
    let counting = async move {
        let mut tally = Tally::default();
        while let Some(Sent { place, is_empty, outcome }) = receiver.recv().await {
            let outcome = match outcome {
                Ok(receipt) => receipt.await,
                Err(error) => Err(error),
            };
            match outcome {
                Ok(published) => tally.acknowledged(&published, is_empty),
                Err(error) => {
                    if FATAL.iter().any(|reason| error.error().is(*reason)) {
                        // The channel may be full, but the first fatal error is enough to end the command.
                        _ = fatal.try_send(error.error().clone());
                    }
                    if tally.problem(&error, Instant::now()) {
                        progress.suspend(|| notice!("{place}: {error}"));
                    }
                }
            }
            progress.tick();
        }
        tally
    };
    (sender, tokio::spawn(counting))
}

impl Tally {
    fn acknowledged(&mut self, published: &Published, is_empty: bool) {
        self.published += 1;
        self.empty += u64::from(is_empty);
        self.duplicates += u64::from(published.duplicate);
        if self.ids.len() < IDS_MAX {
            self.ids.push(published.message_id.to_string());
        }
    }

    /// Counts an error, and returns whether to print it.
    fn problem(&mut self, error: &PublishError, now: Instant) -> bool {
        if error.is_unknown() {
            self.unknown += 1;
        } else {
            self.failed += 1;
        }
        self.shown.allows(now)
    }

    pub(super) fn summary(&self, topic: &str, seconds: f64) -> Summary {
        Summary {
            topic: topic.to_owned(),
            published: self.published,
            message_ids: self.ids.clone(),
            duplicates_recognised: self.duplicates,
            failed: self.failed,
            unknown: self.unknown,
            seconds,
            empty: self.empty,
        }
    }

    pub(super) fn into_result(self) -> Result<(), Failure> {
        let advice = match (self.failed, self.unknown) {
            (0, 0) => return Ok(()),
            (_, 0) => "failed messages are not in the topic: fix the cause, and publish them again",
            _ => "unknown messages may be in the topic: look with `quorate read` before publishing them again",
        };
        Err(Failure::new(format!("{} failed, {} unknown, {} published", self.failed, self.unknown, self.published))
            .advise(advice))
    }
}

impl ErrorThrottle {
    fn allows(&mut self, now: Instant) -> bool {
        if self.since.is_none_or(|since| now.duration_since(since) >= SHOWN_PERIOD) {
            *self = ErrorThrottle { since: Some(now), count: 0 };
        }
        self.count += 1;
        self.count <= SHOWN_MAX
    }
}

impl Summary {
    pub(super) fn text(&self) -> String {
        let mut text =
            format!("published {} to {} in {:.2} s", counted(self.published, "message"), self.topic, self.seconds);
        for (count, words) in [
            (self.empty, "empty"),
            (self.duplicates_recognised, "sent twice and stored once"),
            (self.failed, "failed"),
            (self.unknown, "unknown"),
        ] {
            if count > 0 {
                text.push_str(&format!("; {count} {words}"));
            }
        }
        if let [id] = &self.message_ids[..] {
            text.push_str(&format!(": {id}"));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_and_unknown_outcomes_are_errors_with_different_advice() {
        assert!(Tally { published: 3, ..Tally::default() }.into_result().is_ok());
        let failed = Tally { published: 3, failed: 2, ..Tally::default() }.into_result().expect_err("two failed");
        assert!(failed.to_string().contains("publish them again"), "{failed}");
        let unknown = Tally { failed: 2, unknown: 1, ..Tally::default() }.into_result().expect_err("one is unknown");
        assert!(unknown.to_string().contains("2 failed, 1 unknown, 0 published"), "{unknown}");
        assert!(unknown.to_string().contains("before publishing them again"), "{unknown}");
    }

    #[test]
    fn at_most_five_errors_are_printed_per_minute() {
        let mut shown = ErrorThrottle::default();
        let begun = Instant::now();
        let mut count = |seconds| (0..9).filter(|_| shown.allows(begun + Duration::from_secs(seconds))).count();
        assert_eq!([count(0), count(59), count(60), count(61)], [5, 0, 5, 0]);
    }
}
