//! [`Partitioner`]: which partition a message goes to.

use quorate_types::Partitioner as KeyHash;

/// How many of a publisher's first messages each go to a different partition. A short-lived publisher then reaches
/// several partitions, and a long-lived one pays for a few small batches once.
const SPREAD_MAX: u32 = 16;

/// Chooses the partition of a message by its ordering key. Messages without a key go round robin, and stay with one
/// partition until they would fill a batch, because small batches on many partitions cost more than a few large ones.
///
/// A message to an idle partition is sent alone anyway, so a slow publisher moves to the next partition for each
/// message.
#[derive(Debug)]
pub(crate) struct Partitioner {
    key_hash: KeyHash,
    partitions: u32,
    run_records: usize,
    run_bytes: usize,
    current: u32,
    records: usize,
    bytes: usize,
    /// How many of the next messages without a key still go to a different partition each; see [`SPREAD_MAX`].
    spread: u32,
}

/// The load that this publisher has on a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Load {
    /// No message is queued or in flight.
    Idle,
    Busy,
    /// The partition is down or backing off, or its window is full.
    Stalled,
}

impl Partitioner {
    /// Creates a partitioner that moves to the next partition after `run_records` messages or `run_bytes` bytes. It
    /// begins at partition `start`, which callers choose at random so that publishers don't all begin at the same one.
    pub(crate) fn new(partitions: u32, run_records: usize, run_bytes: usize, start: u32) -> Self {
        let current = start % partitions;
        let spread = partitions.min(SPREAD_MAX);
        Self { key_hash: KeyHash::default(), partitions, run_records, run_bytes, current, records: 0, bytes: 0, spread }
    }

    /// Places keys with the topic's hash.
    pub(crate) fn with_key_hash(self, key_hash: KeyHash) -> Self {
        Self { key_hash, ..self }
    }

    /// Adds a partition. Keys may map to other partitions afterwards.
    pub(crate) fn add_partition(&mut self) {
        self.partitions += 1;
    }

    /// Chooses a message's partition. A message without a key skips stalled partitions, unless all are stalled.
    pub(crate) fn choose(&mut self, key: &[u8], bytes: usize, load: impl Fn(u32) -> Load) -> u32 {
        if !key.is_empty() {
            return self.key_hash.partition(key, self.partitions);
        }
        let begun = self.records > 0;
        let full = self.records >= self.run_records || self.bytes >= self.run_bytes;
        let run_ended = match load(self.current) {
            Load::Idle => begun,
            Load::Busy => full || begun && self.spread > 0,
            Load::Stalled => true,
        };
        if run_ended {
            self.advance(load);
        }
        self.spread = self.spread.saturating_sub(1);
        self.records += 1;
        self.bytes += bytes;
        self.current
    }

    fn advance(&mut self, load: impl Fn(u32) -> Load) {
        let mut following = (1..=self.partitions).map(|step| (self.current + step) % self.partitions);
        let next = (self.current + 1) % self.partitions;
        self.current = following.find(|partition| load(*partition) != Load::Stalled).unwrap_or(next);
        self.records = 0;
        self.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::{Load, Partitioner};

    fn chosen(partitioner: &mut Partitioner, messages: usize, load: impl Fn(u32) -> Load) -> Vec<u32> {
        (0..messages).map(|_| partitioner.choose(b"", 600, &load)).collect()
    }

    #[test]
    fn the_first_keyless_messages_each_go_to_a_different_partition() {
        let mut partitioner = Partitioner::new(6, 100, 1_000_000, 4);
        assert_eq!(chosen(&mut partitioner, 4, |_| Load::Busy), [4, 5, 0, 1]);
    }

    #[test]
    fn under_load_the_partitioner_fills_a_batch_before_switching_partitions() {
        let mut partitioner = Partitioner::new(3, 2, 1_000_000, 1);
        assert_eq!(chosen(&mut partitioner, 3, |_| Load::Busy), [1, 2, 0]);
        assert_eq!(chosen(&mut partitioner, 6, |_| Load::Busy), [0, 1, 1, 2, 2, 0]);
        let mut partitioner = Partitioner::new(1_000, 100, 1_000_000, 0);
        let mut spread = chosen(&mut partitioner, 1_016, |_| Load::Busy);
        spread.dedup();
        assert_eq!(spread.len(), 16 + 10, "of a thousand partitions few get small batches");
    }

    #[test]
    fn the_byte_limit_also_switches_to_the_next_partition() {
        let mut partitioner = Partitioner::new(2, 100, 1_000, 0);
        assert_eq!(chosen(&mut partitioner, 6, |_| Load::Busy), [0, 1, 1, 0, 0, 1]);
    }

    #[test]
    fn keyless_messages_go_round_robin_while_partitions_are_idle() {
        let mut partitioner = Partitioner::new(3, 100, 1_000_000, 2);
        assert_eq!(chosen(&mut partitioner, 8, |_| Load::Idle), [2, 0, 1, 2, 0, 1, 2, 0]);
    }

    #[test]
    fn an_added_partition_joins_the_round_robin() {
        let mut partitioner = Partitioner::new(1, 1, 1_000, 0);
        assert_eq!(chosen(&mut partitioner, 1, |_| Load::Busy), [0]);
        partitioner.add_partition();
        assert_eq!(chosen(&mut partitioner, 4, |_| Load::Busy), [1, 0, 1, 0]);
    }

    #[test]
    fn only_messages_without_a_key_skip_a_stalled_partition() {
        let mut partitioner = Partitioner::new(3, 1, 1_000, 0);
        let load = |partition| if partition == 1 { Load::Stalled } else { Load::Busy };
        assert_eq!(chosen(&mut partitioner, 4, load), [0, 2, 0, 2]);
        let of_key = partitioner.choose(b"table-7", 10, |_| Load::Busy);
        assert_eq!(partitioner.choose(b"table-7", 10, |_| Load::Stalled), of_key);
    }
}
