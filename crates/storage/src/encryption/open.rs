//! Opens a data directory with or without a key file.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use quorate_encryption::KeyFile;

use super::key_set::KeySet;
use super::rotation::{Rotation, now_ms};
use super::{Encryption, convert};
use crate::error::OpenError;
use crate::rocks::RocksOptions;
use crate::storage::Storage;

/// Checks that the key file is usable and opens the directory's keys, without changing anything. Returns true if the
/// directory is encrypted.
///
/// # Errors
/// [`OpenError::Key`] for an unusable, wrong or missing key. Other errors mean that the file `keys` is unreadable.
pub fn check_key_file(dir: &Path, key_file: Option<&Path>) -> Result<bool, OpenError> {
    let masters = key_file.map(|path| load_masters(dir, path)).transpose()?;
    Ok(KeySet::load(dir, masters.as_ref())?.is_some())
}

impl Storage {
    /// Like [`Storage::open_rocks`]. With a key file, the directory is encrypted. An unencrypted one is first copied
    /// into an encrypted one, which takes as long as reading and writing all its rows.
    pub fn open_with_key_file(
        dir: &Path,
        options: &RocksOptions,
        key_file: Option<&Path>,
    ) -> Result<Storage, OpenError> {
        let Some(key_file) = key_file else {
            if convert::was_interrupted(dir) {
                let _lock = lock(dir)?;
                convert::settle(dir).map_err(io_error(dir))?;
            }
            KeySet::load(dir, None)?;
            return Storage::open_database(dir, options, None);
        };
        let masters = load_masters(dir, key_file)?;
        create_private_directory(dir).map_err(io_error(dir))?;
        let locked = lock(dir)?;
        convert::settle(dir).map_err(io_error(dir))?;
        if KeySet::load(dir, Some(&masters))?.is_none() {
            if is_new(dir).map_err(io_error(dir))? {
                KeySet::generate(0, now_ms()).store(dir, masters.current()).map_err(io_error(dir))?;
            } else {
                convert::run(dir, options, key_file, masters.current())?;
            }
        }
        let deleted = || io_error(dir)(io::Error::other("the file keys was deleted during the start"));
        let (keys, master) = KeySet::load(dir, Some(&masters))?.ok_or_else(deleted)?;
        let encryption = Encryption::new(Rotation::new(dir, key_file, master, keys));
        let storage = Storage::open_database(dir, options, Some(encryption.clone()))?;
        if let Err(error) = encryption.start_rotation(locked) {
            convert::block_on(storage.close());
            return Err(io_error(dir)(error));
        }
        Ok(storage)
    }
}

fn load_masters(dir: &Path, key_file: &Path) -> Result<KeyFile, OpenError> {
    KeyFile::load(key_file).map_err(|error| OpenError::Key { dir: dir.to_owned(), why: error.to_string() })
}

/// Locks the directory, so that no other process writes the file `keys` or replaces the database. RocksDB's own lock
/// prevents neither.
fn lock(dir: &Path) -> Result<File, OpenError> {
    let directory = File::open(dir).map_err(io_error(dir))?;
    match directory.try_lock() {
        Ok(()) => Ok(directory),
        Err(TryLockError::WouldBlock) => Err(OpenError::InUse { dir: dir.to_owned() }),
        Err(TryLockError::Error(error)) => Err(io_error(dir)(error)),
    }
}

/// Whether the directory has no part of a database.
fn is_new(dir: &Path) -> io::Result<bool> {
    let has_files = match fs::read_dir(dir.join("db")) {
        Ok(mut files) => files.next().is_some(),
        Err(error) if error.kind() == ErrorKind::NotFound => false,
        Err(error) => return Err(error),
    };
    Ok(!has_files && !dir.join("floor").try_exists()?)
}

pub(super) fn create_private_directory(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

pub(super) fn io_error(dir: &Path) -> impl Fn(io::Error) -> OpenError {
    move |error| OpenError::Io { dir: dir.to_owned(), detail: error.to_string() }
}
