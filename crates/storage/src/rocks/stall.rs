//! Writes that don't hang on a full disk.
//!
//! RocksDB stops writes while its flushes are behind. If a flush then runs out of space, a write that is already
//! waiting gets no error. It blocks until space is freed, while the node looks healthy to its peers. So writes wait in
//! a retry loop here instead.

use std::thread;
use std::time::{Duration, Instant};

use rocksdb::{DB, ErrorKind, WriteBatch, WriteOptions};

use crate::error::StorageError;

/// Pause before a stopped write is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(1);

/// How long writes may stay stopped after a background error. RocksDB reports a failed flush to the next write, but not
/// a compaction that ran out of space.
const STOP_AFTER_ERROR_MAX: Duration = Duration::from_secs(30);

/// Writes a batch. Waits while RocksDB has stopped writes, and fails if RocksDB can't recover.
pub(super) fn write(db: &DB, batch: WriteBatch, mut options: WriteOptions) -> Result<(), StorageError> {
    let is_nonzero = |property: &str| db.property_int_value(property).map(|value| value.unwrap_or_default() > 0);
    let began = Instant::now();
    options.set_no_slowdown(true);
    loop {
        // Write a copy, because a rejected write also consumes its batch.
        match db.write_opt(WriteBatch::from_data(batch.data()), &options) {
            Err(error) if error.kind() == ErrorKind::Incomplete => {}
            done => return Ok(done?),
        }
        if !is_nonzero("rocksdb.is-write-stopped")? {
            // Writes are only throttled, not stopped. So this write blocks in RocksDB, because retries would count
            // against the allowed rate.
            options.set_no_slowdown(false);
            return Ok(db.write_opt(batch, &options)?);
        }
        if began.elapsed() > STOP_AFTER_ERROR_MAX && is_nonzero("rocksdb.background-errors")? {
            let detail = format!("the database has stopped writes for {STOP_AFTER_ERROR_MAX:?}; see db/LOG");
            return Err(StorageError::DiskFull { detail });
        }
        thread::sleep(RETRY_PAUSE);
    }
}

/// Like [`write()`], bypassing RocksDB's write-ahead log.
pub(super) fn write_without_wal(db: &DB, batch: WriteBatch) -> Result<(), StorageError> {
    let mut options = WriteOptions::default();
    options.disable_wal(true);
    write(db, batch, options)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::path::Path;
    use std::sync::mpsc;

    use rocksdb::Options;

    use super::*;

    const BUFFER_BYTES: usize = 64 << 10;

    fn open(dir: &Path) -> DB {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_write_buffer_size(BUFFER_BYTES);
        DB::open(&options, dir).unwrap()
    }

    /// Writes more than a whole write buffer, so that flushes fall behind.
    fn fill_buffer(db: &DB, key: u8) -> Result<(), StorageError> {
        let mut batch = WriteBatch::default();
        batch.put([key], vec![key; 16 * BUFFER_BYTES]);
        write_without_wal(db, batch)
    }

    #[test]
    fn stalled_writes_resume_when_flushes_catch_up() {
        let dir = tempfile::tempdir().unwrap();
        let db = open(dir.path());
        (0..20).for_each(|key| fill_buffer(&db, key).unwrap());
        assert!((0..20).all(|key| db.get([key]).unwrap() == Some(vec![key; 16 * BUFFER_BYTES])));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_stopped_write_fails_when_the_flush_runs_out_of_space() {
        let dir = tempfile::tempdir().unwrap();
        let db = open(dir.path());
        for number in 1..500 {
            std::os::unix::fs::symlink("/dev/full", dir.path().join(format!("{number:06}.sst"))).unwrap();
        }
        let (sender, outcome) = mpsc::channel();
        let writer = thread::spawn(move || sender.send((0..20).try_for_each(|key| fill_buffer(&db, key))));
        let outcome = outcome.recv_timeout(Duration::from_secs(20)).expect("the write doesn't hang");
        assert!(matches!(outcome, Err(StorageError::DiskFull { .. })), "{outcome:?}");
        writer.join().unwrap().unwrap();
    }
}
