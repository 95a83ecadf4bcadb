//! Ack ids. They are opaque to subscribers, and let the broker identify a delivery, even after a leader change. A
//! stream may send a *range* of deliveries with only the first id, and the SDK derives the others. So nodes must keep
//! this format on streams that use ranges.

use std::fmt;

use crate::ids::{Offset, PartitionId, SubscriptionId, TopicId};
use crate::opaque::{self, OpaqueIdError};
use crate::position::{Lane, LanePosition, Position};

const WHAT: &str = "ack_id";

/// Identifies a delivery. Unique within the leader's term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub u64);

/// One delivery of one message to one subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct AckId {
    /// The message's partition.
    pub partition: PartitionId,
    /// The subscription.
    pub subscription: SubscriptionId,
    /// The subscription's generation at the time of delivery.
    pub generation: u32,
    /// Raft term of the leader that delivered the message.
    pub term: u64,
    /// Identifies the delivery within that term.
    pub lease: LeaseId,
    /// The message's position.
    pub position: Position,
}

impl AckId {
    /// Parses an id. Accepts only the canonical form that `Display` writes.
    pub fn parse(text: &str) -> Result<AckId, OpaqueIdError> {
        let [topic, partition, subscription, generation, term, lease, lane, due_ms, offset] =
            opaque::parse(WHAT, text)?;
        let malformed = |_| OpaqueIdError::malformed(WHAT);
        let lane = u8::try_from(lane).ok().and_then(Lane::from_byte).ok_or_else(|| OpaqueIdError::malformed(WHAT))?;
        Ok(AckId {
            partition: PartitionId::new(TopicId::new(topic), u32::try_from(partition).map_err(malformed)?),
            subscription: SubscriptionId::new(subscription),
            generation: u32::try_from(generation).map_err(malformed)?,
            term,
            lease: LeaseId(lease),
            position: Position { lane, place: LanePosition { due_ms, offset: Offset::new(offset) } },
        })
    }

    /// The id that follows in a range of deliveries: the next lease, for the next offset. `None` if either would
    /// overflow.
    #[inline]
    pub fn next_in_range(&self) -> Option<AckId> {
        let mut next = *self;
        next.lease = LeaseId(self.lease.0.checked_add(1)?);
        next.position.place.offset = Offset::new(self.position.place.offset.get().checked_add(1)?);
        Some(next)
    }

    /// Whether `next` follows this id in a range of deliveries.
    #[inline]
    pub fn is_followed_by(&self, next: &AckId) -> bool {
        self.next_in_range().as_ref() == Some(next)
    }

    /// This id, followed by the next `following` ids of its range. Ends early where a number would overflow.
    pub fn range(self, following: u32) -> impl Iterator<Item = AckId> {
        std::iter::successors(Some(self), AckId::next_in_range).take((following as usize).saturating_add(1))
    }
}

impl fmt::Display for AckId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Position { lane, place } = self.position;
        opaque::format(
            f,
            [
                self.partition.topic.get(),
                self.partition.index.into(),
                self.subscription.get(),
                self.generation.into(),
                self.term,
                self.lease.0,
                u64::from(lane.to_byte()),
                place.due_ms,
                place.offset.get(),
            ],
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::PRIORITY_MAX;
    use proptest::prelude::{any, prop_assert_eq, proptest};

    proptest! {
        #[test]
        fn an_id_round_trips_through_text(
            (topic, index, subscription) in any::<(u64, u32, u64)>(),
            (generation, term, lease) in any::<(u32, u64, u64)>(),
            (priority, delayed, due_ms, offset) in (0..=PRIORITY_MAX, any::<bool>(), any::<u64>(), any::<u64>()),
        ) {
            let id = AckId {
                partition: PartitionId::new(TopicId::new(topic), index),
                subscription: SubscriptionId::new(subscription),
                generation,
                term,
                lease: LeaseId(lease),
                position: Position {
                    lane: Lane { priority, delayed },
                    place: LanePosition { due_ms, offset: Offset::new(offset) },
                },
            };
            prop_assert_eq!(AckId::parse(&id.to_string()), Ok(id));
        }
    }

    #[test]
    fn a_message_id_does_not_parse_as_an_ack_id() {
        let text = crate::MessageId::new(PartitionId::new(TopicId::new(1), 0), Offset::new(7)).to_string();
        assert_eq!(AckId::parse(&text), Err(OpaqueIdError::Malformed { what: "ack_id" }));
    }
}
