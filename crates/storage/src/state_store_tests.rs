#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]
use std::path::Path;
use std::time::Duration;

use quorate_model::partition::commit::IdRows;
use quorate_model::partition::streams::StreamKey;
use quorate_model::partition::subscription::{Lane, LanePosition, Position};

use super::*;
use crate::entry::{EntryId, EntryKind, LogEntry};
use crate::sim::SimDisk;
use crate::tail_cache::TailCacheLimits;

const REPLICA: ReplicaId = ReplicaId::new(7);

fn storage() -> Storage {
    SimDisk::new(|| Duration::from_millis(1)).open(Path::new("sim")).unwrap()
}

/// Builds index block `number`: entries 64n.., offsets 10n..10n+10, and a maximum timestamp of 100n.
fn block(number: u64) -> IndexBlock {
    IndexBlock {
        first_index: 64 * number,
        base_offset: Offset::new(10 * number),
        accepted: 0b11,
        entries: 64,
        end_offset: Offset::new(10 * number + 10),
        max_timestamp_ms: 100 * number,
        bytes: 1000,
    }
}

async fn found(state: &StateStore, offset: u64) -> Option<u64> {
    let block = state.find_index_block(Offset::new(offset)).await.unwrap();
    block.map(|block| block.base_offset.get())
}

#[tokio::test(start_paused = true)]
async fn an_index_block_is_found_in_memory_and_after_reopening() {
    let storage = storage();
    let state = StateStore::new(&storage, REPLICA);
    assert_eq!(found(&state, 0).await, None);
    state.put_index_blocks((0..3).map(block).collect());
    let expected = [(0, Some(0)), (9, Some(0)), (10, Some(10)), (29, Some(20)), (30, None)];
    for (offset, base) in expected {
        assert_eq!(found(&state, offset).await, base, "from memory");
    }
    storage.commit(Vec::new()).await.unwrap();
    let reopened = StateStore::new(&storage, REPLICA);
    for (offset, base) in expected {
        assert_eq!(found(&reopened, offset).await, base, "from the database");
    }
    assert_eq!(found(&StateStore::new(&storage, ReplicaId::new(6)), 5).await, None, "another replica's");
}

#[tokio::test(start_paused = true)]
async fn the_cache_keeps_the_newest_and_all_unwritten_index_blocks() {
    let storage = storage();
    let state = StateStore::new(&storage, REPLICA);
    let many = 3 * RECENT_BLOCKS as u64;
    for number in 0..many {
        state.put_index_blocks(vec![block(number)]);
    }
    assert_eq!(state.lock().blocks.len() as u64, many, "the writer has not run yet");
    storage.commit(Vec::new()).await.unwrap();
    assert_eq!(state.lock().blocks.len(), RECENT_BLOCKS);
    for number in 0..many {
        assert_eq!(found(&state, 10 * number + 5).await, Some(10 * number));
    }
}

#[tokio::test(start_paused = true)]
async fn index_blocks_are_listed_across_memory_and_database() {
    let storage = storage();
    let state = StateStore::new(&storage, REPLICA);
    let many = 2 * RECENT_BLOCKS as u64;
    state.put_index_blocks((0..many).map(block).collect());
    storage.commit(Vec::new()).await.unwrap();
    state.put_index_blocks(vec![block(many)]);
    let numbers = |blocks: Vec<IndexBlock>| blocks.iter().map(|s| s.base_offset.get() / 10).collect::<Vec<_>>();
    for (from, max, expected) in [(0, 3, 0..3), (15, 3, 1..4), (1275, 9, 127..129), (1290, 9, 0..0)] {
        let listed = state.index_blocks_from(Offset::new(from), max).await.unwrap();
        assert_eq!(numbers(listed), expected.collect::<Vec<_>>());
    }
}

