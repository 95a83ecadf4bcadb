//! [`Rotation`]: keeps a directory's keys under the first key of the key file, and adds data keys when they are due.

use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fs, io};

use quorate_encryption::{KeyFile, MasterKey, random};
use tracing::{info, warn};

use super::EncryptionStatus;
use super::key_set::{DataKey, KEYS_FILES, KeySet};

/// Age at which a data key is replaced.
const KEY_AGE_MAX_MS: u64 = 7 * 24 * 3_600 * 1_000;
/// The number of encrypted values after which a data key is replaced: a quarter of the number that is safe for AES-GCM
/// with random nonces.
const KEY_VALUES_MAX: u64 = 1 << 30;
/// The count of encrypted values is stored whenever it has grown by this much. A restart forgets at most this many.
const UNSTORED_VALUES_MAX: u64 = 1 << 24;

pub(super) struct Rotation {
    dir: PathBuf,
    key_file: PathBuf,
    master: MasterKey,
    keys: KeySet,
    /// The content that both files with the keys must have.
    stored: Vec<u8>,
    problem: Option<String>,
}

impl Rotation {
    /// Starts from keys that `master` wraps in at least one of the two files in `dir`.
    pub(super) fn new(dir: &Path, key_file: &Path, master: MasterKey, keys: KeySet) -> Rotation {
        let stored = fs::read(dir.join(KEYS_FILES[0])).unwrap_or_default();
        Rotation { dir: dir.to_owned(), key_file: key_file.to_owned(), master, keys, stored, problem: None }
    }

    pub(super) fn keys(&self) -> &KeySet {
        &self.keys
    }

    pub(super) fn status(&self) -> EncryptionStatus {
        EncryptionStatus {
            master_key: self.master.id(),
            data_keys_created_ms: self.keys.data_keys.iter().map(|key| key.created_ms).collect(),
            problem: self.problem.clone(),
        }
    }

    /// Reads the key file, and rewrites the two files with the data keys if the keys change or one of those files is
    /// damaged. `values` is the number of values that the last data key has encrypted. Returns true if a data key was
    /// added. If the key file is unusable, the current master key stays in use.
    pub(super) fn update(&mut self, values: u64, now_ms: u64) -> io::Result<bool> {
        let file = KeyFile::load(&self.key_file);
        let master = file.as_ref().map_or(&self.master, KeyFile::current).clone();
        let updated = self.store(master, values, now_ms);
        let unstored = updated.as_ref().err().map(|error| format!("the file keys can't be written: {error}"));
        let problem = unstored.or(file.err().map(|error| error.to_string()));
        if let Some(problem) = problem.as_ref().filter(|problem| self.problem.as_ref() != Some(*problem)) {
            warn!(problem, "keys can't be rotated; the node continues with its current keys");
        }
        self.problem = problem;
        updated
    }

    fn store(&mut self, master: MasterKey, values: u64, now_ms: u64) -> io::Result<bool> {
        // The difference is absolute, so that a key that was created while the clock was far ahead is replaced too.
        let is_old = self.keys.data_keys.last().is_none_or(|key| key.created_ms.abs_diff(now_ms) >= KEY_AGE_MAX_MS);
        // A new master key gets a new data key, so that the old master key and an old copy of the file `keys` can't
        // decrypt new rows.
        let adds_key = is_old || values >= KEY_VALUES_MAX || master.id() != self.master.id();
        let is_intact = |name: &&str| fs::read(self.dir.join(name)).is_ok_and(|found| found == self.stored);
        if !adds_key && values < self.keys.values + UNSTORED_VALUES_MAX && KEYS_FILES.iter().all(is_intact) {
            return Ok(false);
        }
        let mut keys = KeySet { values, ..self.keys.clone() };
        if adds_key {
            keys.data_keys.push(DataKey { created_ms: now_ms, secret: random() });
            keys.values = 0;
        }
        if master.id() != self.master.id() {
            // The key file is synced before the data keys depend on it, because the operator may have written it a
            // moment ago. Errors are ignored, because not every file system can sync a read-only file.
            let synced = [self.key_file.as_path()].into_iter().chain(self.key_file.parent());
            synced.for_each(|path| _ = fs::File::open(path).and_then(|file| file.sync_all()));
        }
        self.stored = keys.store(&self.dir, &master)?;
        if adds_key {
            info!(master_key = %master.id(), data_key = keys.data_keys.len(), "rotated the keys of the data directory");
        }
        self.keys = keys;
        self.master = master;
        Ok(adds_key)
    }
}

/// The wall clock in ms since 1970. It only decides when a data key is replaced.
pub(super) fn now_ms() -> u64 {
    u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn restart(dir: &Path) -> Rotation {
        let key_file = dir.join("master.key");
        let (keys, master) = KeySet::load(dir, Some(&KeyFile::load(&key_file).unwrap())).unwrap().unwrap();
        Rotation::new(dir, &key_file, master, keys)
    }

    fn directory() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let master = MasterKey::generate();
        fs::write(dir.path().join("master.key"), master.to_line()).unwrap();
        KeySet::generate(0, 0).store(dir.path(), &master).unwrap();
        dir
    }

    #[test]
    fn a_data_key_is_replaced_by_age_and_by_count_also_across_restarts() {
        let dir = directory();
        let update = |values, now_ms| restart(dir.path()).update(values, now_ms).unwrap();
        assert!(!update(KEY_VALUES_MAX - 1, KEY_AGE_MAX_MS - 1));
        assert_eq!(restart(dir.path()).keys.values, KEY_VALUES_MAX - 1);
        assert!(update(KEY_VALUES_MAX, 5));
        assert_eq!(restart(dir.path()).keys.values, 0);
        assert!(!update(0, KEY_AGE_MAX_MS + 4) && update(0, KEY_AGE_MAX_MS + 5));
        assert_eq!(restart(dir.path()).status().data_keys_created_ms, [0, 5, KEY_AGE_MAX_MS + 5]);
    }

    #[test]
    fn a_data_key_is_not_used_until_both_key_files_have_it() {
        let dir = directory();
        let mut rotation = restart(dir.path());
        let copy = dir.path().join(KEYS_FILES[1]);
        fs::remove_file(&copy).unwrap();
        fs::create_dir(&copy).unwrap();
        rotation.update(0, KEY_AGE_MAX_MS).unwrap_err();
        assert_eq!(rotation.keys.data_keys.len(), 1);
        assert!(rotation.status().problem.unwrap().contains("can't be written"));
        fs::remove_dir(&copy).unwrap();
        assert!(rotation.update(0, KEY_AGE_MAX_MS).unwrap());
        assert!(restart(dir.path()).keys == rotation.keys && rotation.problem.is_none());
    }

    #[test]
    fn an_unusable_master_key_file_is_reported_and_data_keys_still_rotate() {
        let dir = directory();
        let mut rotation = restart(dir.path());
        let master = rotation.status().master_key;
        fs::write(dir.path().join("master.key"), "half a k").unwrap();
        assert!(rotation.update(0, KEY_AGE_MAX_MS).unwrap());
        assert_eq!(rotation.status().master_key, master);
        assert!(rotation.status().problem.unwrap().contains("line 1"));
    }
}
