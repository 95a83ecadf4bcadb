//! The transactional ids of one coordinator, and their limits.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{EXPIRY_MS, PARTITION_BYTES, Phase, Refusal, TransactionalId};
use crate::ids::{Offset, PartitionId};
use crate::invariant::{Violation, require};
use crate::partition::kafka_transactions::{InTransaction, KafkaTransactions, Producer};

/// Maximum number of transactional ids of one coordinator, unless a command names another.
pub const IDS_MAX: usize = 10_000;
/// The size limit of all transactional ids together. It matters only with a raised limit on their number, because
/// [`IDS_MAX`] ids of the greatest length are smaller.
const IDS_BYTES_MAX: usize = 16 << 20;
/// Maximum number of partitions in all transactions of one coordinator.
pub const PARTITIONS_MAX: usize = 250_000;
/// At the limit, a new id replaces the one that has been idle longest, if that has been idle for at least this time.
pub const IDLE_EVICTION_MS: u64 = 3_600_000;

/// An upper estimate of an encoded [`TransactionalId`] without its partitions.
const STATE_BYTES: usize = 80;

/// The transactions that one partition of the groups topic coordinates or takes part in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionalIds {
    by_id: BTreeMap<String, TransactionalId>,
    /// The ids whose transaction is ending.
    ending: BTreeSet<String>,
    /// The serial number of the newest transaction.
    serial: u64,
    /// The total length of the ids in `by_id`.
    id_bytes: usize,
    /// The total number of partitions in the transactions of `by_id`.
    partitions: usize,
    /// Transactions of any coordinator that have pending offsets in this partition's groups.
    pub(super) with_offsets: KafkaTransactions,
}

impl TransactionalIds {
    /// The state of an id.
    pub fn get(&self, id: &str) -> Option<&TransactionalId> {
        self.by_id.get(id)
    }

    /// All ids, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &TransactionalId)> {
        self.by_id.iter().map(|(id, state)| (id.as_str(), state))
    }

    /// The ids whose transaction is decided, and hasn't reached all its partitions.
    pub fn ending(&self) -> impl Iterator<Item = (&str, &TransactionalId)> {
        self.ending.iter().filter_map(|id| Some((id.as_str(), self.by_id.get(id)?)))
    }

    /// The transactions that have pending offsets in this partition's groups.
    pub fn with_offsets(&self) -> &KafkaTransactions {
        &self.with_offsets
    }

    /// The number of ids.
    pub fn count(&self) -> usize {
        self.by_id.len()
    }

    /// The ids that a new one can't replace, because they haven't been idle for [`IDLE_EVICTION_MS`].
    pub fn recent(&self, time_ms: u64) -> impl Iterator<Item = &str> {
        self.iter().filter(move |(_, it)| !it.is_idle_for(IDLE_EVICTION_MS, time_ms)).map(|(id, _)| id)
    }

    /// About the size of the ids in a checkpoint.
    pub fn bytes(&self) -> usize {
        self.ids_bytes() + self.partitions * PARTITION_BYTES
    }

    fn ids_bytes(&self) -> usize {
        self.id_bytes + self.by_id.len() * STATE_BYTES
    }

    pub(super) fn init(
        &mut self,
        id: &str,
        timeout_ms: u32,
        expected: Option<Producer>,
        fresh: u64,
        time_ms: u64,
        ids_max: usize,
    ) -> Result<Producer, Refusal> {
        if self.by_id.contains_key(id) {
            return self.change(id, |it| it.init(timeout_ms, expected, fresh, time_ms))?;
        }
        // Evicts idle ids until the new one fits: a long id may need the space of several short ones. If the limit was
        // lowered below the present number of ids, a new id replaces only one, so that the number stays the same.
        let count_max = ids_max.max(self.by_id.len());
        let new_bytes = id.len() + STATE_BYTES;
        while self.by_id.len() >= count_max
            || (self.by_id.len() >= IDS_MAX && self.ids_bytes() + new_bytes > IDS_BYTES_MAX)
        {
            let idle = self.iter().filter(|(_, it)| it.is_idle_for(IDLE_EVICTION_MS, time_ms));
            let oldest = idle.min_by_key(|(_, it)| it.updated_ms).ok_or(Refusal::Full)?.0.to_owned();
            self.by_id.remove(&oldest);
            self.id_bytes -= oldest.len();
        }
        let producer = Producer { id: fresh, epoch: 0 };
        self.by_id.insert(id.to_owned(), TransactionalId::new(producer, expected, timeout_ms, time_ms));
        self.id_bytes += id.len();
        Ok(producer)
    }

    pub(super) fn join(
        &mut self,
        id: String,
        producer: Producer,
        partitions: &[PartitionId],
        adds: bool,
        time_ms: u64,
    ) -> Result<InTransaction, Refusal> {
        let next_serial = self.serial + 1;
        let capacity = PARTITIONS_MAX.saturating_sub(self.partitions);
        let (serial, timeout_ms) = self.change(&id, |it| {
            it.check_producer(producer)?;
            let missing = partitions.iter().filter(|partition| !it.partitions.contains(partition)).count();
            match it.phase {
                Phase::Ongoing if missing == 0 => {}
                Phase::Ending(_) if adds => return Err(Refusal::Concurrent),
                _ if !adds => return Err(Refusal::InvalidState),
                _ if missing > capacity => return Err(Refusal::Full),
                _ => it.add(partitions, next_serial, time_ms),
            }
            Ok((it.serial, it.timeout_ms))
        })??;
        self.serial = self.serial.max(serial);
        Ok(InTransaction { id, serial, timeout_ms })
    }

    pub(super) fn expire(&mut self, time_ms: u64) {
        self.by_id.retain(|_, it| !it.is_idle_for(EXPIRY_MS, time_ms));
        self.id_bytes = self.by_id.keys().map(String::len).sum();
    }

    /// Changes the state of an id, and updates the total of partitions and the set of ending transactions.
    pub(super) fn change<T>(&mut self, id: &str, change: impl FnOnce(&mut TransactionalId) -> T) -> Result<T, Refusal> {
        let state = self.by_id.get_mut(id).ok_or(Refusal::UnknownProducer)?;
        let before = state.partitions.len();
        let result = change(state);
        self.partitions = self.partitions + state.partitions.len() - before;
        if matches!(state.phase, Phase::Ending(_)) {
            self.ending.insert(id.to_owned());
        } else {
            self.ending.remove(id);
        }
        Ok(result)
    }

    pub(crate) fn check_invariants(&self) -> Result<(), Violation> {
        for state in self.by_id.values() {
            require(
                "only an active transaction has partitions",
                state.phase.is_active() || state.partitions.is_empty(),
            )?;
            require("no transaction is newer than the newest", state.serial <= self.serial)?;
        }
        let ending = self.by_id.iter().filter(|(_, it)| matches!(it.phase, Phase::Ending(_))).map(|(id, _)| id);
        require("exactly the decided transactions wait to be ended", ending.eq(&self.ending))?;
        let id_bytes: usize = self.by_id.keys().map(String::len).sum();
        let partitions: usize = self.by_id.values().map(|it| it.partitions.len()).sum();
        require("transactional ids count with their size", (id_bytes, partitions) == (self.id_bytes, self.partitions))?;
        require(
            "transactional ids stay within their limits",
            (self.by_id.len() <= IDS_MAX || self.ids_bytes() <= IDS_BYTES_MAX) && partitions <= PARTITIONS_MAX,
        )?;
        self.with_offsets.check_invariants(Offset::ZERO)
    }
}
