//! Every key layout and tag byte. Keys sort as their fields do: integers are big-endian, and the
//! replica comes first, so that one replica's rows of a table are one range.
//!
//! ```text
//! node   [0x00]                                   layout version
//! node   [0x01]                                   identity
//! node   [0x02]                                   cluster map
//! node   [0x03]                                   credentials
//! node   [0x04]                                   progress of the journal
//! node   [0x05][file u64]                         summary of a journal file
//! node   [0x06][run u64]                          a run of the node on this directory
//! node   [0x07][node u64]                         the last position that another node reported
//! node   [0x08]                                   why this directory is known to be an older copy
//! node   [0x09]                                   id of the keys of an encrypted directory
//! node   [0x0a][node u64]                         a node that wasn't met since older data was accepted
//! node   [0x0b][copy u64]                         a diverged copy, whose rows have `copy` as their replica id
//! node   [0x0c]                                   the last erasure of the node's files
//! raft   [replica u64][0x01]                      vote
//! raft   [replica u64][0x02]                      last purged entry
//! raft   [replica u64][0x03]                      committed
//! raft   [replica u64][0x04]                      group
//! raft   [replica u64][0x05]                      the damage for which the replica was abandoned
//! raft   [replica u64][0x06]                      progress of the scrubber
//! raft   [replica u64][0x07]                      the entry that a candidate must have to get a vote
//! raft   [replica u64][0x08]                      the replica differs from the others
//! log    [replica u64][index u64]                 entry
//! index  [replica u64][base offset u64][first index u64]   index block
//! state  [replica u64][0x01]                      checkpoint
//! state  [replica u64][0x02][index u64]           checkpoint retained at a possible purge point
//! state  [replica u64][0x03][lane u8][due u64][offset u64]   a message with a priority or a delay
//! state  [replica u64][0x04][period u64][id u128]            outcome of a message or transaction with this id
//! state  [replica u64][0x05][period u64][key u128][offset u64]   where a message of a keyed topic is in the log
//! state  [replica u64][0x06][end offset u64]      offsets of an aborted Kafka transaction
//! state  [replica u64][0x07][generation u64][end offset u64]     a block of a rewrite or an import
//! state  [replica u64][0x08][generation u64][key u128][offset u64]   like 0x05, for the copies of a rewrite
//! ```

use std::ops::Range;

use quorate_model::partition::streams::StreamKey;
use quorate_model::partition::subscription::{Lane, LanePosition, Position};
use quorate_model::{Offset, ReplicaId};

use crate::engine::Table;

/// The layout version (`docs/internals/data-layout.md`) of a directory that holds only data of feature level 1.
pub(crate) const LAYOUT_FIRST: u8 = 3;
/// The layout version of a directory with commands above feature level 1, which may have a journal. A directory of
/// version 4 never had a journal. Builds that read this version stop at an unknown command, so new feature levels need
/// no new layout version.
pub(crate) const LAYOUT_JOURNAL: u8 = 5;
/// The layout version of an encrypted directory, from its first row on. It may hold everything that version 5 may.
pub(crate) const LAYOUT_ENCRYPTED: u8 = 6;

/// Tags are persisted: never change or reuse one.
const NODE_LAYOUT: u8 = 0x00;
const NODE_IDENTITY: u8 = 0x01;
const NODE_CLUSTER_MAP: u8 = 0x02;
const NODE_CREDENTIALS: u8 = 0x03;
const NODE_JOURNAL_PROGRESS: u8 = 0x04;
const NODE_JOURNAL_FILE: u8 = 0x05;
const NODE_RUN: u8 = 0x06;
const NODE_PEER_POSITION: u8 = 0x07;
const NODE_OLDER_COPY: u8 = 0x08;
const NODE_KEYS_ID: u8 = 0x09;
const NODE_UNMET_PEER: u8 = 0x0a;
const NODE_DIVERGED_COPY: u8 = 0x0b;
const NODE_ERASURE: u8 = 0x0c;
const NODE_BOOTSTRAP: u8 = 0x0d;
const RAFT_VOTE: u8 = 0x01;
const RAFT_PURGED: u8 = 0x02;
const RAFT_COMMITTED: u8 = 0x03;
const RAFT_GROUP: u8 = 0x04;
const RAFT_DAMAGE: u8 = 0x05;
const RAFT_SCRUB: u8 = 0x06;
const RAFT_REQUIRED_ENTRY: u8 = 0x07;
const RAFT_DIFFERS: u8 = 0x08;
const STATE_CHECKPOINT: u8 = 0x01;
const STATE_KEPT: u8 = 0x02;
const STATE_LANE: u8 = 0x03;
const STATE_ID: u8 = 0x04;
const STATE_STREAM: u8 = 0x05;
const STATE_ABORTED: u8 = 0x06;
const STATE_BLOCK: u8 = 0x07;
const STATE_COPIED_STREAM: u8 = 0x08;