#[tokio::test(start_paused = true)]
async fn a_timestamp_lookup_finds_the_first_matching_index_block() {
    let storage = storage();
    let state = StateStore::new(&storage, REPLICA);
    let many = SCAN_BLOCKS as u64 + 10;
    state.put_index_blocks((0..many).map(block).collect());
    storage.commit(Vec::new()).await.unwrap();
    for (time_ms, from, expected) in [
        (0, 0, Some(0)),
        (1, 0, Some(1)),
        (100, 0, Some(1)),
        (101, 0, Some(2)),
        (0, 55, Some(5)),
        (100 * (many - 1), 0, Some(many - 1)),
        (100 * many, 0, None),
    ] {
        let block = state.find_index_block_by_time(time_ms, Offset::new(from)).await.unwrap();
        assert_eq!(block.map(|block| block.base_offset.get() / 10), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn the_last_saved_checkpoint_is_loaded() {
    let storage = storage();
    let state = StateStore::new(&storage, REPLICA);
    assert_eq!(state.load_checkpoint().await.unwrap(), None);
    state.save_checkpoint(&checkpoint(1));
    state.save_checkpoint(&checkpoint(2));
    storage.commit(Vec::new()).await.unwrap();
    assert_eq!(state.load_checkpoint().await.unwrap(), Some(checkpoint(2)));
}

fn checkpoint(index: u64) -> Checkpoint {
    Checkpoint {
        last_applied: Some(EntryId { term: 1, index }),
        membership: Bytes::from_static(b"m"),
        machine: Bytes::from(vec![1; 100]),
    }
}

async fn log_of(storage: &Storage, entries: u64) -> RaftLog {
    let log = RaftLog::open(storage, REPLICA, TailCacheLimits::default()).await.unwrap();
    let entry = |index| LogEntry { id: EntryId { term: 1, index }, kind: EntryKind::Blank, body: Bytes::new() };
    log.append((0..entries).map(entry).collect(), Completion::None);
    log
}

async fn kept(state: &StateStore, indices: &[u64]) -> Vec<u64> {
    let mut found = Vec::new();
    for index in indices {
        found.extend(state.kept_checkpoint(*index).await.unwrap().map(|found| found.last_applied.unwrap().index));
    }
    found
}

/// One write purges the log and deletes the index blocks and checkpoints that only the purged entries needed. The
/// checkpoint at the purge point stays.
#[tokio::test(start_paused = true)]
async fn a_purge_also_deletes_index_blocks_and_older_checkpoints() {
    let storage = storage();
    let state = StateStore::new(&storage, REPLICA);
    let log = log_of(&storage, 300).await;
    state.put_index_blocks((0..4).map(block).collect());
    for index in [63, 127, 191] {
        state.keep_checkpoint(&checkpoint(index));
    }
    assert_eq!(state.oldest_kept_checkpoint().await.unwrap(), Some(checkpoint(63)), "readable at once");

    let upto = checkpoint(127).last_applied.unwrap();
    assert_eq!(state.purge(&log, upto, Some(Offset::new(20))), PurgeOutcome::Trimmed);
    assert_eq!(kept(&state, &[63, 127, 191]).await, [127, 191]);
    assert_eq!(found(&state, 19).await, None);
    assert!(state.is_removed(Offset::new(19)) && !state.is_removed(Offset::new(20)));
    assert_eq!(found(&state, 20).await, Some(20));

    // The result is the same after a restart.
    let reopened = StateStore::new(&storage, REPLICA);
    assert_eq!(reopened.oldest_kept_checkpoint().await.unwrap(), Some(checkpoint(127)));
    assert_eq!((found(&reopened, 19).await, found(&reopened, 20).await), (None, Some(20)));
    let log = RaftLog::open(&storage, REPLICA, TailCacheLimits::default()).await.unwrap();
    assert_eq!(log.bounds().purged, Some(upto));
    // Repeating the purge changes nothing.
    assert_eq!(reopened.purge(&log, upto, None), PurgeOutcome::Unchanged);
}

#[tokio::test(start_paused = true)]
async fn installing_a_checkpoint_clears_the_log_index_and_older_checkpoints() {
    let storage = storage();
    let state = StateStore::new(&storage, REPLICA);
    let log = log_of(&storage, 100).await;
    state.put_index_blocks(vec![block(0)]);
    state.keep_checkpoint(&checkpoint(50));
    let outcome = state.install_checkpoint(&log, &checkpoint(500)).await.unwrap();
    assert_eq!(outcome, PurgeOutcome::BeyondEnd);
    assert_eq!(kept(&state, &[50, 500]).await, [500]);
    assert_eq!(state.load_checkpoint().await.unwrap(), Some(checkpoint(500)));
    assert_eq!(found(&state, 5).await, None);
    assert!(state.is_removed(Offset::new(5)));
}

#[tokio::test(start_paused = true)]
async fn a_malformed_index_row_is_an_error() {
    let storage = storage();
    let state = StateStore::new(&storage, REPLICA);
    let row =
        RowOp::Put { table: Table::Index, key: keys::index_block(REPLICA, 0, 0), value: Bytes::from_static(b"\x09") };
    storage.commit(vec![row]).await.unwrap();
    let error = state.find_index_block(Offset::new(0)).await.unwrap_err();
    assert!(matches!(error, StorageError::MalformedRow { table: Table::Index, .. }), "{error}");
}

#[tokio::test(start_paused = true)]
async fn id_lookup_returns_the_newest_row_and_omits_deleted_periods() {
    use quorate_model::partition::commit::{Outcome, Remembered};
    let state = StateStore::new(&storage(), REPLICA);
    let row = |time_ms| Remembered { time_ms, outcome: Outcome::Appended(Offset::ZERO) };
    // A new period enqueues the buffered rows, so each lookup must wait for them.
    let put = |period, ids: Range<u128>, keep_from| {
        state.put_ids(&IdRows { period, rows: ids.map(|id| (id, row(period))).collect(), keep_from });
    };
    put(0, 0..5_000, None);
    put(1, 1..5_000, Some(0));
    assert_eq!(state.find_ids(0..=1, &[0, 1, 5_000]).await.unwrap(), [(0, row(0)), (1, row(1))].into());
    put(2, 2..5_000, Some(1));
    assert_eq!(state.find_ids(0..=2, &[0, 1]).await.unwrap(), [(1, row(1))].into());
}

#[tokio::test(start_paused = true)]
async fn buffered_ids_are_written_before_each_kind_of_checkpoint_and_when_the_buffer_is_full() {
    use quorate_model::partition::commit::{Outcome, Remembered};
    let row = Remembered { time_ms: 1, outcome: Outcome::Appended(Offset::ZERO) };
    let ids = |count| IdRows { period: 0, rows: (0..count).map(|id| (id, row)).collect(), keep_from: None };
    for cause in ["save", "keep", "install", "full"] {
        let disk = SimDisk::new(|| Duration::from_millis(1));
        let storage = disk.open(Path::new("sim")).unwrap();
        let state = StateStore::new(&storage, REPLICA);
        let log = log_of(&storage, 10).await;
        state.put_ids(&ids(1));
        assert_eq!(state.find_ids(0..=0, &[0]).await.unwrap().len(), 1);
        assert!(StateStore::new(&storage, ReplicaId::new(8)).find_ids(0..=0, &[0]).await.unwrap().is_empty());
        match cause {
            "save" => state.save_checkpoint(&checkpoint(5)),
            "keep" => state.keep_checkpoint(&checkpoint(5)),
            "install" => assert!(state.install_checkpoint(&log, &checkpoint(20)).await.is_ok()),
            _ => state.put_ids(&ids(20_000)),
        }
        state.synced().await.unwrap();
        disk.crash();
        let restarted = StateStore::new(&disk.open(Path::new("sim")).unwrap(), REPLICA);
        assert_eq!(restarted.find_ids(0..=0, &[0]).await.unwrap(), [(0, row)].into(), "{cause}");
    }

    let storage = storage();
    StateStore::new(&storage, REPLICA).put_ids(&ids(1));
    storage.destroy_replica(REPLICA).await.unwrap();
    storage.write_buffered_ids();
    storage.written().await.unwrap();
    assert_eq!(storage.list_replicas().await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn the_range_deletions_of_successive_purges_do_not_overlap() {
    let storage = storage();
    let state = StateStore::new(&storage, REPLICA);
    let log = log_of(&storage, 300).await;
    let purge = |index, offset| state.purge(&log, EntryId { term: 1, index }, Some(Offset::new(offset)));
    purge(127, 20);
    // Rows in the range of the first purge show whether the second deletes that range again.
    state.put_index_blocks((0..4).map(block).collect());
    [63, 127, 191].into_iter().for_each(|index| state.keep_checkpoint(&checkpoint(index)));
    purge(191, 30);
    assert_eq!(kept(&state, &[63, 127, 191]).await, [63, 191]);
    let reopened = StateStore::new(&storage, REPLICA);
    for (offset, expected) in [(10, Some(10)), (20, None), (30, Some(30))] {
        assert_eq!(found(&reopened, offset).await, expected);
    }
}

/// A row that is written below an earlier trim shows whether the next trim covers that range again.
#[tokio::test(start_paused = true)]
async fn trims_of_lanes_streams_and_ids_begin_where_the_last_one_ended() {
    let lane = Lane { priority: 3, delayed: false };
    let at = |offset| LanePosition::at(Offset::new(offset));
    let keys = |number| {
        let place = keys::place(REPLICA, Position { lane, place: at(number) });
        [place, keys::event(REPLICA, Offset::new(number), StreamKey(5), Offset::ZERO), keys::id(REPLICA, number, 5)]
    };
    let storage = storage();
    let state = StateStore::new(&storage, REPLICA);
    let trim = |end| {
        state.trim_lanes(&[(lane, at(end))]);
        state.trim_streams(Offset::new(end));
        state.put_ids(&IdRows { period: end, rows: Vec::new(), keep_from: Some(end) });
    };
    trim(10);
    let put = |key| RowOp::Put { table: Table::State, key, value: Bytes::new() };
    storage.commit([9, 10, 19, 20].into_iter().flat_map(keys).map(put).collect()).await.unwrap();
    trim(20);
    trim(20);
    storage.commit(Vec::new()).await.unwrap();
    for (number, is_kept) in [(9, true), (10, false), (19, false), (20, true)] {
        let rows = storage.reader().get_many(Table::State, keys(number).into(), u64::MAX).await.unwrap();
        assert!(rows.iter().all(|row| row.is_some() == is_kept), "{number}: {rows:?}");
    }
}
