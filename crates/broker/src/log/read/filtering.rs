//! Decides whether a subscription or a reader gets a stored record, without delaying the other tasks of the thread.

use quorate_filter::{Filter, FilterError, FilterFailure, Message};
use quorate_model::provenance::addressee;
use quorate_model::{ClusterMap, Offset, Reason, Record, SubscriptionInfo, SubscriptionName};

use crate::log::convert::message_id;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::platform::yielding::pace;

/// Whether a subscription or a reader gets a message.
#[derive(Debug)]
pub(crate) enum Verdict {
    Take,
    /// The filter is false, the message lacks a value that the filter reads, or it is addressed to somebody else.
    Pass,
    /// The filter can't decide. A subscription owes such a message, so it must never be skipped.
    Failed(FilterFailure),
}

/// Evaluations of a filter that let other tasks run afterwards, according to their cost.
pub(crate) trait PacedFilter {
    /// Returns the verdict and its cost, without letting other tasks run.
    fn decide(&self, partition: &Partition, offset: Offset, record: &Record) -> (Verdict, usize);

    async fn verdict_with_cost(&self, partition: &Partition, offset: Offset, record: &Record) -> (Verdict, usize) {
        let (verdict, cost) = self.decide(partition, offset, record);
        if cost > 0 {
            pace(cost).await;
        }
        (verdict, cost)
    }

    async fn verdict(&self, partition: &Partition, offset: Offset, record: &Record) -> Verdict {
        self.verdict_with_cost(partition, offset, record).await.0
    }
}

/// The filter of a request, such as a reader's. It ignores the address of a redriven copy.
impl PacedFilter for Filter {
    fn decide(&self, partition: &Partition, offset: Offset, record: &Record) -> (Verdict, usize) {
        evaluate(self, &Message::new(partition.topic.as_str(), partition.id, offset, record), Missing::Passes)
    }
}

/// Everything that decides which messages a subscription gets.
#[derive(Debug)]
pub(crate) struct Selector {
    subscription: SubscriptionName,
    filter: Option<Filter>,
    missing: Missing,
    is_route: bool,
}

/// What becomes of a message that lacks a value which the filter reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Missing {
    Passes,
    /// A route with a dead-letter policy makes a dead letter of it.
    Fails,
}

impl Selector {
    /// Fails if a node of another version accepted a filter that this one can't compile.
    pub(crate) fn of(info: &SubscriptionInfo, map: &ClusterMap) -> Result<Self, FilterError> {
        Ok(Self {
            subscription: info.name.clone(),
            filter: if info.filter.is_empty() { None } else { Some(Filter::compile(&info.filter)?) },
            missing: Missing::of(info, map),
            is_route: map.routes.contains_key(&info.id),
        })
    }

    /// Whether this selector still gives the subscription's verdicts.
    pub(crate) fn is_current(&self, info: &SubscriptionInfo, map: &ClusterMap) -> bool {
        self.filter.as_ref().map_or("", Filter::text) == info.filter && self.missing == Missing::of(info, map)
    }

    /// The subscription's filter. Without one, it passes only the copies that were redriven to other subscriptions.
    pub(crate) fn filter(&self) -> Option<&Filter> {
        self.filter.as_ref()
    }
}

impl PacedFilter for Selector {
    fn decide(&self, partition: &Partition, offset: Offset, record: &Record) -> (Verdict, usize) {
        let topic = partition.topic.as_str();
        match (addressee(record, topic), &self.filter) {
            (Some(name), _) if name != self.subscription.as_str() => (Verdict::Pass, 0),
            // As for a reopened original, only a route applies its filter to a redriven message.
            (Some(_), _) if !self.is_route => (Verdict::Take, 0),
            (_, None) => (Verdict::Take, 0),
            (_, Some(filter)) => evaluate(filter, &Message::new(topic, partition.id, offset, record), self.missing),
        }
    }
}

impl Missing {
    fn of(info: &SubscriptionInfo, map: &ClusterMap) -> Self {
        if makes_dead_letters(info, map) && map.routes.contains_key(&info.id) { Self::Fails } else { Self::Passes }
    }
}

impl Verdict {
    /// Whether the message is neither delivered nor owed.
    pub(crate) fn is_pass(&self) -> bool {
        matches!(self, Self::Pass)
    }

    /// Whether the subscription may have been given the message, now or after a redrive. A missing value counts as no
    /// match, because the route may have passed the message before it got its dead-letter policy.
    pub(crate) fn may_match(&self) -> bool {
        match self {
            Self::Take => true,
            Self::Pass => false,
            Self::Failed(failure) => !failure.is_missing_value(),
        }
    }

    /// Whether a reader gets the message. It gets an error if its filter fails.
    pub(crate) fn for_reader(self, partition: &Partition, offset: Offset) -> Result<bool, ApiError> {
        let Self::Failed(failure) = self else { return Ok(!self.is_pass()) };
        let id = message_id(partition.id, offset);
        let text = format!("the filter fails for message {id} ({}, offset {offset}): {failure}", partition.label());
        Err(ApiError::new(Reason::InvalidFilter, text).with("field", &"filter").with("message_id", &id))
    }
}

/// Whether a subscription has a dead-letter policy whose topic still exists.
pub(crate) fn makes_dead_letters(info: &SubscriptionInfo, map: &ClusterMap) -> bool {
    info.dead_letter.as_ref().is_some_and(|policy| !map.catalog.is_retired(policy.topic))
}

fn evaluate(filter: &Filter, message: &Message<'_>, missing: Missing) -> (Verdict, usize) {
    let verdict = match filter.matches(message) {
        Ok(true) => Verdict::Take,
        Ok(false) => Verdict::Pass,
        Err(failure) if failure.is_missing_value() && missing == Missing::Passes => Verdict::Pass,
        Err(failure) => Verdict::Failed(failure),
    };
    (verdict, message.cost())
}
