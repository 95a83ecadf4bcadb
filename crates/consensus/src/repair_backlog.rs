//! Repairs the entries that are known to be unreadable, without waiting for a reader to need them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{self, StreamExt as _};
use quorate_model::ReplicaId;
use quorate_storage::RaftLog;
use tokio::time::{Instant, sleep};

use crate::groups::RaftGroups;

/// Pause after a round that repaired nothing.
const PAUSE: Duration = Duration::from_secs(1);
/// Time after which a replica's turn ends, so that entries without a reachable copy don't delay other replicas.
const TURN: Duration = Duration::from_secs(1);
const REPLICAS_AT_ONCE: usize = 4;
/// Concurrent repairs in one replica. They share a sync.
const ENTRIES_AT_ONCE: usize = 8;

/// The result of one replica's turn.
struct Turn {
    replica: ReplicaId,
    /// The index at which the next turn begins.
    next: u64,
    has_progressed: bool,
}

/// Runs until the future is dropped.
pub(crate) async fn run(groups: &RaftGroups) {
    let mut next: BTreeMap<ReplicaId, u64> = BTreeMap::new();
    loop {
        let mut unreadable = groups.storage().unreadable_entries();
        let open = if unreadable.is_empty() { Vec::new() } else { groups.list() };
        let mut turns = Vec::new();
        for group in open {
            if let Some(indices) = unreadable.remove(&group.replica()) {
                let from = next.get(&group.replica()).copied().unwrap_or(0);
                turns.push(take_turn(group.running().log.clone(), indices, from));
            }
        }
        let turns: Vec<Turn> = stream::iter(turns).buffer_unordered(REPLICAS_AT_ONCE).collect().await;
        next = turns.iter().map(|turn| (turn.replica, turn.next)).collect();
        if !turns.iter().any(|turn| turn.has_progressed) {
            sleep(PAUSE).await;
        }
    }
}

/// Repairs `indices`, beginning at `from` and wrapping around. An entry stays listed if its repair fails.
async fn take_turn(log: RaftLog, indices: BTreeSet<u64>, from: u64) -> Turn {
    let began = Instant::now();
    let mut turn = Turn { replica: log.replica(), next: from, has_progressed: false };
    let indices: Vec<u64> = indices.range(from..).chain(indices.range(..from)).copied().collect();
    for some in indices.chunks(ENTRIES_AT_ONCE) {
        let repairs: Vec<_> = some.iter().map(|index| log.repair(*index)).collect();
        turn.has_progressed |= join_all(repairs).await.iter().any(Result::is_ok);
        turn.next = some.last().map_or(0, |last| last.saturating_add(1));
        if began.elapsed() >= TURN {
            break;
        }
    }
    turn
}
