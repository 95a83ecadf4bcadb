//! Applies a subscription's filter to the messages of one partition.

use std::sync::Arc;

use prometheus::IntCounter;
use quorate_filter::FilterFailure;
use quorate_model::partition::subscription::deliver::Exclusion;
use quorate_model::partition::subscription::{LanePosition, limited_error};
use quorate_model::{ClusterMap, Offset, Record, SubscriptionInfo};
use tokio::time::Instant;
use tracing::{error, warn};

use crate::log::read::filtering::{PacedFilter as _, Selector, Verdict};
use crate::platform::limits::{DISPATCH_FILTERED, FILTER_LOG_PAUSE};
use crate::platform::metrics::{Filtered, Metrics};
use crate::platform::partition::Partition;
use crate::platform::yielding::COSTLY;

/// A subscription's compiled filter, with its failure counts.
pub(super) struct Filtering {
    subscription: String,
    partition: Partition,
    metrics: Arc<Metrics>,
    /// `None` if a node of another version accepted the filter, and this one can't compile it.
    selector: Option<Arc<Selector>>,
    /// `None` without a filter.
    counters: Option<Filtered>,
    failures: Failures,
    read: FilteredRead,
    /// Whether any evaluation of this filter has cost [`COSTLY`] or more.
    is_costly: bool,
}

/// A filter that has never been costly, so that the partition's scanner may evaluate it in one task with the filters of
/// many other subscriptions.
pub(super) struct CheapFilter {
    selector: Arc<Selector>,
    skipped: IntCounter,
}

impl CheapFilter {
    /// Whether the subscription passes a message. Returns false if the evaluation is costly, so that the scanner wakes
    /// the subscription's actor, which evaluates the filter itself.
    pub(super) async fn rejects(&self, partition: &Partition, offset: Offset, record: &Record) -> bool {
        matches!(self.selector.verdict_with_cost(partition, offset, record).await, (Verdict::Pass, ..COSTLY))
    }

    pub(super) fn count_skipped(&self, messages: u64) {
        self.skipped.inc_by(messages);
    }
}

/// The results of the filter between [`Filtering::begin_read`] and [`Filtering::end_read`].
#[derive(Default)]
pub(super) struct FilteredRead {
    pub(super) excluded: Vec<(LanePosition, Exclusion)>,
    /// The first message for which the filter fails, and which can't become a dead letter. The read ends before it.
    pub(super) stopped_at: Option<LanePosition>,
    /// Set if that is so because the subscription makes no dead letters.
    pub(super) blocking: Option<Blocking>,
    /// How many more messages may become dead letters; `None` without a dead-letter policy.
    dead_letter_capacity: Option<usize>,
    time_of_day_ms: u64,
}

/// A message for which the filter fails, in a subscription without a dead-letter policy.
pub(super) struct Blocking {
    pub(super) place: LanePosition,
    pub(super) expire_at_ms: Option<u64>,
    pub(super) error: String,
}

/// Filter failures since the last warning.
#[derive(Default)]
struct Failures {
    count: u64,
    warned_at: Option<Instant>,
}

impl Filtering {
    pub(super) fn of(info: &SubscriptionInfo, map: &ClusterMap, partition: Partition, metrics: Arc<Metrics>) -> Self {
        let mut filtering = Self {
            subscription: info.name.to_string(),
            partition,
            metrics,
            selector: None,
            counters: None,
            failures: Failures::default(),
            read: FilteredRead::default(),
            is_costly: false,
        };
        filtering.follow(info, map);
        filtering
    }

    /// The name of the subscription.
    pub(super) fn subscription(&self) -> &str {
        &self.subscription
    }

    /// Recompiles the filter, and returns whether it has changed. The new filter applies to messages read from now on.
    pub(super) fn follow(&mut self, info: &SubscriptionInfo, map: &ClusterMap) -> bool {
        if self.selector.as_ref().is_some_and(|selector| selector.is_current(info, map)) {
            return false;
        }
        self.is_costly = false;
        self.counters = (!info.filter.is_empty()).then(|| self.metrics.filtered(&self.subscription));
        self.selector = match Selector::of(info, map) {
            Ok(selector) => Some(Arc::new(selector)),
            Err(problem) => {
                let subscription = &self.subscription;
                let partition = self.partition.label();
                error!(subscription, partition, %problem, "delivering nothing new: the filter can't be read");
                None
            }
        };
        true
    }

