//! The open transactions of a partition, and the last ended one of each producer.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{InTransaction, Producer, TransactionEnd};
use crate::ids::{Offset, ProducerId};
use crate::invariant::{Violation, require};
use crate::partition::AppendRejected;
use crate::sabotage::{Bug, is_planted};

/// Maximum number of open transactions in one partition.
pub const OPEN_MAX: usize = 1_000;
/// Maximum number of separate offset ranges of a partition's open transactions. A transaction gets a new range when
/// another producer has appended since its last batch.
pub const OPEN_RANGES_MAX: usize = 250_000;
/// Maximum number of producers whose last ended transaction a partition remembers. A late batch of a forgotten one
/// opens its transaction again, and the leader aborts that after its timeout.
pub const ENDED_MAX: usize = 10_000;

/// The transactions of one partition, by producer id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KafkaTransactions {
    open: BTreeMap<u64, OpenTransaction>,
    /// The first offset of each open transaction that has records.
    first_offsets: BTreeSet<Offset>,
    /// Number of offset ranges in `open`.
    ranges: usize,
    ended: BTreeMap<u64, Ended>,
    /// The producer ids in `ended`, keyed by a counter that grows with each end, so that the oldest is first.
    by_age: BTreeMap<u64, u64>,
}

/// A transaction whose end hasn't arrived.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenTransaction {
    /// The coordinator's confirmation.
    pub transaction: InTransaction,
    /// The producer's epoch.
    pub epoch: i16,
    /// When the transaction's first write was proposed.
    pub opened_ms: u64,
    /// When the transaction's last batch was proposed.
    pub appended_ms: u64,
    /// The sequence number of the transaction's last record.
    pub last_sequence: i32,
    /// The offsets of the transaction's records, ascending.
    pub offsets: Vec<Range<Offset>>,
    /// The producer's key in the table of sequence numbers.
    pub(super) tracked: ProducerId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Ended {
    serial: u64,
    epoch_min: i16,
    /// The key in `by_age`.
    age: u64,
}

impl OpenTransaction {
    /// The time since the transaction was opened. An opening time in the future comes from a wrong clock. It counts as
    /// age too, so that it doesn't delay the transaction's timeout without limit.
    pub fn age_ms(&self, now_ms: u64) -> u64 {
        now_ms.abs_diff(self.opened_ms)
    }
}

impl KafkaTransactions {
    /// The open transactions with their producers.
    pub fn open(&self) -> impl Iterator<Item = (Producer, &OpenTransaction)> {
        self.open.iter().map(|(id, open)| (Producer { id: *id, epoch: open.epoch }, open))
    }

    /// The remembered producers without an open transaction, each with the lowest epoch that may write.
    pub fn idle(&self) -> impl Iterator<Item = Producer> {
        let idle = self.ended.iter().filter(|(id, _)| !self.open.contains_key(id));
        idle.map(|(id, ended)| Producer { id: *id, epoch: ended.epoch_min })
    }

    /// Whether this producer has a transaction open.
    pub fn is_open(&self, producer: Producer) -> bool {
        self.open.get(&producer.id).is_some_and(|open| open.epoch == producer.epoch)
    }

    /// The transaction that this producer has open under this transactional id.
    pub fn joined(&self, id: &str, producer: Producer) -> Option<&InTransaction> {
        let open = self.open.get(&producer.id)?;
        (open.epoch == producer.epoch && open.transaction.id == id).then_some(&open.transaction)
    }

    pub(super) fn first_offset(&self) -> Option<Offset> {
        self.first_offsets.first().copied()
    }

    pub(super) fn is_used(&self) -> bool {
        !self.open.is_empty() || !self.ended.is_empty()
    }

