//! openraft's log storage over [`RaftLog`].
//!
//! `append` only enqueues. The entries are readable at once through the tail cache. The log writer reports their
//! durability to openraft in FIFO order, after an fsync that all groups share.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt as _;
use futures::stream::{self, Stream, StreamExt, TryStreamExt};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader};
use openraft_rt::{Watch as _, WatchSender as _};
use quorate_model::PartitionCommand;
use quorate_model::level::command_level;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_storage::{Completion, EntryId, EntryKind, LogEntry, RaftLog, StateStore, StorageError};

use crate::codec;
use crate::runtime::after_ready_tasks;
use crate::runtime::watch::{self, CompactWatch};
use crate::snapshot::PurgeLimit;
use crate::tasks::Tasks;
use crate::types::{Entry, LogId, Types, Vote};

/// Maximum bytes of entries in one AppendEntries request. The last entry may exceed it.
const APPEND_BYTES_MAX: u64 = 1 << 20;
/// Maximum bytes of entries read at once for applying.
const APPLY_BYTES_MAX: u64 = 4 << 20;

/// Delay before a leader tries again to read an entry that is unreadable.
const UNREADABLE_PAUSE: Duration = Duration::from_millis(500);

/// How many entries on each side of an unreadable one are searched for its term.
const NEIGHBOURS_MAX: usize = 16;

/// The damage that made a read of the log fail, and so stopped Raft. openraft erases the type of that error.
pub(crate) type FailedRead = Arc<OnceLock<StorageError>>;

/// Watches the index of the last appended entry.
pub(crate) type LastAppended = watch::Receiver<Option<u64>>;

#[derive(Clone)]
pub(crate) struct LogStore {
    log: RaftLog,
    store: StateStore,
    purge_limit: Arc<PurgeLimit>,
    appended: watch::Sender<Option<u64>>,
    failed_read: FailedRead,
    tasks: Tasks,
}

impl LogStore {
    pub(crate) fn new(log: RaftLog, store: StateStore, purge_limit: Arc<PurgeLimit>, tasks: Tasks) -> Self {
        Self { log, store, purge_limit, appended: CompactWatch::channel(None).0, failed_read: Arc::default(), tasks }
    }

    pub(crate) fn failed_read(&self) -> FailedRead {
        Arc::clone(&self.failed_read)
    }

    pub(crate) fn watch_appends(&self) -> LastAppended {
        self.appended.subscribe()
    }

    async fn read_some(&self, start: u64, end: u64, bytes_max: u64) -> io::Result<Vec<Entry>> {
        let stored = match self.log.cached(start..end, bytes_max) {
            Some(entries) => entries,
            // Boxed, so that reads from the cache don't carry the large future of a disk read.
            None => Box::pin(self.log.read(start..end, bytes_max)).await.map_err(storage_io)?,
        };
        // `RaftLog` reports a gap on disk as an error, so only a bug can fail these.
        if let (Some(first), Some(last)) = (stored.first(), stored.last()) {
            let read = first.id.index..last.id.index + 1;
            assert!(start <= read.start && read.end <= end, "read entries {read:?}, outside {start}..{end}");
            assert_eq!(read.start + stored.len() as u64, read.end, "the entries {read:?} are not contiguous");
        }
        stored.into_iter().map(codec::stored_to_entry).collect()
    }

    /// The id of an unreadable entry that the checkpoint covers, if the entries on both sides prove its term. A wrong
    /// term could make a follower delete committed entries.
    async fn infer_applied_id(&self, index: u64) -> Option<EntryId> {
        let applied = self.store.load_checkpoint().await.ok()??.last_applied.filter(|id| id.index >= index)?;
        let known = [applied, self.log.bounds().purged.unwrap_or(EntryId { term: 0, index: 0 })];
        if let Some(id) = known.into_iter().find(|id| id.index == index) {
            return Some(id);
        }
        let (before, _) = self.first_known((0..index).rev(), known).await.unwrap_or((known[1], None));
        let (after, kind) = self.first_known(index + 1..=applied.index, known).await.unwrap_or((applied, None));
        // The first entry of each term is blank, and no other is.
        let term = match kind {
            _ if before.term == after.term => before.term,
            Some(EntryKind::Blank) if after.term == before.term + 1 => before.term,
            Some(EntryKind::Command | EntryKind::Membership) if after.index == index + 1 => after.term,
            _ => return None,
        };
        Some(EntryId { term, index })
    }

