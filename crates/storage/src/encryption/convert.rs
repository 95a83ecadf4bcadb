//! Encrypts an existing data directory: copies every row into a new database, and then replaces the old files.
//!
//! ```text
//!   1. DIR/encrypting/ gets keys, db/, journal/ and floor       after a crash: deleted, and nothing has changed
//!   2. DIR/db is renamed to DIR/encrypting/replaced             the commit point
//!   3. the new parts move into DIR; DIR/encrypting is deleted   after a crash: continued, without needing a key
//! ```
//!
//! Rows aren't rewritten in place, because their old versions would stay in the files for an unknown time.

use std::error::Error;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::{io, panic, thread};

use quorate_encryption::MasterKey;
use tracing::info;

use super::Encryption;
use super::key_set::{KEYS_FILES, KeySet};
use super::open::{create_private_directory, io_error};
use super::rotation::{Rotation, now_ms};
use crate::engine::{Direction, RowOp, ScanLimit, Table};
use crate::error::{OpenError, StorageError};
use crate::keys;
use crate::rocks::{RocksOptions, unless_missing};
use crate::storage::Storage;

/// The subdirectory of the new database.
const STAGING: &str = "encrypting";
/// The name of the old `db/` within [`STAGING`].
const REPLACED: &str = "replaced";
const PARTS: [&str; 5] = [KEYS_FILES[0], KEYS_FILES[1], "journal", "floor", "db"];

/// Limits of one commit.
const STEP: ScanLimit = ScanLimit { rows: 16_384, bytes: 8 << 20 };
/// Bytes between two progress messages.
const PROGRESS_BYTES: u64 = 4 << 30;

/// Encrypts the unencrypted database in `dir`. The caller holds the directory's lock.
pub(super) fn run(dir: &Path, options: &RocksOptions, key_file: &Path, master: &MasterKey) -> Result<(), OpenError> {
    // Two databases share the node's limits.
    let memory_bytes = options.memory_bytes / 2;
    let open_files = options.open_files / 2;
    let options = RocksOptions { memory_bytes, open_files, ..*options };
    let old = Storage::open_database(dir, &options, None)?;
    info!(dir = %dir.display(), "encrypting the data directory; the node starts when all rows are copied");
    let copied = copy(&old, dir, &options, key_file, master);
    block_on(old.close());
    let committed = copied.and_then(|()| Ok(fs::rename(dir.join("db"), dir.join(STAGING).join(REPLACED))?));
    settle(dir).map_err(io_error(dir))?;
    // A failure is never reported as damage, because the node may be able to repair the rows when it runs without a
    // key.
    committed.map_err(|error| {
        let detail = format!(
            "it can't be encrypted, and stays unencrypted: {error}. Remove storage.key_file to start the node, or \
             replace the node by a new one with a key"
        );
        OpenError::Io { dir: dir.to_owned(), detail }
    })?;
    info!(dir = %dir.display(), master_key = %master.id(), "encrypted the data directory");
    Ok(())
}

pub(super) fn was_interrupted(dir: &Path) -> bool {
    dir.join(STAGING).exists()
}

/// Whether a conversion was interrupted after its commit point. The directory can't be read until it is opened.
pub fn is_conversion_unfinished(dir: &Path) -> bool {
    dir.join(STAGING).join(REPLACED).exists()
}

/// Completes a conversion that has passed its commit point. Deletes the files of a conversion that hasn't.
pub(super) fn settle(dir: &Path) -> io::Result<()> {
    let staging = dir.join(STAGING);
    if staging.join(REPLACED).try_exists()? {
        let sync = || [dir, &staging].into_iter().try_for_each(|directory| File::open(directory)?.sync_all());
        sync()?;
        for part in PARTS {
            if staging.join(part).try_exists()? {
                // A rename replaces a file, but not a directory that has files.
                if dir.join(part).is_dir() {
                    fs::remove_dir_all(dir.join(part))?;
                }
                fs::rename(staging.join(part), dir.join(part))?;
                sync()?;
            }
        }
    }
    unless_missing(fs::remove_dir_all(staging))
}

fn copy(
    old: &Storage,
    dir: &Path,
    options: &RocksOptions,
    key_file: &Path,
    master: &MasterKey,
) -> Result<(), Box<dyn Error>> {
    for part in ["db", "journal"] {
        let found = fs::symlink_metadata(dir.join(part))?;
        if found.is_symlink() || found.dev() != fs::metadata(dir)?.dev() {
            return Err(format!("{part}/ is a link or a mount point").into());
        }
    }
    let staging = dir.join(STAGING);
    let keys = KeySet::generate(old.synced_commit(), now_ms());
    create_private_directory(&staging)?;
    keys.store(&staging, master)?;
    let encryption = Encryption::new(Rotation::new(&staging, key_file, master.clone(), keys));
    let new = Storage::open_database(&staging, options, Some(encryption.clone()))?;
    Ok(block_on(async {
        let copied = copy_rows(old, &new, &encryption).await;
        new.close().await;
        copied
    })?)
}

async fn copy_rows(old: &Storage, new: &Storage, encryption: &Encryption) -> Result<(), StorageError> {
    let mut bytes = 0;
    for table in Table::ALL {
        let mut from = Vec::new();
        loop {
            // The end of the range sorts after every key.
            let rows = old.reader().scan(table, from..vec![0xff; 64], STEP, Direction::Forward).await?;
            let Some((last, _)) = rows.last() else { break };
            // A key with a zero appended is the next possible key.
            from = [&last[..], &[0]].concat();
            let puts = rows.into_iter().filter(|(key, _)| !keys::is_engine_row(table, key)).map(|(key, value)| {
                let mut key = key.to_vec();
                if let Some(hash) = keys::hash_in(table, &mut key) {
                    encryption.encrypt_hash(hash);
                }
                RowOp::Put { table, key, value }
            });
            let puts: Vec<RowOp> = puts.collect();
            let before: u64 = bytes;
            bytes += puts.iter().map(RowOp::len_bytes).sum::<u64>();
            new.commit(puts).await?;
            if bytes / PROGRESS_BYTES > before / PROGRESS_BYTES {
                info!(copied_bytes = bytes, "encrypting the data directory");
            }
        }
    }
    Ok(())
}

/// Waits for storage operations. They run on a new thread, because the caller's thread may belong to a runtime.
pub(super) fn block_on<T: Send>(work: impl Future<Output = T> + Send) -> T {
    let ended = thread::scope(|scope| scope.spawn(|| futures::executor::block_on(work)).join());
    ended.unwrap_or_else(|panicked| panic::resume_unwind(panicked))
}
