//! Applies a subscription's filter to the messages of one partition.

use std::sync::Arc;

use prometheus::IntCounter;
use quorate_filter::{Filter, FilterError, FilterFailure};
use quorate_model::partition::subscription::LanePosition;
use quorate_model::partition::subscription::deliver::Exclusion;
use quorate_model::{Offset, Record, SubscriptionInfo};
use tokio::time::Instant;
use tracing::{error, warn};

use crate::log::read::filtering::PacedFilter as _;
use crate::platform::limits::{DISPATCH_FILTERED, FILTER_LOG_PAUSE};
use crate::platform::metrics::{Filtered, Metrics};
use crate::platform::partition::Partition;
use crate::platform::yielding::COSTLY;

/// A subscription's compiled filter, with its failure counts.
pub(super) struct Filtering {
    subscription: String,
    partition: Partition,
    metrics: Arc<Metrics>,
    text: String,
    rule: Rule,
    failures: Failures,
    read: FilteredRead,
    /// Whether any evaluation of this filter has cost [`COSTLY`] or more.
    is_costly: bool,
}

/// A filter that has never been costly, so that the partition's scanner may evaluate it in one task with the filters of
/// many other subscriptions.
pub(super) struct CheapFilter {
    filter: Arc<Filter>,
    skipped: IntCounter,
}

impl CheapFilter {
    /// Whether the filter is false for a message. Returns false if the evaluation fails or is costly, so that the
    /// scanner wakes the subscription's actor, which evaluates the filter itself.
    pub(super) async fn rejects(&self, partition: &Partition, offset: Offset, record: &Record) -> bool {
        matches!(self.filter.evaluate_with_cost(partition, offset, record).await, (Ok(false), ..COSTLY))
    }

    pub(super) fn count_skipped(&self, messages: u64) {
        self.skipped.inc_by(messages);
    }
}

/// The results of the filter between [`Filtering::begin_read`] and [`Filtering::end_read`].
#[derive(Default)]
struct FilteredRead {
    excluded: Vec<(LanePosition, Exclusion)>,
    /// How many more messages for which the filter fails may become dead letters. With `None`, they are skipped
    /// instead.
    dead_letter_capacity: Option<usize>,
    /// The first failed message beyond that capacity. The read ends there, until dead letters are published.
    stopped_at: Option<LanePosition>,
}

enum Rule {
    /// There is no filter.
    All,
    Some(Arc<Filter>, Filtered),
    /// A node of another version accepted the filter, and this one can't compile it.
    Unknown,
}

/// Filter failures since the last warning.
#[derive(Default)]
struct Failures {
    count: u64,
    warned_at: Option<Instant>,
}

impl Filtering {
    pub(super) fn of(info: &SubscriptionInfo, partition: Partition, metrics: Arc<Metrics>) -> Self {
        let subscription = info.name.to_string();
        let text = String::new();
        let failures = Failures::default();
        let read = FilteredRead::default();
        let mut filtering =
            Self { subscription, partition, metrics, text, rule: Rule::All, failures, read, is_costly: false };
        filtering.follow(info);
        filtering
    }

    /// The name of the subscription.
    pub(super) fn subscription(&self) -> &str {
        &self.subscription
    }

    /// Recompiles the filter, and returns whether it has changed. The new filter applies to messages read from now on.
    pub(super) fn follow(&mut self, info: &SubscriptionInfo) -> bool {
        if info.filter == self.text {
            return false;
        }
        self.text.clone_from(&info.filter);
        self.is_costly = false;
        self.rule = match self.compile() {
            Ok(rule) => rule,
            Err(problem) => {
                let subscription = &self.subscription;
                let partition = self.partition.label();
                error!(subscription, partition, %problem, "delivering nothing new: the filter can't be read");
                Rule::Unknown
            }
        };
        true
    }

    fn compile(&self) -> Result<Rule, FilterError> {
        if self.text.is_empty() {
            return Ok(Rule::All);
        }
        Ok(Rule::Some(Arc::new(Filter::compile(&self.text)?), self.metrics.filtered(&self.subscription)))
    }

    /// Whether the filter compiled. If not, nothing may be read, because skipped messages are settled permanently.
    pub(super) fn is_usable(&self) -> bool {
        !matches!(self.rule, Rule::Unknown)
    }

    /// Whether the subscription has no filter.
    pub(super) fn wants_all(&self) -> bool {
        matches!(self.rule, Rule::All)
    }

    /// The filter for the scanner; `None` if there is no usable filter, or it has been costly.
    pub(super) fn cheap(&self) -> Option<CheapFilter> {
        let Rule::Some(filter, counters) = &self.rule else { return None };
        (!self.is_costly).then(|| CheapFilter { filter: Arc::clone(filter), skipped: counters.skipped.clone() })
    }

    /// The most messages to filter before the actor handles other work.
    pub(super) fn at_a_time(&self) -> usize {
        match &self.rule {
            Rule::All => usize::MAX,
            // Parsing the data takes at least ten times as long as comparing an attribute.
            Rule::Some(filter, _) if filter.reads_json() => DISPATCH_FILTERED / 10,
            Rule::Some(..) | Rule::Unknown => DISPATCH_FILTERED,
        }
    }

    /// Starts a read. At most `dead_letter_capacity` messages for which the filter fails become dead letters in it.
    /// With `None`, such messages are skipped instead.
    pub(super) fn begin_read(&mut self, dead_letter_capacity: Option<usize>) {
        self.read = FilteredRead { dead_letter_capacity, ..FilteredRead::default() };
    }

    /// Ends a read that reached `end`. Returns the position up to which the read counts, and the messages that the
    /// filter excluded. That position is before `end` if a failed message found no room for its dead letter.
    pub(super) fn end_read(&mut self, end: LanePosition) -> (LanePosition, Vec<(LanePosition, Exclusion)>) {
        let FilteredRead { excluded, stopped_at, .. } = std::mem::take(&mut self.read);
        (stopped_at.unwrap_or(end), excluded)
    }

    /// Whether the subscription gets this message of the current read.
    pub(super) async fn wants(&mut self, place: LanePosition, record: &Record) -> bool {
        let Rule::Some(filter, counters) = &self.rule else { return matches!(self.rule, Rule::All) };
        if self.read.stopped_at.is_some() {
            return false;
        }

        let (result, cost) = filter.evaluate_with_cost(&self.partition, place.offset, record).await;
        self.is_costly |= cost >= COSTLY;
        let exclusion = match result {
            Ok(true) => return true,
            Ok(false) => {
                counters.skipped.inc();
                Exclusion::Filtered
            }
            Err(_) if self.read.dead_letter_capacity == Some(0) => {
                self.read.stopped_at = Some(place);
                return false;
            }
            Err(failure) => {
                counters.failed.inc();
                self.failed(place.offset, &failure);
                let error = format!("filter: {failure}");
                match &mut self.read.dead_letter_capacity {
                    Some(capacity) => {
                        *capacity -= 1;
                        Exclusion::DeadLetter(error)
                    }
                    None => Exclusion::Failed(error),
                }
            }
        };

        self.read.excluded.push((place, exclusion));
        false
    }

    fn failed(&mut self, offset: Offset, failure: &FilterFailure) {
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
