mod erase;
mod pass;
mod sweep;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};
use std::{io, thread};

use parking_lot::{Condvar, Mutex, MutexGuard};
use quorate_model::ReplicaId;
use rocksdb::DB;
use tokio::sync::oneshot;
use tracing::warn;

use self::pass::Pass;
use self::sweep::{Periodic, Schedule};
use super::journal::JournalFiles;
use super::settings::RocksOptions;
use crate::budget::BackgroundBudget;
use crate::engine::{RowOp, Table};
use crate::error::StorageError;
use crate::keys;
use crate::stagger::Stagger;

/// A background thread that frees the disk space of deleted log entries. It collects journal files
/// ([`super::journal::collect`]), then blob files. Blob files take two steps, each run only when needed:
///
/// ```text
///   range deletion ──▶ memtable ─ 1. flush, compact keys ─▶ the blob files of its entries are garbage:
///                                                    files with only garbage are deleted; only keys are rewritten
///                                                    garbage in the other files is counted
///                                2. too much is garbage ─▶ live payloads move to new files
/// ```
///
/// Without step 1, a deletion on an idle node would stay in the memtable indefinitely. Without step 2, a few long-lived
/// entries would pin every file that contains one of them.
pub(super) struct Reclaimer {
    shared: Arc<Shared>,
    ended: Mutex<Option<oneshot::Receiver<()>>>,
}

/// The writer's handle to the reclaimer. The writer reports deleted rows and sealed files through it, and starts
/// passes.
#[derive(Clone)]
pub(super) struct Trims(Arc<Shared>);

/// The channel through which the caller of an erasure gets its outcome.
type ErasureReply = oneshot::Sender<Result<(), StorageError>>;

/// The deleted key range of each replica.
type Trimmed = BTreeMap<ReplicaId, Range<Vec<u8>>>;

struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    /// The longest time that a deletion waits, so that others can share its compaction.
    delay: Duration,
    /// Minimum estimated bytes of deleted entries that justify a compaction. Less is left to the next flush.
    bytes_min: u64,
    /// Maximum bytes that a sweep rewrites in the journal, and in each table.
    sweep_bytes: u64,
    schedule: Mutex<Schedule>,
    budget: BackgroundBudget,
    has_direct_io: bool,
}

/// The parameters of one reclamation pass.
struct Task {
    trimmed: Trimmed,
    force_compaction: bool,
    periodic: Option<Periodic>,
    /// At least one whole replica was deleted.
    follows_deletion: bool,
}

#[derive(Default)]
struct State {
    trimmed: Trimmed,
    /// When the oldest range in `trimmed` was deleted.
    since: Option<Instant>,
    /// At least one whole replica was deleted.
    deleted: bool,
    /// True before the first pass: deletions from before the restart are unknown.
    is_first_pass: bool,
    /// Minimum wait before the next pass, unless replicas were deleted.
    pause: Duration,
    /// Journal files sealed since garbage was last estimated.
    sealed_files: u32,
    /// The last collection of journal files, if it was interrupted.
    unfinished: Option<pass::UnfinishedCollection>,
    periodic: Option<Periodic>,
    /// The caller of an erasure that can't begin yet, because the writer must first seal the open journal file.
    asked_erasure: Option<ErasureReply>,
    /// The caller of the erasure that the next pass runs.
    erasure: Option<ErasureReply>,
    /// Whether the next pass starts without delay.
    is_urgent: bool,
    disk_is_low: bool,
    closing: bool,
}

/// Number of newly sealed journal files at which a pass starts without delay and interrupts the moving of entries.
const SEALED_FILES_MAX: u32 = 8;

/// The longest time that a deletion waits while the disk is short. Publishers are slowed or refused then, so no sealed
/// files would start a pass.
const DELAY_ON_SHORT_DISK: Duration = Duration::from_millis(250);

/// Hourly flushes and sweeps start early by a part of this time, which depends on the node's id. A *sweep* rewrites the
/// files of a small node however little garbage they hold. The time is long enough to separate the nodes' flushes, and
/// leaves half of the usual delay in which further deletions can join a sweep.
const PERIODIC_HEAD_START_MAX: Duration = Duration::from_secs(5);

impl State {
    /// The time between the event at `since` and the pass that it causes. With a stagger, the pass waits for the
    /// node's turn within `delay_max`, because all replicas delete the same entries at the same moment.
    fn delay(&self, since: Instant, delay_max: Duration, stagger: Option<Stagger>) -> Duration {
        if self.is_urgent {
            return Duration::ZERO;
        }

        let delay = match stagger {
            _ if self.sealed_files >= SEALED_FILES_MAX => Duration::ZERO,
            // The first pass examines everything, so it leaves a starting node the whole delay.
            Some(stagger) if !self.is_first_pass => {
                let since_epoch = UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(since.elapsed());
                stagger.until_turn(since_epoch, delay_max)
            }
            _ => delay_max,
        };
        if self.deleted || self.disk_is_low { delay } else { delay.max(self.pause) }
    }
}