    /// Whether the filter compiled. If not, nothing may be read, because skipped messages are settled permanently.
    pub(super) fn is_usable(&self) -> bool {
        self.selector.is_some()
    }

    /// Whether the subscription has no filter. It then passes only redriven copies, which are in no priority lane.
    pub(super) fn wants_all(&self) -> bool {
        self.selector.as_ref().is_some_and(|selector| selector.filter().is_none())
    }

    /// The filter for the scanner; `None` if there is no usable filter, or it has been costly.
    pub(super) fn cheap(&self) -> Option<CheapFilter> {
        let (selector, counters) = self.selector.as_ref().zip(self.counters.as_ref())?;
        (!self.is_costly).then(|| CheapFilter { selector: Arc::clone(selector), skipped: counters.skipped.clone() })
    }

    /// The most messages to filter before the actor handles other work.
    pub(super) fn at_a_time(&self) -> usize {
        match self.selector.as_ref().and_then(|selector| selector.filter()) {
            None => usize::MAX,
            // Parsing the data takes at least ten times as long as comparing an attribute.
            Some(filter) if filter.reads_json() => DISPATCH_FILTERED / 10,
            Some(_) => DISPATCH_FILTERED,
        }
    }

    /// Starts a read. At most `dead_letter_capacity` messages for which the filter fails become dead letters in it.
    /// With `None`, the first such message blocks.
    pub(super) fn begin_read(&mut self, dead_letter_capacity: Option<usize>, time_of_day_ms: u64) {
        self.read = FilteredRead { dead_letter_capacity, time_of_day_ms, ..FilteredRead::default() };
    }

    pub(super) fn end_read(&mut self) -> FilteredRead {
        std::mem::take(&mut self.read)
    }

    /// Whether the subscription gets this message of the current read.
    pub(super) async fn wants(&mut self, place: LanePosition, record: &Record) -> bool {
        let Some(selector) = &self.selector else { return false };
        if self.read.stopped_at.is_some() {
            return false;
        }

        let (verdict, cost) = selector.verdict_with_cost(&self.partition, place.offset, record).await;
        self.is_costly |= cost >= COSTLY;
        let expire_at_ms = Some(record.options.expire_at_ms).filter(|at_ms| *at_ms > 0);
        match verdict {
            Verdict::Take => return true,
            // The dispatcher settles such a message as expired, without delivering it.
            Verdict::Failed(_) if expire_at_ms.is_some_and(|at_ms| at_ms <= self.read.time_of_day_ms) => return true,
            Verdict::Failed(failure) => self.failed(place, expire_at_ms, &failure),
            Verdict::Pass => {
                if let Some(counters) = &self.counters {
                    counters.skipped.inc();
                }
                self.read.excluded.push((place, Exclusion::Filtered));
            }
        }
        false
    }

    /// Makes a dead letter of a message, or ends the read before it.
    fn failed(&mut self, place: LanePosition, expire_at_ms: Option<u64>, failure: &FilterFailure) {
        let error = limited_error(format!("filter: {failure}"));
        match &mut self.read.dead_letter_capacity {
            Some(0) => {
                self.read.stopped_at = Some(place);
                return;
            }
            Some(capacity) => {
                *capacity -= 1;
                self.read.excluded.push((place, Exclusion::DeadLetter(error)));
            }
            None => {
                self.read.stopped_at = Some(place);
                self.read.blocking = Some(Blocking { place, expire_at_ms, error });
            }
        }
        self.count_failure(place.offset, failure);
    }

    fn count_failure(&mut self, offset: Offset, failure: &FilterFailure) {
        if let Some(counters) = &self.counters {
            counters.failed.inc();
        }
        self.failures.count += 1;
        if self.failures.warned_at.is_some_and(|at| at.elapsed() < FILTER_LOG_PAUSE) {
            return;
        }
        let subscription = &self.subscription;
        let partition = self.partition.label();
        let count = self.failures.count;
        let failure = failure.without_data();
        warn!(subscription, partition, %offset, failure, count, "the filter fails for messages");
        self.failures = Failures { count: 0, warned_at: Some(Instant::now()) };
    }

    /// Removes the metrics of the deleted subscription.
    pub(super) fn deleted(&self) {
        self.metrics.forget_subscription(&self.subscription);
    }
}
