//! The share sessions of this node. Each has the partitions that one member of a share group fetches here, and the
//! records that it holds.
//!
//! Kafka's clients acknowledge offsets, so a session maps those to ack ids. The subscriptions' dispatchers own the
//! deliveries, with their attempts and deadlines. A session also remembers enough to send a record that has few
//! attempts left *alone*, without any other record.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_model::{AckId, Offset, PartitionId, Reason};
use tokio::time::Instant;

use crate::platform::error::ApiError;
use crate::platform::limits::{SHARE_SESSION_PARTITIONS_MAX, SHARE_SESSIONS_MAX};
use crate::routing::caller_limits::{CallerLimit, Claim};
use crate::routing::read_budget::Reads;
use crate::routing::retained::Retained;

/// The memory of a session apart from its key, of each of its partitions, and of each held record.
const SESSION_BYTES: usize = 2_048;
const PARTITION_BYTES: usize = 32;
const HELD_BYTES: usize = 2 * size_of::<((PartitionId, Offset), HeldRecord)>();

/// The number of held records for which a session always has memory reserved, so that its member still gets records
/// while the node has no memory left.
const HELD_RESERVED: usize = 16;

/// For how long a record with few attempts left is kept apart from a member's other records. For this time after such a
/// record was sent, the member gets no other record. For this time after any record was sent, the member gets no record
/// with few attempts left. Both waits end when the earlier record is acknowledged.
///
/// A record that is held for longer counts as a long job, which must not stop a member that works on several records at
/// once.
const ISOLATION_TIME: Duration = Duration::from_secs(5);

/// Identifies a session. The key includes the caller, so that no caller can reach another caller's sessions.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SessionKey {
    pub(crate) caller: String,
    pub(crate) group: String,
    pub(crate) member: String,
}

/// All sessions of the node.
#[derive(Default)]
pub(crate) struct ShareSessions(Mutex<BTreeMap<Arc<SessionKey>, Arc<ShareSession>>>);

/// The session of one member.
pub(crate) struct ShareSession {
    pub(crate) key: Arc<SessionKey>,
    pub(crate) state: Mutex<SessionState>,
    _slot: Claim,
}

/// A record that was sent, and is neither acknowledged nor past its ack deadline.
#[derive(Clone, Copy)]
pub(crate) struct HeldRecord {
    pub(crate) ack_id: AckId,
    /// The record's ack deadline.
    pub(crate) until: Instant,
    /// When the record was sent. A renewal doesn't change this time.
    pub(crate) sent: Instant,
    /// Whether the member should hold nothing else, because the record has few attempts left.
    pub(crate) is_alone: bool,
}

/// The mutable state of a share session, including its partitions and its records in flight.
pub(crate) struct SessionState {
    /// The number of times that the session was opened. When a connection closes, it ends the session only if it has
    /// opened the session last.
    pub(crate) openings: u64,
    pub(crate) is_closed: bool,
    /// The epoch of the next request.
    pub(crate) epoch: i32,
    /// Whether the member has acknowledged a record in this session.
    pub(crate) has_acknowledged: bool,
    /// Whether the last fetch has found a record with so few attempts left that it must be sent without other records.
    /// The next fetch then takes only one record.
    pub(crate) expects_alone: bool,
    partitions: BTreeSet<PartitionId>,
    held: BTreeMap<(PartitionId, Offset), HeldRecord>,
    /// No held record expires before this time.
    first_expiry: Option<Instant>,
    /// The last record that was sent alone.
    alone: Option<(PartitionId, Offset)>,
    key_bytes: usize,
    memory: Retained,
}

impl ShareSessions {
    pub(crate) fn get(&self, key: &SessionKey) -> Option<Arc<ShareSession>> {
        self.0.lock().get(key).cloned()
    }

    /// Opens a session, and returns it with the number of this opening. A session with the same key starts over
    /// without partitions, and keeps the records that its member holds.
    pub(crate) fn open(
        &self,
        key: SessionKey,
        reads: &Reads,
        caller_limit: &CallerLimit,
    ) -> Result<(Arc<ShareSession>, u64), ApiError> {
        let mut all = self.0.lock();
        let session = match all.get(&key) {
            Some(session) => Arc::clone(session),
            None => Arc::new(ShareSession::new(key, SHARE_SESSIONS_MAX - all.len(), reads, caller_limit)?),
        };
        all.insert(Arc::clone(&session.key), Arc::clone(&session));
        let mut state = session.state.lock();
        state.partitions.clear();
        state.epoch = 1;
        state.openings += 1;
        Ok((Arc::clone(&session), state.openings))
    }

    /// Ends a session unless it was opened again, and returns the records that it held.
    pub(crate) fn close(&self, session: &ShareSession, opening: u64) -> Vec<AckId> {
        let mut all = self.0.lock();
        let mut state = session.state.lock();
        if state.is_closed || state.openings != opening {
            return Vec::new();
        }
        all.remove(&session.key);
        state.is_closed = true;
        state.partitions.clear();
        std::mem::take(&mut state.held).into_values().map(|held| held.ack_id).collect()
    }
}