    /// Checks that a producer may write in this transaction. `offset` is that of the write's first record; `None` if
    /// the write has no records.
    pub(crate) fn check(
        &self,
        producer: Producer,
        transaction: &InTransaction,
        offset: Option<Offset>,
    ) -> Result<(), AppendRejected> {
        let id = ProducerId::new(producer.id);
        let ended = self.ended.get(&producer.id).filter(|_| !is_planted(Bug::BatchAfterEnd));
        if let Some(ended) = ended.filter(|ended| producer.epoch < ended.epoch_min) {
            let epoch = |epoch: i16| u32::try_from(epoch).unwrap_or_default();
            return Err(AppendRejected::Fenced {
                producer: id,
                current: epoch(ended.epoch_min),
                presented: epoch(producer.epoch),
            });
        }
        let open = self.open.get(&producer.id);
        if ended.is_some_and(|ended| transaction.serial <= ended.serial)
            || open.is_some_and(|open| transaction.serial < open.transaction.serial)
        {
            return Err(AppendRejected::TransactionEnded { producer: id });
        }
        let last_end = open.and_then(|open| open.offsets.last()).map(|last| last.end);
        let needs_range = offset.is_some() && offset != last_end;
        if (open.is_none() && self.open.len() >= OPEN_MAX) || (needs_range && self.ranges >= OPEN_RANGES_MAX) {
            return Err(AppendRejected::TransactionsFull);
        }
        Ok(())
    }

    /// Opens a transaction that has passed [`check`](Self::check), unless it is already open. Returns the producer's
    /// older transaction if that is still open here. The caller must abort it: the coordinator begins a transaction
    /// only after the previous one has ended in all its partitions, so the older one can only consist of late batches.
    pub(crate) fn begin(
        &mut self,
        producer: Producer,
        transaction: &InTransaction,
        time_ms: u64,
    ) -> Option<OpenTransaction> {
        let has_ended = || self.ended.get(&producer.id).is_some_and(|ended| transaction.serial <= ended.serial);
        if self.open.get(&producer.id).is_some_and(|open| open.transaction.serial == transaction.serial)
            || (is_planted(Bug::BatchAfterEnd) && has_ended())
        {
            return None;
        }
        let older = self.remove(producer.id);
        let open = OpenTransaction {
            transaction: transaction.clone(),
            epoch: producer.epoch,
            opened_ms: time_ms,
            appended_ms: time_ms,
            last_sequence: -1,
            offsets: Vec::new(),
            tracked: ProducerId::default(),
        };
        self.open.insert(producer.id, open);
        older
    }

    /// Adds a batch to a producer's open transaction.
    pub(super) fn add(&mut self, id: u64, tracked: ProducerId, sequence: i32, offsets: Range<Offset>, time_ms: u64) {
        let Some(open) = self.open.get_mut(&id) else { return };
        let count = i32::try_from(offsets.end.get() - offsets.start.get()).unwrap_or(i32::MAX);
        // Sequence numbers wrap at 2^31.
        open.last_sequence = sequence.wrapping_add(count - 1) & i32::MAX;
        open.tracked = tracked;
        open.appended_ms = time_ms;
        if open.offsets.is_empty() {
            self.first_offsets.insert(offsets.start);
        }
        match open.offsets.last_mut() {
            Some(last) if last.end == offsets.start => last.end = offsets.end,
            _ => {
                open.offsets.push(offsets);
                self.ranges += 1;
            }
        }
    }

    /// Applies the end of a transaction. Returns the open transaction that this closes, and whether that is committed.
    /// An open transaction with a lower serial number is closed too, as aborted.
    pub(crate) fn end(&mut self, end: TransactionEnd) -> Option<(OpenTransaction, bool)> {
        self.remember(end);
        let serial = self.open.get(&end.producer.id)?.transaction.serial;
        if serial > end.serial {
            return None;
        }
        Some((self.remove(end.producer.id)?, end.commit && serial == end.serial))
    }

    fn remove(&mut self, id: u64) -> Option<OpenTransaction> {
        let open = self.open.remove(&id)?;
        self.ranges -= open.offsets.len();
        if let Some(first) = open.offsets.first() {
            self.first_offsets.remove(&first.start);
        }
        Some(open)
    }

