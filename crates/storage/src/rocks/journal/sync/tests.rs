//! Tests the real journal and database on a disk that tears writes. After every crash the directory must open, and hold
//! exactly the rows as they were after some commit. That commit must be the last synced one, or a later one.
//!
//! The seed determines the commits, the crash points and the torn sectors, but not when RocksDB flushes.
//! `TORN_WRITE_SEEDS` sets the number of seeds.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use futures::executor::block_on;
use quorate_model::ReplicaId;

use super::torn_disk::{self, Commits, Crash, TornDisk};
use crate::engine::{Direction, Durability, LogDevice as _, RowOp, ScanLimit, Table};
use crate::keys;
use crate::rocks::RocksOptions;
use crate::rocks::open::{RocksParts, open};
use crate::storage::EngineControl as _;

const SEEDS: u64 = 6;
/// The number of times that the node starts for each seed. Each run starts from the files of the previous run's last
/// crash.
const RUNS: usize = 6;
const CRASHES_PER_RUN: usize = 6;

/// The rows of the log table.
type Rows = BTreeMap<Vec<u8>, Bytes>;

#[derive(Debug, Default)]
struct Coverage {
    crashes: usize,
    torn: usize,
    lost_unsynced: usize,
    kept_unsynced: usize,
}

#[test]
fn torn_writes_lose_no_synced_commit_and_are_never_read() {
    let seeds = std::env::var("TORN_WRITE_SEEDS").map_or(SEEDS, |seeds| seeds.parse().unwrap());
    let mut coverage = Coverage::default();
    (0..seeds).for_each(|seed| crash_repeatedly(seed, &mut coverage));
    println!("{coverage:?}");
    let Coverage { crashes, torn, lost_unsynced, kept_unsynced } = coverage;
    assert!(torn.min(lost_unsynced).min(kept_unsynced) >= crashes / 10, "{coverage:?}");
}

fn crash_repeatedly(seed: u64, coverage: &mut Coverage) {
    let mut rng = Rng::with_seed(seed);
    // With odd seeds, garbage is collected all the time. With even ones, recovery has more to replay.
    let reclaim_delay = if seed % 2 == 1 { Duration::ZERO } else { Duration::MAX };
    let options = RocksOptions { memory_bytes: 1 << 20, reader_threads: 1, reclaim_delay, ..RocksOptions::default() };
    let mut last = Crash::empty();
    start_journal(last.dir.path(), &options);
    // The rows after each commit.
    let mut states = vec![Rows::new()];
    for run in 0..RUNS {
        let context = format!("seed {seed}, run {run}");
        let dir = last.dir.path().to_owned();
        let commits = last.commits;
        let before = states.clone();
        torn_disk::install(Some(TornDisk::after(last, CRASHES_PER_RUN, rng.fork())));
        let (mut parts, recovered) = recover(&dir, &options, commits, &states, &context);
        let during_recovery = torn_disk::with(|disk| disk.crashes()).unwrap();
        states.truncate(recovered + 1);
        write_until_done(&mut parts, &mut states, &mut rng.fork());
        let disk = torn_disk::install(None).unwrap();
        close(parts);

        let mut crashes = disk.into_crashes();
        last = crashes.pop().unwrap();
        for (number, crash) in crashes.iter().enumerate() {
            let states = if number < during_recovery { &before } else { &states };
            let (parts, recovered) = recover(crash.dir.path(), &options, crash.commits, states, &context);
            close(parts);
            coverage.crashes += 1;
            coverage.torn += usize::from(crash.is_torn);
            coverage.lost_unsynced += usize::from(recovered < crash.commits.begun);
            coverage.kept_unsynced += usize::from(recovered > crash.commits.synced);
        }
    }
}

/// Creates a database that has switched to the journal, and has no journal file yet.
fn start_journal(dir: &Path, options: &RocksOptions) {
    let mut parts = open(dir, options, None).unwrap();
    let value = Bytes::from_static(&[keys::LAYOUT_JOURNAL]);
    let layout = RowOp::Put { table: Table::Node, key: keys::layout(), value };
    block_on(parts.device.commit(vec![layout], Durability::Synced)).unwrap();
    close(parts);
}

