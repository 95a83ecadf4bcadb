//! [`Standing`]: the replicated state from which a holder's backlog follows.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use quorate_model::partition::subscription::{Lane, LanePosition, Settled, Snapshot, SubscriptionState};
use quorate_model::partition::{OffsetFilter, OffsetSet};
use quorate_model::{Offset, PartitionMachine};

static NOTHING_SETTLED: Settled = Settled::EMPTY;

/// A holder's position and the extent of its partition, copied at one moment.
#[derive(Default)]
pub(super) struct Standing {
    /// The offsets that the holder can owe: from its start or the log's, to the stable offset.
    pub(super) log: Range<Offset>,
    /// The end of the log, with the records of open transactions.
    pub(super) next_offset: Offset,
    pub(super) settled: BTreeMap<Lane, Settled>,
    pub(super) skipped: Option<Arc<OffsetFilter>>,
    /// The messages that have had an attempt or a redrive. They are delivered whatever the filter says.
    pub(super) retries: OffsetSet,
    pub(super) unsent_letters: OffsetSet,
    /// The lanes that have messages in `log`.
    pub(super) lanes: BTreeMap<Lane, LaneExtent>,
    /// Delayed messages that are due at this time or before may be delivered.
    pub(super) released_ms: u64,
    /// Whether a mirror or a restore writes the log.
    pub(super) is_copy: bool,
}

/// Where the messages of a lane lie.
#[derive(Clone, Copy)]
pub(super) struct LaneExtent {
    /// The offset after the lane's last message.
    pub(super) end: Offset,
    /// No message from the holder's start on has an earlier position.
    pub(super) first: LanePosition,
    /// The messages before this position have offsets that the holder has settled in [`Lane::LOG`].
    pub(super) first_unread: LanePosition,
    /// No later message will have an earlier position.
    pub(super) next: LanePosition,
}

impl Standing {
    pub(super) fn of_subscription(machine: &PartitionMachine, state: &SubscriptionState) -> Self {
        let single = |offset: Offset| offset..offset.next();
        Self {
            skipped: state.skipped().cloned(),
            retries: state.retries().keys().map(|position| single(position.offset())).collect(),
            unsent_letters: state.outbox().letters().map(|(_, letter)| single(letter.offset)).collect(),
            ..Self::new(machine, state.start(), state.lanes().clone())
        }
    }

    pub(super) fn of_snapshot(machine: &PartitionMachine, snapshot: &Snapshot) -> Self {
        Self { skipped: snapshot.skipped().cloned(), ..Self::new(machine, snapshot.start(), snapshot.lanes().clone()) }
    }

    fn new(machine: &PartitionMachine, start: Offset, settled: BTreeMap<Lane, Settled>) -> Self {
        let mut standing = Self {
            log: start.max(machine.first_offset())..machine.stable_offset(),
            next_offset: machine.next_offset(),
            settled,
            released_ms: machine.lanes().released_ms(),
            is_copy: machine.is_importing(),
            ..Self::default()
        };

        let unread = standing.first_unread();
        let segments = &machine.retained().log_segments;
        for (&lane, &end) in machine.lanes().end_offsets().iter().filter(|(_, end)| **end > standing.log.start) {
            // A delayed message is due after the last release before its append. In a copy, that is its source's.
            let first_from = |offset: Offset, released_ms: u64| match (lane.delayed, standing.is_copy) {
                (false, _) => LanePosition::at(offset),
                (true, false) => LanePosition { due_ms: released_ms, offset: Offset::ZERO },
                (true, true) => LanePosition::FIRST,
            };
            let first = first_from(standing.log.start, segments.released_before(standing.log.start));
            let first_unread =
                if unread < end { first_from(unread, segments.released_before(unread)) } else { LanePosition::LAST };
            let next = first_from(standing.next_offset, standing.released_ms);
            standing.lanes.insert(lane, LaneExtent { end, first, first_unread, next });
        }
        standing
    }

    pub(super) fn settled_in(&self, lane: Lane) -> &Settled {
        self.settled.get(&lane).unwrap_or(&NOTHING_SETTLED)
    }

    /// The first offset that is unsettled in [`Lane::LOG`].
    pub(super) fn first_unread(&self) -> Offset {
        self.settled_in(Lane::LOG).first_unsettled(LanePosition::at(self.log.start)).offset
    }

    /// Whether a seek, a redrive or an import has made a message unsettled that was settled `earlier`.
    pub(super) fn reopens(&self, earlier: &Self) -> bool {
        let is_reopened = |(lane, settled): (&Lane, &Settled)| {
            settled.intervals().any(|places| self.settled_in(*lane).first_unsettled(places.start) < places.end)
        };
        self.log.start < earlier.log.start || earlier.settled.iter().any(is_reopened)
    }
}