impl Trims {
    /// The node's offset in the cycles of background work, once it is known.
    pub(super) fn stagger(&self) -> Option<Stagger> {
        self.0.budget.stagger()
    }

    /// Starts a pass without delay.
    pub(super) fn start_pass(&self) {
        let mut state = self.0.lock();
        state.since.get_or_insert_with(Instant::now);
        state.is_urgent = true;
        self.0.changed.notify_one();
    }

    /// Whether [`Trims::start_periodic_pass`] has work to do.
    pub(super) fn is_periodic_pass_due(&self) -> bool {
        self.0.periodic_work().is_some()
    }

    /// If a periodic flush, a sweep or an erasure is due, calls `seal` to seal the open journal file, and then starts
    /// the pass.
    pub(super) fn start_periodic_pass(
        &self,
        seal: impl FnOnce() -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let Some(work) = self.0.periodic_work() else { return Ok(()) };
        seal()?;
        self.0.schedule().begin(work, Instant::now());
        let mut state = self.0.lock();
        state.periodic = state.periodic.max(Some(work));
        if work == Periodic::Erase {
            state.erasure = state.asked_erasure.take();
        }
        drop(state);
        self.start_pass();
        Ok(())
    }

    /// Schedules a pass: a journal file without large entries is garbage as soon as it is sealed.
    pub(super) fn record_sealed_file(&self) {
        let mut state = self.0.lock();
        state.since.get_or_insert_with(Instant::now);
        state.sealed_files += 1;
        self.0.changed.notify_one();
    }

    /// Records the log ranges that a commit deleted.
    pub(super) fn record(&self, ops: &[RowOp]) {
        for op in ops {
            if let RowOp::DeleteRange { table: Table::Log, from, to } = op
                && let Some(replica) = keys::replica_of(from)
                // Skip truncations of the tail: they are short and are overwritten at once.
                && keys::entry_index(to) != Some(u64::MAX)
            {
                let whole = *to == keys::replica_rows(replica).end;
                self.0.record(replica, from, to, whole);
            }
        }
    }
}

impl Shared {
    fn record(&self, replica: ReplicaId, from: &[u8], to: &[u8], whole: bool) {
        self.schedule().record_deletion(Instant::now());
        let mut state = self.lock();
        let range = state.trimmed.entry(replica).or_insert_with(|| from.to_vec()..to.to_vec());
        range.start = range.start.as_slice().min(from).to_vec();
        range.end = range.end.as_slice().max(to).to_vec();
        state.since.get_or_insert_with(Instant::now);
        state.deleted |= whole;
        self.changed.notify_one();
    }

    /// Blocks until a pass is due. Returns `None` when the storage closes.
    fn next(&self) -> Option<Task> {
        let mut state = self.lock();
        loop {
            if state.closing {
                return None;
            }
            let stagger = self.budget.stagger();
            let delay = if self.budget.disk_is_short() { self.delay.min(DELAY_ON_SHORT_DISK) } else { self.delay };
            let left = state.since.map(|since| state.delay(since, delay, stagger).saturating_sub(since.elapsed()));
            match left {
                Some(Duration::ZERO) => break,
                Some(left) => _ = self.changed.wait_for(&mut state, left),
                None => self.changed.wait(&mut state),
            }
        }
        state.since = None;
        state.is_urgent = false;
        let deleted = std::mem::take(&mut state.deleted);
        let is_first_pass = std::mem::take(&mut state.is_first_pass);
        let trimmed = state.trimmed.clone();
        let periodic = state.periodic.take();
        Some(Task { trimmed, force_compaction: deleted || is_first_pass, periodic, follows_deletion: deleted })
    }

    /// Schedules a failed pass again, after the usual delay.
    fn retry(&self, task: &Task) {
        let mut state = self.lock();
        state.since.get_or_insert_with(Instant::now);
        state.periodic = state.periodic.max(task.periodic);
        state.is_first_pass |= task.force_compaction;
        state.deleted |= task.follows_deletion;
    }

    fn periodic_work(&self) -> Option<Periodic> {
        let (disk_is_low, is_asked) = {
            let state = self.lock();
            (state.disk_is_low, state.asked_erasure.is_some())
        };
        let head_start = self.budget.stagger().map_or(Duration::ZERO, |it| it.offset_in(PERIODIC_HEAD_START_MAX));
        is_asked.then_some(Periodic::Erase).or_else(|| self.schedule().due(Instant::now() + head_start, disk_is_low))
    }

