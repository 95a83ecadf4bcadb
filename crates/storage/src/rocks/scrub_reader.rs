//! Reads for the scrubber. They bypass the page cache, so they see the disk and evict nothing (docs/design/repair.md).
//!
//! RocksDB chooses direct reads per database, not per read. So the scrubber opens the directory a second time,
//! read-only. That *view* shows the rows that were flushed when it was opened. It serves only to confirm that rows are
//! readable. After any failure the caller repeats the read in the normal way, which finds and repairs the damage.

use std::fs::{self, File};
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};
use std::{io, thread};

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use parking_lot::Mutex;
use rocksdb::{DB, ReadOptions};
use tokio::sync::oneshot;
use tracing::debug;

use super::journal::{self, JournalFiles};
use super::reader::scan;
use super::settings::read_only_options;
use crate::engine::{Direction, ScanLimit, Table};
use crate::error::StorageError;

/// Age at which a view is closed. Its open files keep their disk space after a compaction has deleted them.
const VIEW_AGE_MAX: Duration = Duration::from_secs(30);
const VIEW_OPEN_FILES: i32 = 64;
/// Minimum time between two openings of a view, as a multiple of the time that the last one took.
const PAUSE_FACTOR: u32 = 10;

type Rows = Vec<(Bytes, Bytes)>;

struct Request {
    table: Table,
    range: Range<Vec<u8>>,
    limit: ScanLimit,
    answer: oneshot::Sender<Option<Rows>>,
}

/// The handle of the thread that reads for the scrubber.
pub(super) struct ScrubReader {
    /// The queue, and a channel that closes when the thread has released the database. `None` once closed.
    thread: Mutex<Option<(Sender<Request>, oneshot::Receiver<()>)>>,
}

impl ScrubReader {
    pub(super) fn start(db: &Arc<DB>, files: &Arc<JournalFiles>, direct_io: bool) -> io::Result<ScrubReader> {
        let (requests, queue) = mpsc::channel::<Request>();
        let (end, ended) = oneshot::channel();
        let db = Arc::clone(db);
        let files = Arc::clone(files);
        let mut worker = Worker { db, files, direct_io, view: None, next_open: Instant::now() };
        thread::Builder::new().name("quorate-scrub".to_owned()).spawn(move || {
            loop {
                let received = queue.recv_timeout(VIEW_AGE_MAX);
                worker.view.take_if(|view| view.opened.elapsed() >= VIEW_AGE_MAX);
                match received {
                    Ok(request) => {
                        let rows = worker.read(&request);
                        // The result is dropped if the caller has stopped waiting.
                        let _ = request.answer.send(rows);
                    }
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => break,
                }
            }
            drop(worker);
            drop(end);
        })?;
        Ok(ScrubReader { thread: Mutex::new(Some((requests, ended))) })
    }

    /// See [`EngineControl::scan_disk`](crate::storage::EngineControl::scan_disk).
    pub(super) fn scan(
        &self,
        table: Table,
        range: Range<Vec<u8>>,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Option<Rows>> {
        let (answer, answered) = oneshot::channel();
        if let Some((requests, _)) = &*self.thread.lock() {
            // If the thread has ended, the request is dropped and the caller gets `None`.
            let _ = requests.send(Request { table, range, limit, answer });
        }
        answered.map(|rows| rows.ok().flatten()).boxed()
    }

    /// Finishes the queued reads and stops the thread.
    pub(super) async fn close(&self) {
        let thread = self.thread.lock().take();
        if let Some((requests, ended)) = thread {
            drop(requests);
            let _ = ended.await;
        }
    }
}

struct View {
    db: DB,
    opened: Instant,
    has_failed: bool,
}

struct Worker {
    /// Declared before `db`, so that it closes first.
    view: Option<View>,
    db: Arc<DB>,
    files: Arc<JournalFiles>,
    direct_io: bool,
    next_open: Instant,
}

impl Worker {
    fn read(&mut self, request: &Request) -> Option<Rows> {
        self.open_view();
        match self.view.as_ref().map(|view| self.scan(&view.db, request)) {
            Some(Ok(rows)) => {
                // The log has no gaps, so a view that lacks the first entry is out of date.
                let is_current = |(key, _): &(Bytes, _)| request.table != Table::Log || *key == request.range.start;
                if rows.first().is_some_and(is_current) {
                    return Some(rows);
                }
            }
            // A compaction or the journal's garbage collector has deleted the file.
            Some(Err(error)) if error.to_string().contains("No such file") => self.view = None,
            Some(Err(_)) => self.evict_database(),
            None => {}
        }
        self.scan(&self.db, request).ok()
    }

    fn scan(&self, db: &DB, Request { table, range, limit, .. }: &Request) -> Result<Rows, StorageError> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        let mut resolver = self.files.resolver().with_direct_io(self.direct_io);
        scan(db, options, &mut resolver, *table, range.clone(), *limit, Direction::Forward)
    }

    fn open_view(&mut self) {
        let began = Instant::now();
        // Without a journal, a view would load the whole write-ahead log into memory.
        if self.view.is_some() || began < self.next_open || !self.direct_io || !journal::is_in_use(&self.db) {
            return;
        }
        let mut options = read_only_options();
        options.set_use_direct_reads(true);
        options.set_max_open_files(VIEW_OPEN_FILES);
        options.set_skip_stats_update_on_db_open(true);
        match DB::open_cf_for_read_only(&options, self.db.path(), Table::ALL.map(Table::name), false) {
            Ok(db) => self.view = Some(View { db, opened: Instant::now(), has_failed: false }),
            // A compaction may delete a file during the opening.
            Err(error) => debug!(%error, "the scrubber reads through the page cache until its next attempt"),
        }
        self.next_open = Instant::now() + began.elapsed() * PAUSE_FACTOR;
    }

    /// Drops the database's files from the page cache, so that normal reads find the damage too. All files are dropped,
    /// because RocksDB's errors don't always name the file. Once per view is enough: pages that are read later come
    /// from the disk.
    fn evict_database(&mut self) {
        if self.view.as_mut().is_none_or(|view| std::mem::replace(&mut view.has_failed, true)) {
            return;
        }
        let paths = fs::read_dir(self.db.path()).into_iter().flatten().flatten().map(|entry| entry.path());
        // Never open `LOCK`: closing any handle of a file releases the process's lock on it.
        let data = paths.filter(|path| path.extension().is_some_and(|it| it == "sst" || it == "blob"));
        for file in data.flat_map(File::open) {
            // The error is ignored. If the file stays cached, a later scrub finds the damage again.
            let _ = posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
        }
    }
}
