//! [`Prefetched`]: tracks which deliveries of a stream the application has taken from its client's prefetch buffer, and
//! which it has settled.

use std::collections::{BTreeMap, VecDeque};

use quorate_broker::ApiError;
use quorate_broker::limits::TRACKED_DELIVERIES_MAX;
use quorate_model::{AckId, PartitionId, Reason};
use rustc_hash::FxHashSet;

/// The deliveries of one stream that the client may still hold. An ack may arrive before the client reports that the
/// application has taken that delivery, so taking and settling are tracked separately.
#[derive(Default)]
pub(super) struct Prefetched {
    /// The deliveries that the client hasn't yet reported as taken by the application, in the order of the stream.
    untaken: VecDeque<AckId>,
    /// Number of deliveries that the application has taken.
    taken: u64,
    /// Deliveries, taken or not, that were neither acked nor nacked on this stream.
    unsettled: FxHashSet<Lease>,
}

/// Identifies a delivery within a subscription: partition, leader term and lease number.
type Lease = (PartitionId, u64, u64);

fn lease(delivery: &AckId) -> Lease {
    (delivery.partition, delivery.term, delivery.lease.0)
}

impl Prefetched {
    /// Records that a delivery is sent.
    pub(super) fn add(&mut self, delivery: AckId) {
        self.untaken.push_back(delivery);
        self.unsettled.insert(lease(&delivery));
    }

    /// Fails once the client has left too many deliveries unreported or unsettled: they would be tracked until the
    /// stream ends.
    pub(super) fn check_size(&self) -> Result<(), ApiError> {
        let (count, problem) = if self.untaken.len() > TRACKED_DELIVERIES_MAX {
            (self.untaken.len(), "reported in `credit.taken`")
        } else if self.unsettled.len() > TRACKED_DELIVERIES_MAX {
            (self.unsettled.len(), "acked or nacked on this stream")
        } else {
            return Ok(());
        };
        let message = format!(
            "{count} deliveries weren't {problem}; the limit with `open.has_store` is {TRACKED_DELIVERIES_MAX}. Open a new stream"
        );
        let error = ApiError::new(Reason::Overloaded, message);
        Err(error.with("limit_name", &"deliveries of a stream").with("limit", &TRACKED_DELIVERIES_MAX))
    }

    /// Records that the application has taken `total` deliveries since the stream began. Of the deliveries that are
    /// newly taken, returns the last one of each partition.
    pub(super) fn take(&mut self, total: u64) -> Result<Vec<AckId>, ApiError> {
        let more = total.checked_sub(self.taken).and_then(|more| usize::try_from(more).ok());
        let Some(more) = more.filter(|more| *more <= self.untaken.len()) else {
            let expected = format!("{} to {}", self.taken, self.taken + self.untaken.len() as u64);
            return Err(ApiError::invalid(Reason::InvalidArgument, "credit.taken", &total, &expected));
        };
        self.taken = total;
        let mut last = BTreeMap::new();
        for delivery in self.untaken.drain(..more) {
            last.insert(delivery.partition, delivery);
        }
        Ok(last.into_values().collect())
    }

    /// The bytes of memory that the two collections have allocated.
    pub(super) fn bytes(&self) -> usize {
        self.untaken.capacity() * size_of::<AckId>() + self.unsettled.capacity() * size_of::<Lease>()
    }

    pub(super) fn settle(&mut self, delivery: &AckId) {
        self.unsettled.remove(&lease(delivery));
    }

    /// Whether the `following` ids after `first` are all unsettled deliveries of this stream. A range that is too long
    /// would otherwise acknowledge the messages of another subscriber.
    pub(super) fn has_following(&self, first: AckId, following: u32) -> bool {
        let own = first.range(following).skip(1).take_while(|id| self.unsettled.contains(&lease(id)));
        own.count() == following as usize
    }

    /// The first prefetched delivery, which an idle application may have taken just before it died without reporting
    /// it. `None` if there is none, or if the application was still busy with a taken delivery that it hadn't settled.
    pub(super) fn possibly_taken(&self) -> Option<AckId> {
        self.waiting().next().filter(|_| self.waiting().count() == self.unsettled.len())
    }

    /// The deliveries that are neither taken nor settled, in the order of the stream.
    pub(super) fn waiting(&self) -> impl Iterator<Item = AckId> {
        self.untaken.iter().copied().filter(|id| self.unsettled.contains(&lease(id)))
    }
}

#[cfg(test)]
mod tests {
    use quorate_model::partition::subscription::Position;
    use quorate_model::partition::subscription::deliver::LeaseId;
    use quorate_model::{Offset, SubscriptionId, TopicId};

    use super::*;

    fn id(number: u64) -> AckId {
        let partition = PartitionId::new(TopicId::new(1), 0);
        let subscription = SubscriptionId::new(1);
        let lease = LeaseId(number);
        let position = Position::at(Offset::new(number));
        AckId { partition, subscription, generation: 1, term: 1, lease, position }
    }

    fn with_three() -> Prefetched {
        let mut prefetched = Prefetched::default();
        (0..3).for_each(|number| prefetched.add(id(number)));
        prefetched
    }

    #[test]
    fn an_ack_of_a_delivery_still_tracked_as_prefetched_leaks_no_state() {
        let mut prefetched = with_three();
        prefetched.settle(&id(0));
        assert_eq!(prefetched.possibly_taken(), Some(id(1)));
        assert_eq!(prefetched.take(1).ok(), Some(vec![id(0)]));
        assert_eq!((prefetched.possibly_taken(), prefetched.unsettled.len()), (Some(id(1)), 2));
    }

    #[test]
    fn a_delivery_counts_towards_the_tracking_limit_until_it_is_consumed_and_settled() {
        for (takes, settles, problem) in [(false, true, "credit.taken"), (true, false, "acked or nacked")] {
            let mut prefetched = Prefetched::default();
            let limit = TRACKED_DELIVERIES_MAX as u64;
            (0..limit).for_each(|number| prefetched.add(id(number)));
            assert!(prefetched.check_size().is_ok(), "at the limit");
            prefetched.add(id(limit));
            if takes {
                assert!(prefetched.take(1).is_ok());
            }
            if settles {
                prefetched.settle(&id(0));
            }
            assert!(prefetched.check_size().is_err_and(|error| error.message().contains(problem)), "{problem}");
            assert!(prefetched.take(1).is_ok());
            prefetched.settle(&id(0));
            assert!(prefetched.check_size().is_ok());
        }
    }

    #[test]
    fn a_prefetched_delivery_is_not_counted_as_an_attempt_while_earlier_ones_are_unsettled() {
        let mut prefetched = with_three();
        assert_eq!(prefetched.take(2).ok(), Some(vec![id(1)]));
        prefetched.settle(&id(1));
        assert_eq!(prefetched.possibly_taken(), None);
        prefetched.settle(&id(0));
        assert_eq!(prefetched.possibly_taken(), Some(id(2)));
    }
}
