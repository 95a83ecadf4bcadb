//! Group commit: one loop batches the writes of all Raft groups into few fsyncs.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quorate_model::sabotage::{Bug, is_planted};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tracing::error;

use crate::engine::{Durability, LogDevice, RowOp};
use crate::error::StorageError;

/// The number of row operations at which a commit takes no more writes. It is large enough to share an fsync among
/// hundreds of Raft groups, and small enough that the first write of a burst doesn't wait for the last.
const COMMIT_OPS_MAX: usize = 4096;
/// Bytes at which a commit takes no more writes. A single larger write is still committed whole.
const COMMIT_BYTES_MAX: u64 = 8 << 20;

/// Maximum number of deferred row operations that wait for the next write.
const DEFERRED_OPS_MAX: usize = 256;

/// Maximum number of writes that a [`Cork`] holds back.
const CORKED_WRITES_MAX: usize = 256;
/// Maximum bytes that a [`Cork`] holds back.
const CORKED_BYTES_MAX: u64 = 1 << 20;

/// A callback that runs when a write has been committed or has failed. Completions run on the writer, in enqueue order,
/// so they must be short and must not block. After the writer has stopped they run on the enqueuing thread, perhaps
/// under another replica's lock. On an error they must therefore take no storage lock.
pub enum Completion {
    /// No callback.
    None,
    /// A closure that receives the result of the write.
    Call(Box<dyn FnOnce(Result<(), StorageError>) + Send>),
}

impl Completion {
    /// Wraps a closure.
    pub fn call(done: impl FnOnce(Result<(), StorageError>) + Send + 'static) -> Completion {
        Completion::Call(Box::new(done))
    }

    pub(crate) fn run(self, result: Result<(), StorageError>) {
        if let Completion::Call(done) = self {
            done(result);
        }
    }
}

/// Statistics of one commit, for metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchReport {
    /// Writes that shared this commit.
    pub writes: usize,
    /// Row operations in the commit.
    pub ops: usize,
    /// Bytes of keys and values in the commit.
    pub bytes: u64,
    /// Whether the commit ended with an fsync.
    pub synced: bool,
    /// How long the commit took.
    pub duration: Duration,
}

/// The handle that enqueues writes for the writer loop. Enqueuing never waits.
///
/// The queue is deliberately unbounded. The tasks that enqueue also run elections and answer heartbeats, so they must
/// not wait for the disk. Higher layers apply backpressure based on [`LogWriter::queued_bytes`].
#[derive(Clone)]
pub(crate) struct LogWriter {
    queue: mpsc::UnboundedSender<Message>,
    shared: Arc<Shared>,
    failure: watch::Receiver<Option<StorageError>>,
}

struct Write {
    ops: Vec<RowOp>,
    bytes: u64,
    durability: Durability,
    done: Completion,
}

enum Message {
    Writes(Vec<Write>),
    /// Call [`LogDevice::tick`].
    Tick,
    /// Commit what is queued, then stop.
    Close,
}

#[derive(Default)]
struct Shared {
    waiting: Mutex<HeldWrites>,
    queued_bytes: AtomicU64,
    commits: AtomicU64,
    syncs: AtomicU64,
    ops: AtomicU64,
    bytes: AtomicU64,
    observer: OnceLock<Box<dyn Fn(BatchReport) + Send + Sync>>,
}

/// Deferred and corked writes that aren't in the queue yet. The lock is held while they are enqueued, so that no later
/// write overtakes them.
#[derive(Default)]
struct HeldWrites {
    deferred: Deferred,
    is_corked: bool,
    corked: Vec<Write>,
    corked_bytes: u64,
}

/// A guard that holds writes back so that they share one commit, like `TCP_CORK`. The writes are released when the
/// guard is dropped, or when their number or size reaches a limit.
#[must_use = "dropping it lets the writes go"]
pub struct Cork(LogWriter);

impl Drop for Cork {
    fn drop(&mut self) {
        let mut waiting = self.0.waiting();
        assert!(waiting.is_corked, "only one cork exists at a time");
        waiting.is_corked = false;
        self.0.enqueue(waiting);
    }
}

/// Rows that are enqueued together with the next write.
#[derive(Default)]
struct Deferred {
    ops: Vec<RowOp>,
    completions: Vec<Completion>,
}

/// Counters since the writer started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WriterTotals {
    pub(crate) commits: u64,
    pub(crate) syncs: u64,
    pub(crate) ops: u64,
    pub(crate) bytes: u64,
}

impl LogWriter {
    /// Returns the handle and the writer loop. The loop runs on its own thread in production, and as a task in
    /// simulation.
    pub(crate) fn new<D: LogDevice>(device: D) -> (LogWriter, impl Future<Output = ()> + Send + 'static) {
        let (queue, messages) = mpsc::unbounded_channel();
        let (failed, failure) = watch::channel(None);
        let shared = Arc::new(Shared::default());
        let writer = LogWriter { queue, shared: Arc::clone(&shared), failure };
        (writer, writer_loop(FailureSignal { failed }, messages, device, shared))
    }

