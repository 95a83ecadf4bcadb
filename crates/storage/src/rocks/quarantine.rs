//! Handles a corrupt data directory: records the damage in a marker file, and moves the old files into a quarantine
//! subdirectory so that a new database can be created.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::encryption::KEYS_FILES;
use crate::error::StorageError;

/// The marker file in which a failed commit records the damage. It is needed because a damaged database usually opens
/// again, and fails only at its next compaction.
const MARKER: &str = "damage";

/// Name prefix of quarantine directories.
const PREFIX: &str = "damaged-";

/// The parts of a data directory, in the order in which they are moved. With this order, the remains of an interrupted
/// move are still detected as damaged.
const PARTS: [&str; 6] = ["journal", "db", KEYS_FILES[0], KEYS_FILES[1], "floor", MARKER];

/// Writes the marker file if a commit failed because of corruption.
pub(super) fn write_marker(dir: &Path, error: &StorageError) {
    if let StorageError::Corruption { detail } = error
        && let Err(error) = fs::write(dir.join(MARKER), detail)
    {
        tracing::warn!(%error, "the damage could not be recorded in the data directory");
    }
}

/// Removes the marker file of an earlier run. A database that is opened despite the marker may never hit that damage
/// again.
pub(super) fn remove_marker(dir: &Path) -> io::Result<()> {
    unless_missing(fs::remove_file(dir.join(MARKER)))
}

/// Returns the damage that stopped the database in `dir` during its last run, if any.
#[must_use]
pub fn recorded_damage(dir: &Path) -> Option<String> {
    fs::read_to_string(dir.join(MARKER)).ok()
}

/// Moves the database in `dir` into a new quarantine subdirectory, and returns its path. No process may have the
/// database open.
///
/// # Errors
/// If a file system operation fails.
pub fn quarantine_database(dir: &Path) -> io::Result<PathBuf> {
    let mut number = 1;
    while dir.join(format!("{PREFIX}{number}")).try_exists()? {
        number += 1;
    }
    let quarantine = dir.join(format!("{PREFIX}{number}"));
    fs::create_dir(&quarantine)?;
    for part in PARTS {
        unless_missing(fs::rename(dir.join(part), quarantine.join(part)))?;
        File::open(&quarantine)?.sync_all()?;
        File::open(dir)?.sync_all()?;
    }
    Ok(quarantine)
}

/// Lists the quarantine directories that [`quarantine_database`] created in `dir`.
#[must_use]
pub fn quarantined_directories(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let quarantine = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(PREFIX));
    let mut directories: Vec<PathBuf> = quarantine.map(|entry| entry.path()).collect();
    directories.sort();
    directories
}

pub(crate) fn unless_missing(done: io::Result<()>) -> io::Result<()> {
    done.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
