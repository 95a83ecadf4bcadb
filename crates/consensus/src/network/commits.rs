//! Delays the commit index that a leader sends to its followers.
//!
//! No publisher or subscriber waits for a follower to apply a partition's entries, so the leader sends the commit index
//! later and less often (docs/design/raft.md):
//! - After sending entries, a session waits for the next ones instead of announcing their commit in a request of its
//!   own.
//! - In a steady flow of small entries, only some requests raise the commit index. The follower then applies several
//!   entries at once.

use std::pin::Pin;
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use openraft_rt::WatchReceiver as _;
use tokio::time::{Instant, Sleep, sleep};

use crate::codec::entry_bytes;
use crate::log_store::LastAppended;
use crate::types::{LogId, Types};

/// The shortest and the longest time for both of these delays. In between, they grow with the follower's round trip,
/// and so with the load.
const DELAY_MIN: Duration = Duration::from_millis(20);
const DELAY_MAX: Duration = Duration::from_millis(500);
/// How many round trips a session waits for more entries. That is enough for a publisher to serve its other partitions,
/// and to send again. With only four, and keys that are spread over many partitions, most entries need a second request
/// for their commit.
const WAIT_ROUND_TRIPS: u32 = 12;
/// Round trips after which the next request raises the commit index at the latest.
const RAISE_ROUND_TRIPS: u32 = 8;
/// Bytes of entries after which the commit index is raised at once, so that the follower applies them from its tail
/// cache.
const RAISE_BYTES: usize = 16 << 10;

/// Delays the commit index for one replication session.
pub(super) struct CommitPacer {
    appended: LastAppended,
    /// The timer for `wait_for_entries`. It is reused, because moving a timer to a later time is cheaper than setting a
    /// new one.
    timer: Pin<Box<Sleep>>,
    /// The commit index last sent to the follower, and when.
    last_sent: Option<(LogId, Instant)>,
    bytes_since_sent: usize,
}

impl CommitPacer {
    pub(super) fn new(appended: LastAppended) -> Self {
        Self { appended, timer: Box::pin(sleep(Duration::ZERO)), last_sent: None, bytes_since_sent: 0 }
    }

    /// Repeats the previous commit index in a request until a time or byte limit is reached. Only requests with
    /// uncommitted entries qualify, because their commit triggers another request.
    pub(super) fn delay_commit(&mut self, request: &mut AppendEntriesRequest<Types>, round_trip: Duration) {
        let now = Instant::now();
        self.bytes_since_sent += request.entries.iter().map(entry_bytes).sum::<usize>();
        let has_uncommitted = request.entries.last().map(|entry| entry.log_id) > request.leader_commit;
        if let Some((commit, sent_at)) = self.last_sent
            && has_uncommitted
            && self.bytes_since_sent < RAISE_BYTES
            && now < sent_at + delay(round_trip, RAISE_ROUND_TRIPS)
        {
            request.leader_commit = Some(commit);
        } else {
            self.last_sent = request.leader_commit.map(|commit| (commit, now));
            self.bytes_since_sent = 0;
        }
    }

    /// Waits until the log no longer ends at the entry `sent`, or until it is time to announce the commit by itself.
    pub(super) async fn wait_for_entries(&mut self, sent: u64, round_trip: Duration) {
        self.timer.as_mut().reset(Instant::now() + delay(round_trip, WAIT_ROUND_TRIPS));
        while *self.appended.borrow_and_update() == Some(sent) {
            tokio::select! {
                biased;
                changed = self.appended.changed() => if changed.is_err() { return },
                () = &mut self.timer => return,
            }
        }
    }
}

fn delay(round_trip: Duration, times: u32) -> Duration {
    round_trip.saturating_mul(times).clamp(DELAY_MIN, DELAY_MAX)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use openraft::EntryPayload;
    use openraft_rt::{Watch as _, WatchSender as _};
    use quorate_storage::EntryId;

    use super::*;
    use crate::codec::entry_id_to_log_id;
    use crate::runtime::watch::CompactWatch;
    use crate::types::{Command, Entry, Vote};

    const ROUND_TRIP: Duration = Duration::from_millis(10);

    /// Returns the commit index that is sent with the entries, each an index and a size.
    fn sent_commit(pacer: &mut CommitPacer, commit: u64, entries: &[(u64, usize)]) -> Option<u64> {
        let id = |index| entry_id_to_log_id(EntryId { term: 1, index });
        let entry = |&(index, bytes): &(u64, usize)| Entry {
            log_id: id(index),
            payload: EntryPayload::Normal(Command(Bytes::from(vec![0; bytes]))),
        };
        let entries = entries.iter().map(entry).collect();
        let leader_commit = Some(id(commit));
        let mut request = AppendEntriesRequest { vote: Vote::new(1, 1), prev_log_id: None, entries, leader_commit };
        pacer.delay_commit(&mut request, ROUND_TRIP);
        request.leader_commit.map(|id| id.index)
    }

    #[tokio::test(start_paused = true)]
    async fn the_commit_index_sent_to_followers_advances_after_enough_time_or_bytes() {
        let mut pacer = CommitPacer::new(CompactWatch::channel(None).1);
        assert_eq!(sent_commit(&mut pacer, 1, &[(2, 10)]), Some(1));
        sleep(Duration::from_millis(79)).await;
        assert_eq!(sent_commit(&mut pacer, 2, &[(3, 10)]), Some(1));
        sleep(Duration::from_millis(1)).await;
        assert_eq!(sent_commit(&mut pacer, 3, &[(4, 10)]), Some(3));
        assert_eq!(sent_commit(&mut pacer, 4, &[(5, RAISE_BYTES - 1)]), Some(3));
        assert_eq!(sent_commit(&mut pacer, 5, &[(6, 1)]), Some(5));
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_without_uncommitted_entries_has_the_newest_commit_index() {
        let mut pacer = CommitPacer::new(CompactWatch::channel(None).1);
        assert_eq!(sent_commit(&mut pacer, 1, &[(2, 10)]), Some(1));
        assert_eq!(sent_commit(&mut pacer, 2, &[]), Some(2), "no entries");
        assert_eq!(sent_commit(&mut pacer, 4, &[(3, 10), (4, 10)]), Some(4), "a follower that catches up");
    }

    #[tokio::test(start_paused = true)]
    async fn replication_waits_for_new_entries_only_after_sending_the_whole_log() {
        let (log, appended) = CompactWatch::channel(Some(7));
        let mut pacer = CommitPacer::new(appended);
        let mut waited_ms = async |sent, round_trip_ms| {
            let began = Instant::now();
            pacer.wait_for_entries(sent, Duration::from_millis(round_trip_ms)).await;
            began.elapsed().as_millis()
        };
        assert_eq!(waited_ms(6, 10).await, 0);
        assert_eq!([waited_ms(7, 10_000).await, waited_ms(7, 10).await, waited_ms(7, 1).await], [500, 120, 20]);
        let append = async {
            sleep(Duration::from_millis(3)).await;
            log.send(Some(8)).is_ok()
        };
        assert_eq!(tokio::join!(waited_ms(7, 10), append), (3, true));
        drop(log);
        assert_eq!(waited_ms(8, 10).await, 0, "the group has stopped");
    }
}