    /// Enqueues a write. Its completion runs exactly once, also when the writer has failed or is closed.
    pub(crate) fn write(&self, mut ops: Vec<RowOp>, durability: Durability, mut done: Completion) {
        let mut waiting = self.waiting();
        if !waiting.deferred.completions.is_empty() {
            let Deferred { ops: earlier, completions } = std::mem::take(&mut waiting.deferred);
            ops.splice(..0, earlier);
            done = Completion::call(move |result| {
                completions.into_iter().chain([done]).for_each(|done| done.run(result.clone()))
            });
        }
        assert!(waiting.deferred.ops.is_empty(), "a write must not overtake deferred rows");
        assert!(waiting.is_corked || waiting.corked.is_empty(), "writes are held back only while a cork exists");
        let bytes = ops.iter().map(RowOp::len_bytes).sum();
        self.shared.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        waiting.corked.push(Write { ops, bytes, durability, done });
        waiting.corked_bytes += bytes;
        if !waiting.is_corked || waiting.corked.len() >= CORKED_WRITES_MAX || waiting.corked_bytes >= CORKED_BYTES_MAX {
            self.enqueue(waiting);
        }
    }

    /// Starts holding writes back, unless another cork already does.
    pub(crate) fn cork(&self) -> Option<Cork> {
        let was_corked = std::mem::replace(&mut self.waiting().is_corked, true);
        (!was_corked).then(|| Cork(self.clone()))
    }

    /// Sends the corked writes to the writer loop, or fails them if the loop has stopped.
    fn enqueue(&self, mut waiting: MutexGuard<'_, HeldWrites>) {
        if waiting.corked.is_empty() {
            return;
        }
        debug_assert_eq!(waiting.corked_bytes, waiting.corked.iter().map(|write| write.bytes).sum::<u64>());
        waiting.corked_bytes = 0;
        let sent = self.queue.send(Message::Writes(std::mem::take(&mut waiting.corked)));
        drop(waiting);
        if let Err(mpsc::error::SendError(Message::Writes(writes))) = sent {
            let cause = self.failure.borrow().clone();
            self.shared.fail(writes, &cause.unwrap_or(StorageError::Closed));
        }
    }

