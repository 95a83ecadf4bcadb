use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::{io, thread};

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rocksdb::{DB, ReadOptions};
use tokio::sync::oneshot;

use super::Families;
use super::journal::{self, JournalFiles, Resolver};
use crate::engine::{Direction, RowReader, ScanLimit, Table, get_many};
use crate::error::StorageError;

type Job = Box<dyn FnOnce(&DB, &mut Resolver<'_>) + Send>;

/// A pool of dedicated read threads, so that a slow disk never delays a heartbeat.
pub(super) struct RocksReader {
    /// The job queue; `None` once closed. Each caller waits for its read, which limits the queue's length.
    jobs: Mutex<Option<Sender<Job>>>,
    ended: Mutex<Vec<oneshot::Receiver<()>>>,
}

impl RocksReader {
    pub(super) fn start(db: &Arc<DB>, files: &Arc<JournalFiles>, threads: usize) -> io::Result<RocksReader> {
        let (jobs, queue) = mpsc::channel();
        let queue = Arc::new(Mutex::new(queue));
        let mut ended = Vec::new();
        for number in 0..threads.max(1) {
            let (end, at_end) = oneshot::channel();
            let queue = Arc::clone(&queue);
            let db = Arc::clone(db);
            let files = Arc::clone(files);
            thread::Builder::new().name(format!("quorate-read-{number}")).spawn(move || {
                while let Some(job) = next_job(&queue) {
                    job(&db, &mut files.resolver());
                }
                drop(db);
                // The receiver is gone if the storage was dropped without being closed.
                let _ = end.send(());
            })?;
            ended.push(at_end);
        }
        Ok(RocksReader { jobs: Mutex::new(Some(jobs)), ended: Mutex::new(ended) })
    }

    /// Finishes the queued reads and stops the threads.
    pub(super) async fn close(&self) {
        drop(self.jobs.lock().take());
        let ended = std::mem::take(&mut *self.ended.lock());
        for thread in ended {
            let _ = thread.await;
        }
    }

    /// See [`EngineControl::has_checksum_of`](crate::storage::EngineControl::has_checksum_of).
    pub(super) fn has_checksum_of(&self, key: Vec<u8>, entry: Bytes) -> BoxFuture<'static, bool> {
        let compare = self.run(move |db, _| {
            let row = db.get_pinned_cf(Families::of(db)?.get(Table::Log), &key)?;
            Ok(row.is_some_and(|row| journal::points_at(&row, &entry)))
        });
        compare.map(|is_equal| is_equal.unwrap_or(false)).boxed()
    }

    /// See [`EngineControl::unchecked_prefix`](crate::storage::EngineControl::unchecked_prefix).
    pub(super) fn unchecked_prefix(&self, key: Vec<u8>, len: usize) -> BoxFuture<'static, Option<Vec<u8>>> {
        let read = self.run(move |db, resolver| {
            let row = db.get_pinned_cf(Families::of(db)?.get(Table::Log), &key)?;
            Ok(row.and_then(|row| resolver.unchecked_prefix(&row, len)))
        });
        read.map(|prefix| prefix.ok().flatten()).boxed()
    }

    fn run<T: Send + 'static>(
        &self,
        read: impl Fn(&DB, &mut Resolver<'_>) -> Result<T, StorageError> + Send + 'static,
    ) -> BoxFuture<'static, Result<T, StorageError>> {
        let (answer, answered) = oneshot::channel();
        let job: Job = Box::new(move |db, resolver| {
            // The result is dropped if the caller has stopped waiting.
            let _ = answer.send(retry_unreadable(|| read(db, resolver)));
        });
        if let Some(jobs) = &*self.jobs.lock() {
            // If no thread is left, the job is dropped and the caller gets `Closed`.
            let _ = jobs.send(job);
        }
        async move { answered.await.unwrap_or(Err(StorageError::Closed)) }.boxed()
    }
}