pub(crate) fn layout() -> Vec<u8> {
    vec![NODE_LAYOUT]
}

pub(crate) fn identity() -> Vec<u8> {
    vec![NODE_IDENTITY]
}

pub(crate) fn cluster_map() -> Vec<u8> {
    vec![NODE_CLUSTER_MAP]
}

pub(crate) fn credentials() -> Vec<u8> {
    vec![NODE_CREDENTIALS]
}

pub(crate) fn journal_progress() -> Vec<u8> {
    vec![NODE_JOURNAL_PROGRESS]
}

pub(crate) fn journal_file(file: u64) -> Vec<u8> {
    [&[NODE_JOURNAL_FILE][..], &file.to_be_bytes()].concat()
}

pub(crate) fn run(run: u64) -> Vec<u8> {
    [&[NODE_RUN][..], &run.to_be_bytes()].concat()
}

pub(crate) fn peer_position(node: u64) -> Vec<u8> {
    [&[NODE_PEER_POSITION][..], &node.to_be_bytes()].concat()
}

pub(crate) fn older_copy() -> Vec<u8> {
    vec![NODE_OLDER_COPY]
}

pub(crate) fn keys_id() -> Vec<u8> {
    vec![NODE_KEYS_ID]
}

pub(crate) fn unmet_peer(node: u64) -> Vec<u8> {
    [&[NODE_UNMET_PEER][..], &node.to_be_bytes()].concat()
}

pub(crate) fn diverged_copy(copy: u64) -> Vec<u8> {
    [&[NODE_DIVERGED_COPY][..], &copy.to_be_bytes()].concat()
}

pub(crate) fn erasure() -> Vec<u8> {
    vec![NODE_ERASURE]
}

pub(crate) fn bootstrap() -> Vec<u8> {
    vec![NODE_BOOTSTRAP]
}

/// Whether a row describes the database's own files, so that a copy into another database must leave it out.
pub(crate) fn is_engine_row(table: Table, key: &[u8]) -> bool {
    table == Table::Node && matches!(key.first(), Some(&(NODE_LAYOUT | NODE_JOURNAL_PROGRESS | NODE_JOURNAL_FILE)))
}

/// Whether an encrypted directory encrypts this row's value. The unencrypted rows hold only ids, offsets and times.
pub(crate) fn has_secret_value(table: Table, key: &[u8]) -> bool {
    match table {
        Table::Log | Table::State => true,
        Table::Node => matches!(key, [NODE_CLUSTER_MAP | NODE_CREDENTIALS]),
        Table::Raft | Table::Index => false,
    }
}

pub(crate) fn is_checkpoint(table: Table, key: &[u8]) -> bool {
    table == Table::State && matches!(key.get(8), Some(&(STATE_CHECKPOINT | STATE_KEPT)))
}

/// Returns the hash of an id or ordering key within an [`id`] or [`event`] key.
pub(crate) fn hash_in(table: Table, key: &mut [u8]) -> Option<&mut [u8; 16]> {
    let has_hash =
        table == Table::State && matches!(key.get(8), Some(&(STATE_ID | STATE_STREAM | STATE_COPIED_STREAM)));
    key.get_mut(17..).filter(|_| has_hash)?.first_chunk_mut()
}

/// Extracts the number from a key of the node table, such as a [`run`] key.
pub(crate) fn number_of(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.get(1..)?.try_into().ok()?))
}

pub(crate) fn vote(replica: ReplicaId) -> Vec<u8> {
    tagged(replica, RAFT_VOTE)
}

pub(crate) fn purged(replica: ReplicaId) -> Vec<u8> {
    tagged(replica, RAFT_PURGED)
}

pub(crate) fn committed(replica: ReplicaId) -> Vec<u8> {
    tagged(replica, RAFT_COMMITTED)
}

/// Key of the id of the replica's Raft group.
pub(crate) fn group(replica: ReplicaId) -> Vec<u8> {
    tagged(replica, RAFT_GROUP)
}

/// Key of the damage for which the replica was abandoned.
pub(crate) fn damage(replica: ReplicaId) -> Vec<u8> {
    tagged(replica, RAFT_DAMAGE)
}