fn close(RocksParts { device, control }: RocksParts) {
    drop(device);
    block_on(control.close());
}

/// Opens a crashed directory, checks its rows, and returns the number of commits that it kept.
fn recover(
    dir: &Path,
    options: &RocksOptions,
    commits: Commits,
    states: &[Rows],
    context: &str,
) -> (RocksParts, usize) {
    let parts =
        open(dir, options, None).unwrap_or_else(|error| panic!("{context}: a crash looks like damage: {error}"));
    let reader = parts.control.reader();
    let all = ScanLimit { rows: usize::MAX, bytes: u64::MAX };
    let counter = block_on(reader.get(Table::Raft, counter_key())).unwrap();
    let recovered = counter.map_or(0, |row| usize::from_le_bytes(row[..].try_into().unwrap()));
    assert!(recovered >= commits.synced, "{context}: a synced commit is lost: {recovered} of {commits:?} are left");
    assert!(recovered <= commits.begun, "{context}: a lost commit is back: {recovered} after {commits:?}");
    let rows = block_on(reader.scan(Table::Log, vec![0]..vec![0xff], all, Direction::Forward));
    let rows = rows.unwrap_or_else(|error| panic!("{context}: a torn entry is in the log: {error}"));
    let rows: Rows = rows.into_iter().map(|(key, value)| (key.to_vec(), value)).collect();
    assert!(rows == states[recovered], "{context}: a torn entry is in the log after commit {recovered}");
    (parts, recovered)
}

/// The key of the row that counts the commits.
fn counter_key() -> Vec<u8> {
    keys::vote(ReplicaId::new(1))
}

fn write_until_done(parts: &mut RocksParts, states: &mut Vec<Rows>, rng: &mut Rng) {
    // The recovered commits count as synced. A node acts on them, so they must be durable.
    let mut synced = states.len() - 1;
    // The sizes vary between runs, to cover two paths: the writer writes zeros ahead only of small commits, and only
    // entries of 4 KiB or more stay in the journal.
    let entry_bytes_max = if rng.u8(..3) == 0 { 1_500 } else { 12_000 };
    while !torn_disk::with(|disk| disk.is_done()).unwrap() {
        let begun = states.len();
        let mut rows = states.last().unwrap().clone();
        let mut ops: Vec<_> = (0..rng.u8(1..=3)).map(|_| change(&mut rows, entry_bytes_max, rng)).collect();
        ops.push(RowOp::Put { table: Table::Raft, key: counter_key(), value: begun.to_le_bytes().to_vec().into() });
        states.push(rows);
        let durability = if rng.bool() { Durability::Synced } else { Durability::Ordered };
        torn_disk::with(|disk| disk.commits = Commits { synced, begun });
        block_on(parts.device.commit(ops, durability)).unwrap();
        if durability == Durability::Synced {
            synced = begun;
        }
        torn_disk::with(|disk| {
            disk.commits = Commits { synced, begun };
            disk.may_crash(10);
        });
    }
}

/// Appends to, purges or truncates one of two logs.
fn change(rows: &mut Rows, entry_bytes_max: usize, rng: &mut Rng) -> RowOp {
    let replica = ReplicaId::new(rng.u64(1..=2));
    let last = rows.range(keys::entries(replica, 0..u64::MAX)).next_back();
    let next = last.map_or(0, |(key, _)| keys::entry_index(key).unwrap() + 1);
    let removed = match rng.u8(..20) {
        0 => 0..next.saturating_sub(3).max(1),
        1 => next.saturating_sub(2)..u64::MAX,
        _ => {
            let mut value = vec![0; rng.usize(1..entry_bytes_max)];
            rng.fill(&mut value);
            // The first byte must be the format of an entry, because another value could mean a pointer.
            value[0] = 1;
            let key = keys::entry(replica, next);
            let value = Bytes::from(value);
            rows.insert(key.clone(), value.clone());
            return RowOp::Put { table: Table::Log, key, value };
        }
    };
    let removed = keys::entries(replica, removed);
    rows.retain(|key, _| !removed.contains(key));
    RowOp::DeleteRange { table: Table::Log, from: removed.start, to: removed.end }
}
