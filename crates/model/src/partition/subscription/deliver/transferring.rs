//! Passes leases to the next leader's dispatcher when leadership is transferred (docs/design/delivery.md).
//!
//! A transferred lease keeps its id and belongs to no session, so only an ack, a nack or its deadline ends it. Its
//! message may lie beyond what the new dispatcher has read.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::leases::Lease;
use super::{Dispatcher, KeyHash, LeaseId, MessageMeta, Position, SessionId};
use crate::codec::{self, CodecError};
use crate::limits::SETTLEMENT_BYTES_MAX;

/// The version byte of encoded [`TransferredLeases`].
const VERSION: u8 = 1;

/// The session id that stands for no session in a transferred lease.
const NO_SESSION: SessionId = SessionId(u64::MAX);

/// The time that is added to each transferred lease, because its holder can't extend it while the Raft group has no
/// leader.
const GRACE_MS: u64 = 1_000;

/// The leases of one subscription in one partition, on their way to the next leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferredLeases {
    generation: u32,
    /// The lowest lease id that neither the sending dispatcher nor those that transferred leases to it have used.
    next_id: u64,
    leases: Vec<TransferredLease>,
}

/// One lease on its way to the next leader. The fields have the same meanings as in [`Lease`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct TransferredLease {
    id: u64,
    position: Position,
    attempt: u32,
    /// The time until the deadline, because the nodes' clocks may differ.
    remaining_ms: u64,
    first_delivered_ms: u64,
    delivered_ms: u64,
    age_ms: u64,
    is_ack_deferred: bool,
    is_untaken: bool,
    is_prefetched: bool,
    verdict: Option<bool>,
    bytes: u32,
    expires_ms: u64,
    key: Option<KeyHash>,
}

impl TransferredLeases {
    /// Encodes the leases for another node.
    pub fn encode(&self) -> Bytes {
        codec::encode(VERSION, self)
    }

    /// Decodes [`TransferredLeases::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode("transferred leases", VERSION, SETTLEMENT_BYTES_MAX, bytes)
    }

    /// The time until the last of the leases expires.
    pub fn longest_ms(&self) -> u64 {
        self.leases.iter().map(|lease| lease.remaining_ms).max().unwrap_or(0)
    }

    /// Shortens each lease by the time that has passed.
    #[must_use]
    pub fn after(mut self, elapsed_ms: u64) -> Self {
        self.leases.iter_mut().for_each(|lease| lease.remaining_ms = lease.remaining_ms.saturating_sub(elapsed_ms));
        self
    }

    /// Moves the delivery times to a clock that is `ahead_ms` ahead. The time that each lease has left stays the same.
    #[must_use]
    pub fn shifted(mut self, ahead_ms: i64) -> Self {
        for lease in &mut self.leases {
            lease.first_delivered_ms = lease.first_delivered_ms.saturating_add_signed(ahead_ms);
            lease.delivered_ms = lease.delivered_ms.saturating_add_signed(ahead_ms);
        }
        self
    }
}

impl Dispatcher {
    /// Makes a session's leases outlast a transfer of leadership. With `reports_taken`, its client reports which
    /// deliveries the application has taken, and the expiry of the others costs no attempt.
    pub fn keep_leases(&mut self, session: SessionId, reports_taken: bool) {
        self.sessions.keep_leases(session, reports_taken);
    }

    /// The leases for the next leader, if there are any. All settlements must be committed, and the dispatcher must
    /// not be used afterwards.
    pub fn transferred_leases(&self, now_ms: u64) -> Option<TransferredLeases> {
        let transferred = |(id, lease): (LeaseId, &Lease)| TransferredLease {
            id: id.0,
            position: lease.position,
            attempt: lease.attempt,
            remaining_ms: lease.deadline_ms.saturating_sub(now_ms).saturating_add(GRACE_MS),
            first_delivered_ms: lease.first_delivered_ms,
            delivered_ms: lease.delivered_ms,
            age_ms: lease.age_ms,
            is_ack_deferred: lease.is_ack_deferred,
            is_untaken: lease.is_untaken,
            is_prefetched: lease.is_prefetched || !self.sessions.has_begun(lease.session, id),
            verdict: lease.verdict,
            bytes: lease.meta.bytes,
            expires_ms: lease.meta.expires_ms,
            key: lease.key,
        };
        let leases = Vec::from_iter(self.leases.iter().filter(|(_, lease)| lease.is_kept).map(transferred));
        let generation = self.generation;
        let next_id = self.leases.next_id().0;
        (!leases.is_empty()).then_some(TransferredLeases { generation, next_id, leases })
    }

    /// Continues the previous leader's leases. Call it before anything is read or delivered.
    pub fn continue_leases(&mut self, transferred: TransferredLeases, now_ms: u64) {
        debug_assert!(self.leases.len() == 0 && self.read.is_empty(), "the dispatcher is new");
        if transferred.generation != self.generation {
            return;
        }

        self.first_own_lease = self.leases.next_id().max(LeaseId(transferred.next_id));
        self.leases.skip_to(self.first_own_lease);

        for lease in transferred.leases {
            let TransferredLease { position, key, .. } = lease;
            // A transaction may have settled the message after the previous dispatcher's end.
            if self.is_settled(position) {
                continue;
            }

            if let Some(retry) = self.retries.get(&position) {
                self.schedule.remove(&(retry.due_ms, position));
            }
            if let Some(key) = key.filter(|_| self.rules.ordered) {
                self.key_queues.mark_outstanding(key, position);
            }

            let continued = Lease {
                session: NO_SESSION,
                consumer: None,
                failed_at: None,
                position,
                attempt: lease.attempt,
                deadline_ms: now_ms.saturating_add(lease.remaining_ms),
                first_delivered_ms: lease.first_delivered_ms,
                delivered_ms: lease.delivered_ms.min(now_ms),
                age_ms: lease.age_ms,
                is_ack_deferred: lease.is_ack_deferred,
                is_untaken: lease.is_untaken,
                is_prefetched: lease.is_prefetched,
                is_kept: true,
                verdict: lease.verdict,
                meta: MessageMeta { bytes: lease.bytes, expires_ms: lease.expires_ms },
                key,
            };
            self.leases.insert_as(LeaseId(lease.id), continued);
        }
    }

    /// Whether a lease id of an earlier term may name a lease of this dispatcher.
    pub fn is_transferred(&self, lease: LeaseId) -> bool {
        lease < self.first_own_lease
    }

    /// Makes a message deliverable again after its lease has ended without a failed attempt. The message of a
    /// transferred lease may not be read yet. It then waits for that read, as it would after a failover, so that it
    /// can't overtake earlier messages of its key.
    pub(super) fn release(&mut self, position: Position, meta: MessageMeta, key: Option<KeyHash>) {
        let is_unread = position.place >= self.read_upto(position.lane);
        match (self.retries.get(&position).map(|retry| retry.due_ms), key) {
            (Some(due_ms), Some(_)) if is_unread => _ = self.schedule.insert((due_ms, position)),
            (retry, _) => {
                if let Some(key) = key {
                    self.key_queues.clear_outstanding(key, position);
                }
                match key {
                    _ if !is_unread || retry.is_some() => self.make_ready(position, meta, key),
                    Some(key) => self.release_key(key),
                    None => {}
                }
            }
        }
    }
}