pub(crate) fn scrub(replica: ReplicaId) -> Vec<u8> {
    tagged(replica, RAFT_SCRUB)
}

pub(crate) fn required_entry(replica: ReplicaId) -> Vec<u8> {
    tagged(replica, RAFT_REQUIRED_ENTRY)
}

pub(crate) fn differs(replica: ReplicaId) -> Vec<u8> {
    tagged(replica, RAFT_DIFFERS)
}

/// The key of the same row in another replica.
pub(crate) fn with_replica(key: &[u8], replica: ReplicaId) -> Vec<u8> {
    [&replica.get().to_be_bytes(), key.get(8..).unwrap_or_default()].concat()
}

pub(crate) fn checkpoint(replica: ReplicaId) -> Vec<u8> {
    tagged(replica, STATE_CHECKPOINT)
}

/// Key of the checkpoint after entry `index`, retained because the log may later be purged up to that entry.
pub(crate) fn kept(replica: ReplicaId, index: u64) -> Vec<u8> {
    let mut key = tagged(replica, STATE_KEPT);
    key.extend(index.to_be_bytes());
    key
}

/// Key of a message in the lane index, which orders messages that have a priority or a delay.
pub(crate) fn place(replica: ReplicaId, Position { lane, place }: Position) -> Vec<u8> {
    let mut key = tagged(replica, STATE_LANE);
    key.push(lane.to_byte());
    key.extend(place.due_ms.to_be_bytes());
    key.extend(place.offset.get().to_be_bytes());
    key
}

/// Extracts the due time and offset from a lane index key.
pub(crate) fn place_of(key: &[u8]) -> Option<LanePosition> {
    let (due_ms, offset) = key.get(10..)?.split_first_chunk()?;
    let offset = offset.try_into().ok()?;
    Some(LanePosition { due_ms: u64::from_be_bytes(*due_ms), offset: Offset::new(u64::from_be_bytes(offset)) })
}

/// Key range of a lane's messages between two positions.
pub(crate) fn places(replica: ReplicaId, lane: Lane, places: Range<LanePosition>) -> Range<Vec<u8>> {
    let key = |at| place(replica, Position { lane, place: at });
    key(places.start)..key(places.end)
}

/// Key range of a replica's whole lane index.
pub(crate) fn lanes(replica: ReplicaId) -> Range<Vec<u8>> {
    tagged(replica, STATE_LANE)..tagged(replica, STATE_LANE + 1)
}

/// Key of a message id or transaction id in the deduplication index. `id` must have passed
/// [`Storage::keyed_hash`](crate::Storage::keyed_hash).
pub(crate) fn id(replica: ReplicaId, period: u64, id: u128) -> Vec<u8> {
    [&replica.get().to_be_bytes()[..], &[STATE_ID], &period.to_be_bytes(), &id.to_be_bytes()].concat()
}

/// Key of a message in the stream index. `stream` must have passed [`Storage::keyed_hash`](crate::Storage::keyed_hash).
pub(crate) fn event(replica: ReplicaId, period: Offset, stream: StreamKey, offset: Offset) -> Vec<u8> {
    let replica = replica.get().to_be_bytes();
    let period = period.get().to_be_bytes();
    let offset = offset.get().to_be_bytes();
    [&replica[..], &[STATE_STREAM], &period, &stream.0.to_be_bytes(), &offset].concat()
}

/// Like [`event`], for a message that a rewrite has copied. `period` is then the rewrite's generation.
pub(crate) fn copied_event(replica: ReplicaId, period: Offset, stream: StreamKey, offset: Offset) -> Vec<u8> {
    let mut key = event(replica, period, stream, offset);
    key[8] = STATE_COPIED_STREAM;
    key
}

/// Key of the block that ends at `end`.
pub(crate) fn block(replica: ReplicaId, generation: u64, end: Offset) -> Vec<u8> {
    [tagged(replica, STATE_BLOCK), numbers(&[generation, end.get()])].concat()
}

/// Key ranges of the blocks and of the stream index rows that the rewrites with these generations have written.
pub(crate) fn of_generations(replica: ReplicaId, generations: Range<u64>) -> [Range<Vec<u8>>; 2] {
    let key = |tag, generation| [tagged(replica, tag), numbers(&[generation])].concat();
    [STATE_BLOCK, STATE_COPIED_STREAM].map(|tag| key(tag, generations.start)..key(tag, generations.end))
}

