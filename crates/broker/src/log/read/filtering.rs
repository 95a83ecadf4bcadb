//! Evaluates a filter on stored records, without delaying the other tasks of the thread.

use quorate_filter::{Filter, FilterFailure, Message};
use quorate_model::{Offset, Record};

use crate::platform::partition::Partition;
use crate::platform::yielding::pace;

/// Evaluations of a [`Filter`] that let other tasks run afterwards, according to their cost.
pub(crate) trait PacedFilter {
    /// Returns whether a record matches, and the cost of the evaluation.
    async fn evaluate_with_cost(
        &self,
        partition: &Partition,
        offset: Offset,
        record: &Record,
    ) -> (Result<bool, FilterFailure>, usize);

    /// Whether a record matches. The caller decides what becomes of a record for which the evaluation fails.
    async fn evaluate(&self, partition: &Partition, offset: Offset, record: &Record) -> Result<bool, FilterFailure> {
        self.evaluate_with_cost(partition, offset, record).await.0
    }

    /// Whether a record matches. A failed evaluation counts as no match.
    async fn finds(&self, partition: &Partition, offset: Offset, record: &Record) -> bool {
        self.evaluate(partition, offset, record).await.unwrap_or_default()
    }
}

impl PacedFilter for Filter {
    async fn evaluate_with_cost(
        &self,
        partition: &Partition,
        offset: Offset,
        record: &Record,
    ) -> (Result<bool, FilterFailure>, usize) {
        let (result, cost) = {
            let message = Message::new(partition.topic.as_str(), partition.id, offset, record);
            (self.matches(&message), message.cost())
        };
        pace(cost).await;
        (result, cost)
    }
}
