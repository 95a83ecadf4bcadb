//! Counts published messages by outcome, whether a client or the broker itself published them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prometheus::IntCounterVec;
use quorate_model::Reason;
use tonic::Code;

use super::calls::is_fault;
use super::{MetricFactory, Metrics};
use crate::platform::error::ApiError;

/// The outcome of messages that were acknowledged.
const OK: &str = "ok";

/// The outcome of messages whose publisher went away, or gave up, before the answer.
const CANCELLED: &str = "CANCELLED";

/// Creates the counter of outcomes. Server faults start at 0, so that the first one shows as an increase.
pub(super) fn outcomes(make: &MetricFactory) -> Result<IntCounterVec, prometheus::Error> {
    let help = "Messages to publish, by outcome: ok, or the reason of the error. What the broker itself publishes \
                (transactions, routes, dead letters, audit events) counts once it is in its topic.";
    let published = make.counters("published_total", help, &["outcome"])?;
    let faults = Reason::ALL.iter().filter(|reason| is_fault(Code::from_i32(reason.code())));
    for outcome in [OK, CANCELLED].into_iter().chain(faults.map(|reason| reason.as_str())) {
        published.with_label_values(&[outcome]);
    }
    Ok(published)
}

impl Metrics {
    /// Starts tracking messages, which are counted once their outcome is known.
    pub(crate) fn publishing(self: &Arc<Self>, messages: usize) -> Publishing {
        Publishing { metrics: Arc::clone(self), messages: messages as u64 }
    }
}

/// Messages without an outcome. If this is dropped before they have one, they count as cancelled.
pub(crate) struct Publishing {
    metrics: Arc<Metrics>,
    messages: u64,
}

impl Publishing {
    /// Counts all messages as acknowledged, or as failed with the same error.
    pub(crate) fn batch_ended(self, error: Option<&ApiError>) {
        self.count_limits(error);
        self.ended(outcome_of(error));
    }

    /// Counts each message by its own result.
    pub(crate) fn answered<T>(mut self, results: &[Result<T, ApiError>]) {
        self.count_limits(results.iter().filter_map(|result| result.as_ref().err()));
        let mut outcomes = BTreeMap::<&str, u64>::new();
        for result in results {
            *outcomes.entry(outcome_of(result.as_ref().err())).or_default() += 1;
        }
        for (outcome, messages) in outcomes {
            self.metrics.published.with_label_values(&[outcome]).inc_by(messages);
        }
        self.messages = 0;
    }

    pub(crate) fn ended(mut self, outcome: &str) {
        self.metrics.published.with_label_values(&[outcome]).inc_by(std::mem::take(&mut self.messages));
    }

    /// Counts each limit that a request hit, once.
    fn count_limits<'a>(&self, errors: impl IntoIterator<Item = &'a ApiError>) {
        let overloaded = errors.into_iter().filter(|error| error.reason() == Reason::Overloaded);
        let limits: BTreeSet<&str> = overloaded.filter_map(|error| error.fact("limit_name")).collect();
        limits.into_iter().for_each(|limit| self.metrics.refused(limit));
    }
}

impl Drop for Publishing {
    fn drop(&mut self) {
        if self.messages > 0 {
            self.metrics.published.with_label_values(&[CANCELLED]).inc_by(self.messages);
        }
    }
}

fn outcome_of(error: Option<&ApiError>) -> &'static str {
    error.map_or(OK, |error| error.reason().as_str())
}