/// Extracts the offset from a stream index key.
pub(crate) fn event_offset(key: &[u8]) -> Option<Offset> {
    Some(Offset::new(u64::from_be_bytes(key.get(EVENT_STREAM_BYTES..)?.try_into().ok()?)))
}

/// The length of an [`event`] key without its offset.
pub(crate) const EVENT_STREAM_BYTES: usize = 33;

/// Extracts the stream's hash from an [`event`] key.
pub(crate) fn event_stream(key: &[u8]) -> Option<u128> {
    Some(u128::from_be_bytes(key.get(17..EVENT_STREAM_BYTES)?.try_into().ok()?))
}

/// Key of a range of aborted offsets.
pub(crate) fn aborted(replica: ReplicaId, end: Offset) -> Vec<u8> {
    let mut key = tagged(replica, STATE_ABORTED);
    key.extend(end.get().to_be_bytes());
    key
}

/// Extracts the offset from an [`aborted`] key.
pub(crate) fn aborted_end(key: &[u8]) -> Option<Offset> {
    Some(Offset::new(u64::from_be_bytes(key.get(9..)?.try_into().ok()?)))
}

pub(crate) fn entry(replica: ReplicaId, index: u64) -> Vec<u8> {
    numbers(&[replica.get(), index])
}

/// Key range of the log entries `indices`. Use `u64::MAX` for an open end: no entry has that index.
pub(crate) fn entries(replica: ReplicaId, indices: Range<u64>) -> Range<Vec<u8>> {
    entry(replica, indices.start)..entry(replica, indices.end)
}

/// Extracts the log index from the key of a log row.
pub(crate) fn entry_index(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.get(8..)?.try_into().ok()?))
}

/// Key of an index block. It includes the first log index, because a block without records has the same base offset as
/// the next block.
pub(crate) fn index_block(replica: ReplicaId, base_offset: u64, first_index: u64) -> Vec<u8> {
    numbers(&[replica.get(), base_offset, first_index])
}

/// Key range of the index blocks whose base offset is in `offsets`.
pub(crate) fn index_blocks(replica: ReplicaId, offsets: Range<u64>) -> Range<Vec<u8>> {
    numbers(&[replica.get(), offsets.start])..numbers(&[replica.get(), offsets.end])
}

/// Key range of all rows of a replica, in any table but the node table.
pub(crate) fn replica_rows(replica: ReplicaId) -> Range<Vec<u8>> {
    let end = match replica.get().checked_add(1) {
        Some(next) => numbers(&[next]),
        // Sorts after every key that consists of up to three numbers.
        None => vec![0xff; 25],
    };
    numbers(&[replica.get()])..end
}

/// Extracts the replica id from a key of any table but the node table.
pub(crate) fn replica_of(key: &[u8]) -> Option<ReplicaId> {
    Some(ReplicaId::new(u64::from_be_bytes(*key.first_chunk()?)))
}

fn tagged(replica: ReplicaId, tag: u8) -> Vec<u8> {
    let mut key = numbers(&[replica.get()]);
    key.push(tag);
    key
}