    fn remember(&mut self, TransactionEnd { producer, serial, .. }: TransactionEnd) {
        let age = self.by_age.last_key_value().map_or(0, |(newest, _)| newest + 1);
        let ended = self.ended.entry(producer.id).or_insert(Ended { serial, epoch_min: producer.epoch, age });
        self.by_age.remove(&ended.age);
        *ended = Ended { serial: serial.max(ended.serial), epoch_min: producer.epoch.max(ended.epoch_min), age };
        self.by_age.insert(age, producer.id);
        if self.ended.len() > ENDED_MAX
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.ended.remove(&oldest);
        }
    }

    /// The number of entries that [`KafkaTransactions::check_invariants`] visits.
    pub(in crate::partition) fn checked_entries(&self) -> usize {
        self.open.len() + self.ranges + self.ended.len()
    }

    /// Checks the invariants, for a log that ends before `end`.
    pub(crate) fn check_invariants(&self, end: Offset) -> Result<(), Violation> {
        let mut ranges: Vec<_> = self.open.values().flat_map(|open| &open.offsets).collect();
        ranges.sort_by_key(|range| range.start);
        require("open offsets are in the log", ranges.iter().all(|range| range.start < range.end && range.end <= end))?;
        require("an offset belongs to one transaction", ranges.is_sorted_by(|one, next| one.end <= next.start))?;
        require("all open offset ranges are counted", ranges.len() == self.ranges)?;
        let first: BTreeSet<_> = self.open.values().filter_map(|open| Some(open.offsets.first()?.start)).collect();
        require("exactly the open transactions hold back the stable offset", first == self.first_offsets)?;
        let by_age: BTreeMap<_, _> = self.ended.iter().map(|(id, ended)| (ended.age, *id)).collect();
        require("ended transactions are indexed by age", by_age == self.by_age && by_age.len() == self.ended.len())?;
        require("transactions stay within their limits", self.open.len() <= OPEN_MAX && self.ended.len() <= ENDED_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn serial(serial: u64) -> InTransaction {
        InTransaction { id: "t".to_owned(), serial, timeout_ms: 1 }
    }

    fn producer(id: usize) -> Producer {
        Producer { id: id as u64, epoch: 0 }
    }

    #[test]
    fn overlapping_transactions_and_offsets_beyond_the_log_violate_invariants() {
        let mut all = KafkaTransactions::default();
        let mut write = |id: usize, start, end| {
            all.begin(producer(id), &serial(1), 0);
            all.add(id as u64, ProducerId::new(1), 0, Offset::new(start)..Offset::new(end), 0);
            all.check_invariants(Offset::new(5))
        };
        assert_eq!(write(1, 0, 3), Ok(()));
        assert_eq!(write(2, 2, 5), Err(Violation("an offset belongs to one transaction")));
        assert_eq!(write(3, 5, 6), Err(Violation("open offsets are in the log")));
    }

    #[test]
    fn open_transactions_are_limited_until_one_ends() {
        let mut all = KafkaTransactions::default();
        (0..OPEN_MAX).for_each(|id| assert_eq!(all.begin(producer(id), &serial(1), 0), None));
        assert_eq!(all.check(producer(OPEN_MAX), &serial(1), None), Err(AppendRejected::TransactionsFull));
        assert_eq!(all.check(producer(0), &serial(1), None), Ok(()));
        assert!(all.end(TransactionEnd { producer: producer(0), serial: 1, commit: true }).is_some());
        assert_eq!(all.check(producer(OPEN_MAX), &serial(1), None), Ok(()));
    }

    #[test]
    fn a_transaction_gets_no_new_offset_range_at_the_limit() {
        let mut all = KafkaTransactions::default();
        let end = 2 * OPEN_RANGES_MAX as u64;
        all.begin(producer(1), &serial(1), 0);
        for offset in (0..end).step_by(2).map(Offset::new) {
            all.add(1, ProducerId::new(1), i32::MAX, offset..offset.next(), 0);
        }
        let check =
            |all: &KafkaTransactions, id, offset| all.check(producer(id), &serial(1), Some(Offset::new(offset)));
        assert_eq!([check(&all, 1, end - 1), check(&all, 1, end)], [Ok(()), Err(AppendRejected::TransactionsFull)]);
        all.end(TransactionEnd { producer: producer(1), serial: 1, commit: false });
        assert_eq!((check(&all, 2, end), all.first_offset()), (Ok(()), None));
    }

    #[test]
    fn the_producer_whose_last_end_is_oldest_is_forgotten_first() {
        let mut all = KafkaTransactions::default();
        for id in (0..ENDED_MAX).chain([0, ENDED_MAX]) {
            all.end(TransactionEnd { producer: producer(id), serial: 1, commit: true });
        }
        assert_eq!((all.ended.len(), all.by_age.len()), (ENDED_MAX, ENDED_MAX));
        assert_eq!([0, 1, 2].map(|id| all.check(producer(id), &serial(1), None).is_ok()), [false, true, false]);
    }
}