    /// Sleeps, so that other work gets the disk. Fails at once when the storage closes.
    fn rest(&self, time: Duration) -> Result<(), StorageError> {
        let mut state = self.lock();
        self.changed.wait_while_for(&mut state, |state| !state.closing, time);
        if state.closing { Err(StorageError::Closed) } else { Ok(()) }
    }

    fn schedule(&self) -> MutexGuard<'_, Schedule> {
        self.schedule.lock()
    }

    fn is_journal_due(&self) -> bool {
        self.lock().sealed_files >= SEALED_FILES_MAX
    }

    fn is_closing(&self) -> bool {
        self.lock().closing
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl Reclaimer {
    pub(super) fn start(
        db: &Arc<DB>,
        files: Arc<JournalFiles>,
        options: &RocksOptions,
        has_direct_io: bool,
    ) -> io::Result<Reclaimer> {
        // Deletions from before the restart are unknown, so the first pass checks everything.
        let state = State { since: Some(Instant::now()), is_first_pass: true, ..State::default() };
        let shared = Arc::new(Shared {
            state: Mutex::new(state),
            changed: Condvar::new(),
            delay: options.reclaim_delay,
            bytes_min: options.log_buffer_bytes() as u64,
            sweep_bytes: options.sweep_bytes(),
            schedule: Mutex::new(Schedule::new(options.sweep_interval, options.reclaim_delay, Instant::now())),
            budget: BackgroundBudget::default(),
            has_direct_io,
        });

        let (end, ended) = oneshot::channel();
        // The reference is weak, so that this thread doesn't keep the database open after the storage is dropped.
        let db = Arc::downgrade(db);
        let work = Arc::clone(&shared);
        thread::Builder::new().name("quorate-reclaim".to_owned()).spawn(move || {
            while let Some(task) = work.next()
                && let Some(db) = db.upgrade()
            {
                match Pass::begin(&db, &files, &task, &work).run() {
                    Ok(true) => work.lock().trimmed.retain(|replica, range| task.trimmed.get(replica) != Some(range)),
                    Ok(false) => {}
                    Err(StorageError::Closed) => break,
                    // The rows are already deleted; only their space isn't freed yet. The writer detects a failed disk
                    // by itself.
                    Err(error) => {
                        warn!(%error, "the space of deleted entries did not come back yet");
                        work.retry(&task);
                    }
                }
            }
            // The receiver is gone if the storage was dropped without being closed.
            let _ = end.send(());
        })?;
        Ok(Reclaimer { shared, ended: Mutex::new(Some(ended)) })
    }

    pub(super) fn budget(&self) -> &BackgroundBudget {
        &self.shared.budget
    }

    pub(super) fn trims(&self) -> Trims {
        Trims(Arc::clone(&self.shared))
    }

    /// Asks for an erasure. It begins with the writer's next tick.
    pub(super) fn erase(&self) -> oneshot::Receiver<Result<(), StorageError>> {
        let (erased, outcome) = oneshot::channel();
        self.shared.lock().asked_erasure = Some(erased);
        outcome
    }

    pub(super) fn set_disk_is_low(&self, is_low: bool) {
        let mut state = self.shared.lock();
        if !std::mem::replace(&mut state.disk_is_low, is_low) && is_low {
            state.since.get_or_insert_with(Instant::now);
            self.shared.changed.notify_one();
        }
    }

    /// Stops the thread. Running compactions are cancelled, which loses only their work.
    pub(super) async fn close(&self, db: Option<Arc<DB>>) {
        self.shared.lock().closing = true;
        self.shared.changed.notify_one();
        if let Some(db) = db {
            db.cancel_all_background_work(false);
        }
        let ended = self.ended.lock().take();
        if let Some(ended) = ended {
            let _ = ended.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_model::NodeId;

    use super::*;

    const DELAY_MAX: Duration = Duration::from_secs(1_000);

    /// The delays of three nodes after one event, in ascending order.
    fn delays(state: &State) -> [Duration; 3] {
        let since = Instant::now();
        let mut delays = [1, 2, 3].map(|node| state.delay(since, DELAY_MAX, Some(Stagger::of(NodeId::new(node)))));
        delays.sort();
        delays
    }

    #[test]
    fn nodes_start_reclaiming_space_at_different_times_within_the_delay() {
        let [first, second, third] = delays(&State::default());
        assert!((second - first).min(third - second) > DELAY_MAX / 5, "{first:?}, {second:?}, {third:?}");
        assert!(third <= DELAY_MAX, "{third:?}");
    }

    #[test]
    fn reclaiming_starts_at_once_if_it_is_urgent_or_many_journal_files_are_sealed() {
        assert_eq!(delays(&State { is_urgent: true, ..State::default() }), [Duration::ZERO; 3]);
        assert_eq!(delays(&State { sealed_files: SEALED_FILES_MAX, ..State::default() }), [Duration::ZERO; 3]);
    }
}