impl RowReader for RocksReader {
    fn get(&self, table: Table, key: Vec<u8>) -> BoxFuture<'static, Result<Option<Bytes>, StorageError>> {
        self.run(move |db, resolver| {
            let row = db.get_pinned_cf(Families::of(db)?.get(table), &key)?;
            row.map(|row| resolver.value(table, &row)).transpose()
        })
    }

    fn get_many(
        &self,
        table: Table,
        keys: Vec<Vec<u8>>,
        bytes_max: u64,
    ) -> BoxFuture<'static, Result<Vec<Option<Bytes>>, StorageError>> {
        self.run(move |db, resolver| {
            let family = Families::of(db)?.get(table);
            get_many(keys.iter(), bytes_max, |key| {
                db.get_pinned_cf(family, key)?.map(|row| resolver.value(table, &row)).transpose()
            })
        })
    }

    fn scan(
        &self,
        table: Table,
        range: Range<Vec<u8>>,
        limit: ScanLimit,
        direction: Direction,
    ) -> BoxFuture<'static, Result<Vec<(Bytes, Bytes)>, StorageError>> {
        self.run(move |db, resolver| {
            if table == Table::Log && matches!(direction, Direction::Forward) && limit.rows > 1 {
                journal::prefetch(db, resolver.files, range.clone(), limit.bytes);
            }
            scan(db, ReadOptions::default(), resolver, table, range.clone(), limit, direction)
        })
    }
}

/// Repeats a read that failed with `EIO`. A second failure is reported as corruption: a bad sector returns an error,
/// not wrong bytes.
fn retry_unreadable<T>(mut read: impl FnMut() -> Result<T, StorageError>) -> Result<T, StorageError> {
    // RocksDB passes on only the C library's text. These are the texts of glibc and musl.
    let is_eio = |detail: &str| detail.contains("Input/output error") || detail.contains("I/O error");
    match read() {
        Err(StorageError::Io { detail }) if is_eio(&detail) => match read() {
            Err(StorageError::Io { detail }) if is_eio(&detail) => Err(StorageError::Corruption { detail }),
            second => second,
        },
        first => first,
    }
}

pub(super) fn scan(
    db: &DB,
    mut options: ReadOptions,
    resolver: &mut Resolver<'_>,
    table: Table,
    range: Range<Vec<u8>>,
    limit: ScanLimit,
    direction: Direction,
) -> Result<Vec<(Bytes, Bytes)>, StorageError> {
    let mut rows = Vec::new();
    if range.start >= range.end {
        return Ok(rows);
    }

    options.set_iterate_lower_bound(range.start);
    options.set_iterate_upper_bound(range.end);
    let mut cursor = db.raw_iterator_cf_opt(Families::of(db)?.get(table), options);
    match direction {
        Direction::Forward => cursor.seek_to_first(),
        Direction::Backward | Direction::LastOfEachPrefix(_) => cursor.seek_to_last(),
    }

    let mut bytes = 0;
    while rows.len() < limit.rows.max(1)
        && let Some((key, value)) = cursor.item()
    {
        let value = resolver.value(table, value)?;
        bytes += value.len() as u64;
        let key = Bytes::copy_from_slice(key);
        rows.push((key.clone(), value));
        if bytes >= limit.bytes {
            break;
        }
        match direction {
            Direction::Forward => cursor.next(),
            Direction::Backward => cursor.prev(),
            Direction::LastOfEachPrefix(length) => {
                let prefix = &key[..length.min(key.len())];
                // This tries one step back before it seeks, because a step is cheaper, and many prefixes have only one
                // row.
                cursor.prev();
                if cursor.key().is_some_and(|earlier| earlier.starts_with(prefix)) {
                    cursor.seek_for_prev(prefix);
                }
            }
        }
    }

    // An iterator that hits corruption looks exhausted. Only its status shows the error.
    cursor.status()?;
    Ok(rows)
}

fn next_job(queue: &Mutex<Receiver<Job>>) -> Option<Job> {
    queue.lock().recv().ok()
}

#[cfg(test)]
mod tests {
    use nix::errno::Errno;

    use super::*;

    #[test]
    fn only_a_repeated_eio_is_reported_as_corruption() {
        let read = |errors: &[Errno]| {
            let mut errors = errors.iter().map(|errno| io::Error::from(*errno).to_string());
            let read = || errors.next().map_or(Ok(()), |detail| Err(StorageError::Io { detail }));
            retry_unreadable(read).map_err(|error| error.is_damage())
        };
        assert_eq!(read(&[Errno::EIO]), Ok(()));
        assert_eq!(read(&[Errno::EIO, Errno::EIO]), Err(true));
        assert_eq!(read(&[Errno::EMFILE, Errno::EMFILE]), Err(false));
    }
}
