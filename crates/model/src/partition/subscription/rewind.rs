//! Rewinds: seeks that deliver newer messages again, and skip no older message that the subscription owes.
//!
//! The settled intervals of a delayed lane are ordered by due time, so the state machine can't split them at an offset.
//! The leader therefore lists the older messages that are owed, and the subscription skips all other older ones.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::SubscriptionState;
use crate::codec::{self, CodecError};
use crate::ids::{Offset, SubscriptionId};
use crate::limits::SETTLEMENT_BYTES_MAX;
use crate::partition::{OffsetFilter, OffsetSet, PartitionMachine};

/// The feature level from which on a [`Rewind`] may be proposed.
pub const REWIND_LEVEL: u32 = 7;

const OWED_VERSION: u8 = 1;

/// Seeks a subscription to `to`. Older messages that it owes stay unsettled, with their failed attempts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewind {
    /// The subscription.
    pub subscription: SubscriptionId,
    /// Request id, to deduplicate retries.
    pub request: u64,
    /// All records from here on are delivered.
    pub to: Offset,
    /// What the subscription owes before `to`.
    pub owed: OwedOffsets,
}

/// The messages that a subscription owed when its partition's leader looked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwedOffsets {
    /// The subscription's generation just before that.
    pub generation: u32,
    /// The messages.
    pub offsets: OffsetSet,
}

impl OwedOffsets {
    /// Encodes the offsets for another node.
    pub fn encode(&self) -> Bytes {
        codec::encode(OWED_VERSION, self)
    }

    /// Decodes the offsets from another node.
    pub fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        codec::decode("list of owed messages", OWED_VERSION, SETTLEMENT_BYTES_MAX, bytes)
    }
}

impl SubscriptionState {
    /// The filter that passes only the owed messages before `to`. It corrects the leader's list by what has happened
    /// since the leader made it.
    fn owed_filter(&self, owed: OwedOffsets, to: Offset) -> OffsetFilter {
        let older = self.start.min(to)..to;
        if owed.generation != self.generation {
            // Another seek may have reopened any older message, so only those are skipped that are skipped now.
            let mut skipped = self.skipped.as_deref().cloned().unwrap_or_default();
            skipped.range = skipped.range.start.min(to)..skipped.range.end.min(to);
            skipped.listed = skipped.listed.within(&skipped.range);
            return skipped;
        }

        let mut listed = owed.offsets;
        if let Some(outcomes) = &self.outcomes {
            listed -= &outcomes.dead;
            listed -= &outcomes.expired;
        }
        // A redriven message has a retry.
        self.retries.keys().for_each(|position| listed.insert(position.offset()));
        OffsetFilter { listed: listed.within(&older), range: older, skips_listed: false }
    }
}

impl PartitionMachine {
    /// Applies a rewind, unless it repeats the subscription's last seek. Returns the offset from which on all messages
    /// are delivered. If the partition has no room for another list of skipped messages, the settled ones after the
    /// first owed message are delivered again too.
    pub(in crate::partition) fn rewind(&mut self, rewind: Rewind) -> Offset {
        let Rewind { subscription, request, to, owed } = rewind;
        let first_offset = self.first_offset();
        let to = to.min(self.next_offset).max(first_offset);
        let state = self.subscriptions.states.entry(subscription).or_insert_with(|| SubscriptionState::new(to));
        if state.last_seek == Some(request) {
            return to;
        }

        let mut skipped = state.owed_filter(owed, to);
        let start = skipped.first_kept(state.start.min(to).max(first_offset));
        skipped.trim_to(start);
        let mut retries: BTreeMap<_, _> = std::mem::take(&mut state.retries);
        retries.retain(|position, _| (start..to).contains(&position.offset()));

        state.seek(request, start);
        state.retries = retries;
        self.subscriptions.seeks += 1;
        if !skipped.range.is_empty() {
            self.subscriptions.set_skipped_if_room(subscription, skipped);
        }
        self.reset_outcomes(subscription, false);
        to
    }
}