impl ShareSession {
    /// `free` is the number of sessions that the node may still have.
    fn new(key: SessionKey, free: usize, reads: &Reads, caller_limit: &CallerLimit) -> Result<Self, ApiError> {
        if free == 0 {
            let text = format!("this node has {SHARE_SESSIONS_MAX} share sessions, which is its limit");
            return Err(ApiError::new(Reason::Overloaded, text).with("limit", &SHARE_SESSIONS_MAX));
        }
        let slot = caller_limit.claim_slot("the share sessions of a node", SHARE_SESSIONS_MAX, free)?;
        let mut state = SessionState {
            openings: 0,
            is_closed: false,
            epoch: 0,
            has_acknowledged: false,
            expects_alone: false,
            partitions: BTreeSet::new(),
            held: BTreeMap::new(),
            first_expiry: None,
            alone: None,
            key_bytes: key.caller.len() + key.group.len() + key.member.len(),
            memory: Retained::new(reads, caller_limit),
        };
        state.reserve(0, 0)?;
        Ok(Self { key: Arc::new(key), state: Mutex::new(state), _slot: slot })
    }
}

impl SessionState {
    pub(crate) fn partitions(&self) -> &BTreeSet<PartitionId> {
        &self.partitions
    }

    /// Adds partitions to the session, and then removes the partitions in `forgotten`. The held records of a removed
    /// partition can still be acknowledged.
    pub(crate) fn change_partitions(
        &mut self,
        added: &[PartitionId],
        forgotten: &[PartitionId],
    ) -> Result<(), ApiError> {
        let new: BTreeSet<_> = added.iter().filter(|partition| !self.partitions.contains(partition)).collect();
        let count = self.partitions.len() + new.len();
        if count > SHARE_SESSION_PARTITIONS_MAX {
            let expected = format!("at most {SHARE_SESSION_PARTITIONS_MAX}");
            return Err(ApiError::invalid(Reason::InvalidArgument, "partitions of the session", &count, &expected));
        }
        self.reserve(new.len(), 0)?;
        self.partitions.extend(new);
        self.partitions.retain({
            let forgotten: BTreeSet<_> = forgotten.iter().collect();
            move |partition| !forgotten.contains(partition)
        });
        Ok(())
    }

    /// Reserves the memory for up to `wanted` more records, and returns for how many.
    pub(crate) fn reserve_records(&mut self, wanted: usize) -> usize {
        match self.reserve(0, wanted) {
            Ok(()) => wanted,
            Err(_) => HELD_RESERVED.saturating_sub(self.held.len()).min(wanted),
        }
    }

    /// Releases the memory that no partition or held record needs.
    pub(crate) fn release_memory(&mut self) {
        // This call needs more memory only after concurrent fetches of one session. A refusal is ignored, because their
        // records must be tracked anyway.
        let _ = self.reserve(0, 0);
    }

    fn reserve(&mut self, more_partitions: usize, more_records: usize) -> Result<(), ApiError> {
        let partitions = PARTITION_BYTES * (self.partitions.len() + more_partitions);
        let records = HELD_BYTES * (self.held.len() + more_records).max(HELD_RESERVED);
        self.memory.resize(SESSION_BYTES + self.key_bytes + partitions + records)
    }

    /// Records a delivery, or a new deadline for it.
    pub(crate) fn hold(&mut self, held: HeldRecord) {
        self.first_expiry = Some(self.first_expiry.map_or(held.until, |first| first.min(held.until)));
        let place = (held.ack_id.partition, held.ack_id.position.offset());
        let is_renewal = self.held.insert(place, held).is_some_and(|earlier| earlier.ack_id == held.ack_id);
        self.alone = (held.is_alone && !is_renewal).then_some(place).or(self.alone);
    }

    /// The held records among these offsets.
    pub(crate) fn held(
        &self,
        partition: PartitionId,
        offsets: &RangeInclusive<Offset>,
    ) -> impl Iterator<Item = HeldRecord> {
        self.held.range((partition, *offsets.start())..=(partition, *offsets.end())).map(|(_, held)| *held)
    }

    /// Forgets a held record.
    pub(crate) fn remove(&mut self, ack_id: &AckId) {
        self.held.remove(&(ack_id.partition, ack_id.position.offset()));
    }

    /// Forgets the records whose ack deadline has passed. Their dispatchers deliver them again.
    pub(crate) fn expire(&mut self, now: Instant) {
        if self.first_expiry.is_some_and(|first| first <= now) {
            self.held.retain(|_, held| held.until > now);
            self.first_expiry = self.held.values().map(|held| held.until).min();
        }
    }

    /// Whether the member holds a record that isn't past its ack deadline.
    pub(crate) fn holds_any(&mut self) -> bool {
        self.expire(Instant::now());
        !self.held.is_empty()
    }

    /// The time since the newest held record was sent; `None` if the member holds no record.
    pub(crate) fn newest_held_for(&self) -> Option<Duration> {
        self.held.values().map(|held| held.sent).max().map(|sent| sent.elapsed())
    }

    /// Whether the member holds a record that it has just received.
    pub(crate) fn holds_recent(&self) -> bool {
        let now = Instant::now();
        self.held.values().any(|held| now < held.sent + ISOLATION_TIME)
    }

    /// Whether the member holds a record that it has just received alone.
    pub(crate) fn holds_recent_alone(&self) -> bool {
        let alone = self.alone.and_then(|place| self.held.get(&place));
        alone.is_some_and(|held| held.sent.elapsed() < ISOLATION_TIME)
    }
}
