//! [`KeySet`]: the keys of a data directory, stored in two equal files under a master key.
//!
//! The keys aren't stored as rows, because old versions of a row stay in journal and table files. A retired master key
//! could decrypt them there.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use bytes::{Buf as _, BufMut as _};
use quorate_encryption::{KeyFile, MasterKey, Secret, UnwrapError, random};

use crate::error::OpenError;

/// The two files with the keys. A data key is used only after both files have it, so either file can decrypt every row.
pub(crate) const KEYS_FILES: [&str; 2] = ["keys", "keys.copy"];
/// The file to which new keys are written, before it is renamed to one of [`KEYS_FILES`].
const TEMPORARY: &str = "keys.new";
const PURPOSE: &str = "quorate data directory";
const FORMAT: u8 = 1;

#[derive(Clone, PartialEq, Eq)]
pub(super) struct KeySet {
    /// A random id. The database stores it too, so that the keys of another directory are recognised.
    pub(super) id: u64,
    /// See [`Encryption::earlier_commits`](super::Encryption::earlier_commits).
    pub(super) earlier_commits: u64,
    /// The number of values that the last data key had encrypted when the set was stored.
    pub(super) values: u64,
    /// Encrypts the hashes within row keys. Never changes, because lookups must find old rows.
    pub(super) hash_key: Secret,
    /// The data keys, the oldest first. There is at least one.
    pub(super) data_keys: Vec<DataKey>,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct DataKey {
    pub(super) created_ms: u64,
    pub(super) secret: Secret,
}

impl KeySet {
    pub(super) fn generate(earlier_commits: u64, now_ms: u64) -> KeySet {
        let id = u64::from_le_bytes(random());
        let data_keys = vec![DataKey { created_ms: now_ms, secret: random() }];
        KeySet { id, earlier_commits, values: 0, hash_key: random(), data_keys }
    }

    /// Reads the directory's keys, and returns them with their master key. `None`: it has no keys. Fails with
    /// [`OpenError::Corrupt`] only if every copy is damaged.
    pub(super) fn load(dir: &Path, masters: Option<&KeyFile>) -> Result<Option<(KeySet, MasterKey)>, OpenError> {
        let key_error = |why: String| OpenError::Key { dir: dir.to_owned(), why };
        let mut found = Vec::new();
        let mut failure = None;
        let mut is_damaged = false;
        for name in KEYS_FILES {
            let wrapped = match fs::read(dir.join(name)) {
                Ok(wrapped) => wrapped,
                Err(error) if [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&error.kind()) => continue,
                Err(error) => {
                    failure.get_or_insert(OpenError::Io { dir: dir.to_owned(), detail: format!("{name}: {error}") });
                    continue;
                }
            };
            let masters = masters.ok_or_else(|| key_error("it is encrypted, and no key file is set".to_owned()))?;
            let opened = masters.decrypt(PURPOSE, &wrapped);
            match opened.and_then(|(plain, master)| Ok((KeySet::decode(&plain)?, master.clone()))) {
                Ok(keys) => found.push(keys),
                Err(UnwrapError::Damaged) => is_damaged = true,
                Err(error) => _ = failure.get_or_insert(key_error(error.to_string())),
            }
        }
        match (found.into_iter().max_by_key(|(keys, _)| keys.data_keys.len()), failure) {
            (None, Some(failure)) => Err(failure),
            (None, None) if is_damaged => {
                let detail = "neither of the files keys and keys.copy is intact".to_owned();
                Err(OpenError::Corrupt { dir: dir.to_owned(), detail })
            }
            (found, _) => Ok(found),
        }
    }

    /// Replaces both copies durably, one after the other. Returns their content.
    pub(super) fn store(&self, dir: &Path, master: &MasterKey) -> io::Result<Vec<u8>> {
        let wrapped = master.wrap(PURPOSE, &self.encode());
        let temporary = dir.join(TEMPORARY);
        for name in KEYS_FILES {
            let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
            file.write_all(&wrapped)?;
            file.sync_all()?;
            fs::rename(&temporary, dir.join(name))?;
            File::open(dir)?.sync_all()?;
        }
        Ok(wrapped)
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![FORMAT];
        [self.id, self.earlier_commits, self.values].into_iter().for_each(|number| bytes.put_u64_le(number));
        bytes.put_slice(&self.hash_key);
        for key in &self.data_keys {
            bytes.put_u64_le(key.created_ms);
            bytes.put_slice(&key.secret);
        }
        bytes
    }

    fn decode(mut bytes: &[u8]) -> Result<KeySet, UnwrapError> {
        let number = |bytes: &mut &[u8]| bytes.try_get_u64_le().map_err(|_| UnwrapError::Damaged);
        let secret = |bytes: &mut &[u8]| {
            let mut secret = Secret::default();
            bytes.try_copy_to_slice(&mut secret).map(|()| secret).map_err(|_| UnwrapError::Damaged)
        };
        let bytes = &mut bytes;
        match bytes.try_get_u8().map_err(|_| UnwrapError::Damaged)? {
            FORMAT => {}
            other => return Err(UnwrapError::Format(other)),
        }
        let id = number(bytes)?;
        let earlier_commits = number(bytes)?;
        let values = number(bytes)?;
        let mut keys = KeySet { id, earlier_commits, values, hash_key: secret(bytes)?, data_keys: Vec::new() };
        while keys.data_keys.is_empty() || !bytes.is_empty() {
            keys.data_keys.push(DataKey { created_ms: number(bytes)?, secret: secret(bytes)? });
        }
        Ok(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_set_matches_golden_bytes() {
        let data_keys = vec![DataKey { created_ms: 6, secret: [7; 32] }];
        let keys = KeySet { id: 2, earlier_commits: 3, values: 4, hash_key: [5; 32], data_keys };
        let number = |number: u64| number.to_le_bytes();
        let golden = [&[1][..], &number(2), &number(3), &number(4), &[5; 32], &number(6), &[7; 32]].concat();
        assert_eq!(keys.encode(), golden);
        assert!(KeySet::decode(&golden) == Ok(keys));
        assert!((0..golden.len()).all(|len| KeySet::decode(&golden[..len]) == Err(UnwrapError::Damaged)));
        assert!(KeySet::decode(&[2]) == Err(UnwrapError::Format(2)));
    }
}
