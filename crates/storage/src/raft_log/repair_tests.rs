#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::stream;
use parking_lot::Mutex;

use super::*;
use crate::{EntryKind, SimDisk, TailCacheLimits};

const REPLICA: ReplicaId = ReplicaId::new(70_000);
const FETCH_TIME: Duration = Duration::from_secs(1);

/// Mock peers that give the answers which the test has set, for any index.
#[derive(Clone, Default)]
struct Peers(Arc<Mutex<Vec<Fetched>>>);

impl EntrySource for Peers {
    fn fetch(&self, _: u64) -> BoxStream<'static, Fetched> {
        let delayed = |answer| async move {
            tokio::time::sleep(FETCH_TIME).await;
            answer
        };
        stream::iter(self.0.lock().clone()).then(delayed).boxed()
    }
}

fn entry(term: u64, index: u64) -> LogEntry {
    LogEntry { id: EntryId { term, index }, kind: EntryKind::Command, body: format!("{term}/{index}").into() }
}

fn copy(term: u64, index: u64, is_committed: bool) -> Fetched {
    Fetched::Entry { entry: entry(term, index), is_committed }
}

struct Fixture {
    disk: SimDisk,
    storage: Storage,
    peers: Peers,
    log: RaftLog,
}

async fn open(storage: &Storage, peers: &Peers) -> Result<RaftLog, StorageError> {
    RaftLog::open_with_source(storage, REPLICA, TailCacheLimits { bytes: 0 }, Some(Box::new(peers.clone()))).await
}

impl Fixture {
    /// Entries 0 to 3 are of term 1, and 4 to 7 of term 3. The entry `damaged` is unreadable.
    async fn new(committed: u64, damaged: u64, answers: &[Fetched]) -> Fixture {
        let disk = SimDisk::new(|| Duration::ZERO);
        let peers = Peers(Arc::new(Mutex::new(answers.to_vec())));
        let storage = disk.open(Path::new("simulated")).unwrap();
        let log = open(&storage, &peers).await.unwrap();
        let own = |index| entry(if index < 4 { 1 } else { 3 }, index);
        log.append((0..8).map(own).collect(), Completion::None);
        log.save_committed(Some(own(committed).id));
        storage.commit(Vec::new()).await.unwrap();
        disk.damage_entry(REPLICA, damaged);
        Fixture { disk, storage, peers, log }
    }
}

#[tokio::test(start_paused = true)]
async fn repair_accepts_a_peers_entry_only_if_it_is_provably_identical() {
    for (committed, index, answer, is_taken) in [
        (7, 3, copy(1, 3, true), true),
        (0, 2, copy(1, 2, false), true),
        (0, 7, copy(3, 7, false), true),
        // The peer has a deposed leader's entry, where this log has a committed one.
        (7, 3, copy(2, 3, false), false),
        // The peer has the committed entry, where this log has a deposed leader's.
        (3, 5, copy(4, 5, true), false),
        (3, 4, copy(1, 4, true), false),
        (7, 2, copy(1, 1, true), false),
    ] {
        let it = Fixture::new(committed, index, &[Fetched::Missing, answer.clone()]).await;
        let read = it.log.read(0..8, u64::MAX).await;
        assert_eq!(read.map(|entries| entries.len()).ok(), is_taken.then_some(8), "{answer:?}");
        assert_eq!(it.storage.damaged().borrow().is_empty(), is_taken, "{answer:?}");
        assert_eq!(it.storage.damage_counts().repaired_entries, u64::from(is_taken));
    }
}

#[tokio::test(start_paused = true)]
async fn a_repair_is_durable() {
    let it = Fixture::new(7, 2, &[copy(1, 2, true)]).await;
    let read = it.log.read_applied(&[5, 2], u64::MAX).await.unwrap();
    assert_eq!(read, [Some(entry(3, 5)), Some(entry(1, 2))]);
    it.disk.crash();
    let log = open(&it.disk.open(Path::new("simulated")).unwrap(), &Peers::default()).await.unwrap();
    assert_eq!(log.read(2..3, u64::MAX).await.unwrap(), [entry(1, 2)]);
}

#[tokio::test(start_paused = true)]
async fn a_replica_needs_a_rebuild_only_while_no_peer_can_have_the_entry() {
    let it = Fixture::new(7, 2, &[]).await;
    for (answer, unreadable, damaged) in
        [(Fetched::Unreachable, 1, 0), (Fetched::Missing, 1, 1), (copy(1, 2, true), 0, 0)]
    {
        *it.peers.0.lock() = vec![answer];
        assert_eq!(it.log.repair(2).await.is_ok(), unreadable == 0);
        let counts = it.storage.damage_counts();
        assert_eq!((counts.unreadable_entries, counts.damaged_replicas), (unreadable, damaged));
    }
}

#[tokio::test(start_paused = true)]
async fn an_entry_that_is_removed_during_its_fetch_is_not_written_back() {
    let removals: [fn(&RaftLog); 3] =
        [|log| log.truncate_after(Some(entry(3, 4).id)), |log| _ = log.purge(entry(3, 6).id), RaftLog::close];
    for remove in removals {
        let it = Fixture::new(0, 5, &[copy(3, 5, false)]).await;
        let (repaired, ()) = tokio::join!(it.log.repair(5), async {
            tokio::time::sleep(FETCH_TIME / 2).await;
            remove(&it.log);
        });
        assert_eq!(repaired.ok().flatten(), None);
        it.storage.written().await.unwrap();
        assert!(read(&it.storage, REPLICA, 5).await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn opening_repairs_either_end_of_the_log() {
    for (term, index) in [(1, 0), (3, 7)] {
        let it = Fixture::new(7, index, &[Fetched::Unreachable]).await;
        assert!(open(&it.storage, &it.peers).await.err().unwrap().is_damage());
        assert!(it.storage.has_damage(REPLICA) && it.storage.damaged().borrow().is_empty());
        *it.peers.0.lock() = vec![copy(term, index, true)];
        assert_eq!(open(&it.storage, &it.peers).await.unwrap().bounds(), it.log.bounds());
        assert!(!it.storage.has_damage(REPLICA));
    }
}

#[tokio::test(start_paused = true)]
async fn a_scrub_continues_after_an_entry_that_it_cannot_repair() {
    let it = Fixture::new(7, 2, &[copy(3, 6, true), Fetched::Unreachable]).await;
    it.disk.damage_entry(REPLICA, 6);
    let mut scrub = it.log.scrub(0);
    while scrub.step().await.unwrap().is_some() {}
    assert_eq!(it.storage.unreadable_entries(), [(REPLICA, [2].into())].into());
    assert_eq!(it.storage.damage_counts().repaired_entries, 1);
}