fn numbers(fields: &[u64]) -> Vec<u8> {
    fields.iter().flat_map(|field| field.to_be_bytes()).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn keys_match_golden_bytes() {
        let replica = ReplicaId::new(0x0102);
        let prefix = [0, 0, 0, 0, 0, 0, 1, 2];
        assert_eq!(layout(), [0]);
        assert_eq!([unmet_peer(0x0102), diverged_copy(0x0102)], [10, 11].map(|tag| [&[tag][..], &prefix].concat()));
        assert_eq!([required_entry(replica), differs(replica)], [7, 8].map(|tag| [&prefix[..], &[tag]].concat()));
        assert_eq!(identity(), [1]);
        assert_eq!(cluster_map(), [2]);
        assert_eq!(credentials(), [3]);
        assert_eq!(run(9), [6, 0, 0, 0, 0, 0, 0, 0, 9]);
        assert_eq!(peer_position(9), [7, 0, 0, 0, 0, 0, 0, 0, 9]);
        assert_eq!(older_copy(), [8]);
        assert_eq!(keys_id(), [9]);
        assert_eq!(bootstrap(), [13]);

        assert_eq!(vote(replica), [&prefix[..], &[1]].concat());
        assert_eq!(purged(replica), [&prefix[..], &[2]].concat());
        assert_eq!(committed(replica), [&prefix[..], &[3]].concat());
        assert_eq!(group(replica), [&prefix[..], &[4]].concat());
        assert_eq!(scrub(replica), [&prefix[..], &[6]].concat());

        assert_eq!(checkpoint(replica), [&prefix[..], &[1]].concat());
        assert_eq!(kept(replica, 3), [&prefix[..], &[2, 0, 0, 0, 0, 0, 0, 0, 3]].concat());
        assert_eq!(entry(replica, 3), [&prefix[..], &[0, 0, 0, 0, 0, 0, 0, 3]].concat());
        let fields = [&prefix[..], &[0, 0, 0, 0, 0, 0, 0, 4], &[0, 0, 0, 0, 0, 0, 0, 5]].concat();
        assert_eq!(index_block(replica, 4, 5), fields);
        assert_eq!(id(replica, 3, 5), [&prefix[..], &[4, 0, 0, 0, 0, 0, 0, 0, 3], &[0; 15], &[5]].concat());
        let fields = [&prefix[..], &[5], &[0; 7], &[3], &[0; 15], &[4], &[0; 7], &[6]].concat();
        assert_eq!(event(replica, Offset::new(3), StreamKey(4), Offset::new(6)), fields);
        assert_eq!(event_offset(&fields), Some(Offset::new(6)));
        let fields = [&prefix[..], &[8], &fields[9..]].concat();
        assert_eq!(copied_event(replica, Offset::new(3), StreamKey(4), Offset::new(6)), fields);
        assert_eq!(block(replica, 3, Offset::new(6)), [&prefix[..], &[7], &[0; 7], &[3], &[0; 7], &[6]].concat());
        assert_eq!(erasure(), [12]);

        let lane = Lane { priority: 4, delayed: true };
        let at = LanePosition { due_ms: 5, offset: Offset::new(6) };
        let fields = [&prefix[..], &[3, 9], &[0, 0, 0, 0, 0, 0, 0, 5], &[0, 0, 0, 0, 0, 0, 0, 6]].concat();
        assert_eq!(place(replica, Position { lane, place: at }), fields);
        assert_eq!(place_of(&fields), Some(at));
        assert!(
            lanes(replica).contains(&fields) && places(replica, lane, LanePosition::FIRST..at.next()).contains(&fields)
        );
    }

    #[test]
    fn the_highest_replica_id_has_a_key_range() {
        let rows = replica_rows(ReplicaId::new(u64::MAX));
        assert!(rows.contains(&index_block(ReplicaId::new(u64::MAX), u64::MAX, u64::MAX)));
        assert!(rows.contains(&vote(ReplicaId::new(u64::MAX))));
    }

    proptest! {
        #[test]
        fn log_key_round_trips(replica: u64, index: u64) {
            let key = entry(ReplicaId::new(replica), index);
            prop_assert_eq!(replica_of(&key), Some(ReplicaId::new(replica)));
            prop_assert_eq!(entry_index(&key), Some(index));
        }

        #[test]
        fn log_keys_sort_as_their_fields(a: (u64, u64), b: (u64, u64)) {
            let key = |(replica, index)| entry(ReplicaId::new(replica), index);
            prop_assert_eq!(key(a).cmp(&key(b)), a.cmp(&b));
        }

        #[test]
        fn index_block_keys_sort_as_their_fields(a: (u64, u64, u64), b: (u64, u64, u64)) {
            let key = |(replica, base, first)| index_block(ReplicaId::new(replica), base, first);
            prop_assert_eq!(key(a).cmp(&key(b)), a.cmp(&b));
        }

        #[test]
        fn key_ranges_contain_only_their_replicas_rows(
            mine in 0..u64::MAX, other: u64, base: u64, first: u64, range: Range<u64>,
        ) {
            let rows = replica_rows(ReplicaId::new(mine));
            for of in [mine, other] {
                let replica = ReplicaId::new(of);
                let state = kept(replica, first);
                for key in [vote(replica), state, entry(replica, first), index_block(replica, base, first)] {
                    prop_assert_eq!(rows.contains(&key), of == mine);
                }
                let inside = of == mine && range.contains(&base);
                let replica_mine = ReplicaId::new(mine);
                let blocks = index_blocks(replica_mine, range.clone());
                prop_assert_eq!(blocks.contains(&index_block(replica, base, first)), inside);
                prop_assert_eq!(entries(replica_mine, range.clone()).contains(&entry(replica, base)), inside);
            }
        }

        #[test]
        fn truncated_keys_decode_to_none(bytes in proptest::collection::vec(any::<u8>(), 0..8)) {
            prop_assert_eq!(replica_of(&bytes), None);
            prop_assert_eq!(entry_index(&bytes), None);
        }
    }
}