    /// The first of these entries that is readable or `known`, with its kind if it is readable.
    async fn first_known(
        &self,
        indices: impl Iterator<Item = u64>,
        known: [EntryId; 2],
    ) -> Option<(EntryId, Option<EntryKind>)> {
        for index in indices.take(NEIGHBOURS_MAX) {
            if let Ok([entry]) = self.log.read(index..index + 1, 1).await.as_deref()
                && entry.id.index == index
            {
                return Some((entry.id, Some(entry.kind)));
            }
            if let Some(id) = known.iter().find(|id| id.index == index) {
                return Some((*id, None));
            }
        }
        None
    }

    /// Remembers damage in the error of a read that Raft can't do without.
    fn note_failure(&self, error: &io::Error) {
        if let Some(damage) = damage_in(error) {
            self.failed_read.get_or_init(|| damage.clone());
        }
    }

    /// Whether the stored vote is for another replica, which means that this one follows.
    fn follows(&self) -> io::Result<bool> {
        let vote = self.log.vote().map(|bytes| codec::vote_from_bytes(&bytes)).transpose()?;
        Ok(vote.is_some_and(|vote| vote.leader_id.voted_for != self.log.replica().get()))
    }

    /// The range of indexes in the log.
    fn stored_range(&self) -> Range<u64> {
        let bounds = self.log.bounds();
        let first = bounds.purged.map_or(0, |id| id.index + 1);
        first..bounds.last.map_or(first, |id| id.index + 1)
    }
}

fn damage_in(error: &io::Error) -> Option<&StorageError> {
    error.get_ref()?.downcast_ref::<StorageError>().filter(|error| error.is_damage())
}