    fn waiting(&self) -> MutexGuard<'_, HeldWrites> {
        self.shared.waiting.lock()
    }

    /// Keeps rows until the next write, whenever that comes, and commits them with it. That saves waking the writer,
    /// and a system call.
    pub(crate) fn defer(&self, ops: Vec<RowOp>, done: Completion) {
        let mut waiting = self.waiting();
        if waiting.deferred.ops.len() + ops.len() > DEFERRED_OPS_MAX {
            drop(waiting);
            return self.write(ops, Durability::Ordered, done);
        }
        waiting.deferred.ops.extend(ops);
        waiting.deferred.completions.push(done);
    }

    /// Enqueues the deferred rows, if there are any.
    pub(crate) fn flush_deferred(&self) {
        if !self.waiting().deferred.completions.is_empty() {
            self.write(Vec::new(), Durability::Ordered, Completion::None);
        }
    }

    /// Has the loop call [`LogDevice::tick`].
    pub(crate) fn tick(&self) {
        // The send fails only if the loop has already stopped.
        let _ = self.queue.send(Message::Tick);
    }

    /// Commits and syncs the queued writes, then stops the loop. The device has been dropped when this returns.
    pub(crate) async fn close(&self) {
        self.flush_deferred();
        self.enqueue(self.waiting());
        // The send fails only if the loop has already stopped.
        let _ = self.queue.send(Message::Close);
        let mut failure = self.failure.clone();
        while failure.changed().await.is_ok() {}
    }

    /// Bytes enqueued and not yet committed.
    pub(crate) fn queued_bytes(&self) -> u64 {
        self.shared.queued_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn totals(&self) -> WriterTotals {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        WriterTotals {
            commits: read(&self.shared.commits),
            syncs: read(&self.shared.syncs),
            ops: read(&self.shared.ops),
            bytes: read(&self.shared.bytes),
        }
    }

    /// Registers `observer` to be called after every commit. Returns false if an observer is already registered.
    pub(crate) fn observe(&self, observer: Box<dyn Fn(BatchReport) + Send + Sync>) -> bool {
        self.shared.observer.set(observer).is_ok()
    }

    /// Resolves with the first error. Never resolves after a clean close.
    pub(crate) async fn failed(&self) -> StorageError {
        let mut failure = self.failure.clone();
        loop {
            if let Some(error) = failure.borrow_and_update().clone() {
                return error;
            }
            if failure.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}

/// Runs group commit: the writes of all Raft groups that queue up during one commit share the next one. A busy node
/// thus syncs only as often as the disk allows, and no timer delays a write. A [`Cork`] lets a busy caller enqueue
/// several writes at once.
async fn writer_loop<D: LogDevice>(
    // This parameter comes first so that it is dropped last. Its drop ends `LogWriter::close`, after which the device
    // may be opened again.
    signal: FailureSignal,
    mut messages: mpsc::UnboundedReceiver<Message>,
    mut device: D,
    shared: Arc<Shared>,
) {
    while let Some(message) = messages.recv().await {
        let mut batch = Batch::default();
        let mut next = Some(message);
        let mut is_tick_due = false;
        while let Some(message) = next {
            match message {
                Message::Writes(writes) => writes.into_iter().for_each(|write| batch.push(write)),
                Message::Tick => is_tick_due = true,
                Message::Close => {
                    // No more writes are accepted; those already queued are still committed.
                    messages.close();
                    batch.synced = true;
                }
            }
            next = if batch.is_full() { None } else { messages.try_recv().ok() };
        }

        let is_empty = batch.writes.is_empty() && !batch.synced;
        let committed = if is_empty { Ok(()) } else { batch.commit(&mut device, &shared).await };
        if let Err(error) = committed.and_then(|()| if is_tick_due { device.tick() } else { Ok(()) }) {
            // The state of the disk after a failed write or sync is unknown, so nothing is retried.
            error!(%error, "storage failed; no further write is accepted");
            signal.failed.send_replace(Some(error.clone()));
            messages.close();
            while let Some(message) = messages.recv().await {
                if let Message::Writes(writes) = message {
                    shared.fail(writes, &error);
                }
            }
            return;
        }
    }
}

/// Writes that will share one commit.
#[derive(Default)]
struct Batch {
    ops: Vec<RowOp>,
    bytes: u64,
    synced: bool,
    /// The size and completion of each write, in queue order.
    writes: Vec<(u64, Completion)>,
}

impl Batch {
    fn push(&mut self, write: Write) {
        self.ops.extend(write.ops);
        self.bytes += write.bytes;
        self.synced |= write.durability == Durability::Synced;
        self.writes.push((write.bytes, write.done));
    }

    fn is_full(&self) -> bool {
        self.ops.len() >= COMMIT_OPS_MAX || self.bytes >= COMMIT_BYTES_MAX
    }

    async fn commit<D: LogDevice>(self, device: &mut D, shared: &Shared) -> Result<(), StorageError> {
        let mut report = BatchReport {
            writes: self.writes.len(),
            ops: self.ops.len(),
            bytes: self.bytes,
            synced: self.synced,
            duration: Duration::ZERO,
        };
        let durability = if self.synced { Durability::Synced } else { Durability::Ordered };
        let durability = if is_planted(Bug::AckBeforeFsync) { Durability::Ordered } else { durability };
        let started = Instant::now();
        // A write without rows is a barrier. If the batch has only barriers and needs no sync, skip the device: all
        // earlier writes are already committed.
        let nothing_to_do = self.ops.is_empty() && !self.synced;
        let result = if nothing_to_do { Ok(()) } else { device.commit(self.ops, durability).await };
        let result = if is_planted(Bug::FsyncErrorIgnored) { Ok(()) } else { result };
        report.duration = started.elapsed();

        for (bytes, done) in self.writes {
            shared.dequeue(bytes);
            done.run(result.clone());
        }
        if result.is_ok() {
            shared.record(report);
        }
        result
    }
}

impl Shared {
    /// Subtracts a finished write from the queued bytes. An underflow would make backpressure reject all payloads.
    fn dequeue(&self, bytes: u64) {
        let queued = self.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
        assert!(queued >= bytes, "a write of {bytes} bytes finished while only {queued} were queued");
    }

    fn fail(&self, writes: Vec<Write>, error: &StorageError) {
        for write in writes {
            self.dequeue(write.bytes);
            write.done.run(Err(error.clone()));
        }
    }

    fn record(&self, report: BatchReport) {
        self.commits.fetch_add(1, Ordering::Relaxed);
        self.syncs.fetch_add(u64::from(report.synced), Ordering::Relaxed);
        self.ops.fetch_add(report.ops as u64, Ordering::Relaxed);
        self.bytes.fetch_add(report.bytes, Ordering::Relaxed);
        if let Some(observer) = self.observer.get() {
            observer(report);
        }
    }
}

/// Reports a writer failure to the rest of the process, including a panic in a completion or an assertion.
struct FailureSignal {
    failed: watch::Sender<Option<StorageError>>,
}

impl Drop for FailureSignal {
    fn drop(&mut self) {
        // A runtime that shuts down drops the loop without a panic. That isn't a failure.
        if std::thread::panicking() {
            self.failed.send_replace(Some(StorageError::Closed));
        }
    }
}

#[cfg(test)]
#[path = "log_writer_tests.rs"]
mod tests;