/// Converts any range to a half-open one.
fn half_open(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(&start) => start,
        Bound::Excluded(&start) => start + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(&end) => end + 1,
        Bound::Excluded(&end) => end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let stored = self.stored_range();
        let wanted = half_open(&range);
        let mut start = wanted.start.max(stored.start);
        let end = wanted.end.min(stored.end);
        let mut entries = Vec::new();
        while start < end {
            let read = self.read_some(start, end, u64::MAX).await;
            // openraft calls this only while it starts, and reads single applied entries only for their ids. A majority
            // must be able to start without an entry whose last good copy was purged.
            if wanted == (start..start + 1)
                && read.as_ref().is_err_and(|error| damage_in(error).is_some())
                && let Some(id) = Box::pin(self.infer_applied_id(start)).await
            {
                return Ok(vec![Entry { log_id: codec::entry_id_to_log_id(id), payload: EntryPayload::Blank }]);
            }
            let some = read.inspect_err(|error| self.note_failure(error))?;
            let Some(last) = some.last() else { break };
            start = last.log_id.index + 1;
            entries.extend(some);
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.log.vote().map(|bytes| codec::vote_from_bytes(&bytes)).transpose()
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let entries = match self.read_some(start, end, APPEND_BYTES_MAX).await {
            // Only replication reads here. Given no entries, it sends a heartbeat and asks again. So the leader keeps
            // serving the other followers until the entry is repaired.
            Err(error) if damage_in(&error).is_some() => {
                Box::pin(tokio::time::sleep(UNREADABLE_PAUSE)).await;
                return Ok(Vec::new());
            }
            read => read?,
        };
        // openraft assumes that the first entry is `start`. After a purge it may be a later one, which would leave a
        // gap.
        match entries.first().map(|entry| entry.log_id.index) {
            Some(first) if first != start => {
                Err(io::Error::other(format!("asked for the entries from {start} on, the log begins at {first}")))
            }
            _ => Ok(entries),
        }
    }

    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        // openraft would count a missing entry as applied. So any gap before the log's end is an error, even a purged
        // entry.
        let Range { start, end } = half_open(&range);
        let end = end.min(self.stored_range().end);
        let store = &*self;
        let chunks = stream::try_unfold(start, move |next| async move {
            if next >= end {
                return Ok(None);
            }
            let entries =
                store.read_some(next, end, APPLY_BYTES_MAX).await.inspect_err(|error| store.note_failure(error))?;
            let expected = next..next + entries.len() as u64;
            if entries.is_empty() || !expected.clone().eq(entries.iter().map(|entry| entry.log_id.index)) {
                return Err(io::Error::other(format!("the log lacks entries of {expected:?}, up to {end}")));
            }
            Ok(Some((stream::iter(entries).map(io::Result::Ok), expected.end)))
        });
        Box::pin(chunks.try_flatten())
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let bounds = self.log.bounds();
        let purged = bounds.purged.map(codec::entry_id_to_log_id);
        Ok(LogState { last_purged_log_id: purged, last_log_id: bounds.last.map(codec::entry_id_to_log_id).or(purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        Box::pin(self.log.save_vote(codec::vote_to_bytes(vote))).await.map_err(storage_io)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.log.save_committed(committed.as_ref().map(codec::log_id_to_entry_id));
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.log.committed().map(codec::entry_id_to_log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<LogEntry> = entries.into_iter().map(codec::entry_to_stored).collect();
        let commands = entries.iter().filter(|entry| entry.kind == EntryKind::Command);
        if commands.clone().any(|entry| PartitionCommand::is_append(&entry.body)) {
            self.log.background_budget().record_publish();
        }
        self.log.admit_level(commands.map(|entry| command_level(&entry.body)).max().unwrap_or_default());
        if is_planted(Bug::FollowersDoNotSync) && self.follows()? {
            self.log.append(entries, Completion::None);
            callback.io_completed(Ok(()));
            return Ok(());
        }
        // The write waits until the tasks that are runnable now have run, so that other groups share its fsync.
        if let Some(cork) = self.log.cork() {
            self.tasks.spawn("raft_write", after_ready_tasks().map(|()| drop(cork)));
        }
        let done = Completion::call(move |result| callback.io_completed(result.map_err(storage_io)));
        let last = entries.last().map(|entry| entry.id.index);
        self.log.append(entries, done);
        self.appended.send_if_different(last);
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        self.log.truncate_after(last_log_id.as_ref().map(codec::log_id_to_entry_id));
        let bounds = self.log.bounds();
        let kept = last_log_id.map(|id| id.index).max(bounds.purged.map(|id| id.index));
        assert!(bounds.last.map(|id| id.index) <= kept, "the log is {bounds:?} after a truncation to {kept:?}");
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let purge_limit = self.purge_limit.get();
        let Some(purge_limit) = purge_limit.filter(|purge_limit| log_id.index <= purge_limit.index) else {
            let why =
                format!("asked to purge the log up to {}, where its snapshot allows {purge_limit:?}", log_id.index);
            return Err(io::Error::other(why));
        };
        // Delete record index rows only when the purge reaches the limit. A shorter purge leaves them to the next one.
        let log_start = purge_limit.log_start.filter(|_| log_id.index == purge_limit.index);
        self.store.purge(&self.log, codec::log_id_to_entry_id(&log_id), log_start);
        let purged = self.log.bounds().purged.map(|id| id.index);
        assert!(purged >= Some(log_id.index), "purged to {purged:?} instead of {}", log_id.index);
        Ok(())
    }
}

/// Wraps a storage error in the `io::Error` that openraft expects, from which it can be downcast.
pub(crate) fn storage_io(error: StorageError) -> io::Error {
    io::Error::other(error)
}
