//! Encryption at rest (docs/design/encryption.md). Values are encrypted before they are enqueued, and decrypted after
//! they are read. The journal, RocksDB, garbage collection and the scrubber see only ciphertext. Other nodes get
//! plaintext entries.
//!
//! ```text
//!   storage.key_file ── master key ──▶ DIR/keys ── data keys ──▶ values of rows
//!                                               └─ hash key ───▶ hashes within row keys
//! ```
//!
//! - `cipher` — encrypts and decrypts one value; `reader` — decrypts what a read returns
//! - `key_set` — the file `keys`; `rotation` — replaces master and data keys while the node runs
//! - `open` — opens a directory with or without a key; `convert` — encrypts an existing directory

mod cipher;
mod convert;
mod key_set;
mod open;
mod reader;
mod rotation;

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use aws_lc_rs::cipher::{AES_256, EncryptingKey, UnboundCipherKey};
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quorate_encryption::KeyId;

use self::cipher::Cipher;
pub(crate) use self::cipher::HEADER_BYTES;
pub use self::convert::is_conversion_unfinished;
pub(crate) use self::key_set::KEYS_FILES;
pub use self::open::check_key_file;
pub(crate) use self::reader::DecryptingReader;
use self::rotation::{Rotation, now_ms};
use crate::engine::RowOp;
use crate::storage::Storage;

/// Time between two reads of the key file.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The keys of an encrypted data directory, without their secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EncryptionStatus {
    /// The master key that encrypts the data keys.
    pub master_key: KeyId,
    /// When each data key was created, in ms since 1970. The last one encrypts new rows.
    pub data_keys_created_ms: Vec<u64>,
    /// Why the key file can't be read, or the data keys can't be stored.
    pub problem: Option<String>,
}

/// The keys of an open, encrypted directory.
pub(crate) struct Encryption {
    cipher: RwLock<Arc<Cipher>>,
    hash_key: EncryptingKey,
    keys_id: u64,
    earlier_commits: u64,
    /// The state of key rotation; `None` once the storage is closed. The lock is held during file operations.
    rotation: Mutex<Option<Rotation>>,
    /// The data directory, on which this process holds a file lock while it may write the file `keys`.
    directory: Mutex<Option<File>>,
    status: Mutex<EncryptionStatus>,
}

impl Storage {
    /// Describes the directory's keys; `None` if it isn't encrypted.
    pub fn encryption_status(&self) -> Option<EncryptionStatus> {
        self.encryption().map(|encryption| encryption.status.lock().clone())
    }

    /// Prepares the hash of an id or ordering key for use in a row key. In an encrypted directory, the result can't be
    /// computed from a guessed id without the directory's keys. Different hashes stay different.
    pub(crate) fn keyed_hash(&self, hash: u128) -> u128 {
        let Some(encryption) = self.encryption() else { return hash };
        let mut block = hash.to_be_bytes();
        encryption.encrypt_hash(&mut block);
        u128::from_be_bytes(block)
    }
}

impl Encryption {
    fn new(rotation: Rotation) -> Arc<Encryption> {
        let keys = rotation.keys();
        let hash_key = UnboundCipherKey::new(&AES_256, &keys.hash_key).and_then(EncryptingKey::ecb);
        Arc::new(Encryption {
            cipher: RwLock::new(Arc::new(Cipher::new(keys))),
            hash_key: hash_key.expect("the key has 256 bits"),
            keys_id: keys.id,
            earlier_commits: keys.earlier_commits,
            directory: Mutex::default(),
            status: Mutex::new(rotation.status()),
            rotation: Mutex::new(Some(rotation)),
        })
    }

    /// The id that ties the database to its file `keys`.
    pub(crate) fn keys_id(&self) -> u64 {
        self.keys_id
    }

    /// The number of the last commit before the directory was encrypted. Commit numbers continue from it, so that other
    /// nodes don't take the directory for an older copy.
    pub(crate) fn earlier_commits(&self) -> u64 {
        self.earlier_commits
    }

    /// Encrypts the values of those rows that may hold users' data or secrets.
    pub(crate) fn encrypt(&self, ops: &mut [RowOp]) {
        self.cipher().encrypt(ops);
    }

    /// Encrypts a log row with the data key and nonce from another row's `header`. Reusing a nonce is unsafe, so the
    /// result may only be compared. Never store or send it.
    pub(crate) fn encrypt_for_comparison(&self, header: &[u8], key: &[u8], row: &[u8]) -> Option<Bytes> {
        self.cipher().encrypt_with_header(header.try_into().ok()?, crate::Table::Log, key, row)
    }

    /// Stops the rotation of keys, and unlocks the directory. Waits for a rotation that is under way.
    pub(crate) fn stop_rotation(&self) {
        self.rotation.lock().take();
        if let Some(directory) = self.directory.lock().take() {
            // The lock is released explicitly, because closing the file doesn't release it while a child process has
            // inherited the file.
            let _ = directory.unlock();
        }
    }

    /// Rotates the keys that are due, and starts the thread that continues to do so. Call it before the first write.
    /// `directory` must have been locked before the keys were read.
    fn start_rotation(self: &Arc<Self>, directory: File) -> io::Result<()> {
        *self.directory.lock() = Some(directory);
        self.rotate()?;
        let encryption = Arc::downgrade(self);
        let poll = move || {
            loop {
                thread::sleep(POLL_INTERVAL);
                let Some(encryption) = encryption.upgrade() else { return };
                // A failure is logged and shown in the status. The next poll tries again.
                let _ = encryption.rotate();
            }
        };
        thread::Builder::new().name("quorate-keys".to_owned()).spawn(poll).map(drop)
    }

    fn rotate(&self) -> io::Result<()> {
        let mut rotation = self.rotation.lock();
        let Some(rotation) = &mut *rotation else { return Ok(()) };
        let updated = rotation.update(self.cipher().values(), now_ms());
        if matches!(updated, Ok(true)) {
            *self.cipher.write() = Arc::new(Cipher::new(rotation.keys()));
        }
        *self.status.lock() = rotation.status();
        updated.map(drop)
    }

    fn encrypt_hash(&self, hash: &mut [u8; 16]) {
        self.hash_key.encrypt(hash).expect("a hash is one AES block");
    }

    fn cipher(&self) -> Arc<Cipher> {
        Arc::clone(&self.cipher.read())
    }
}

#[cfg(test)]
mod tests {
    use quorate_encryption::MasterKey;

    use super::key_set::KeySet;
    use super::*;

    #[test]
    fn a_keyed_hash_matches_golden_bytes() {
        let keys = KeySet { hash_key: [3; 32], ..KeySet::generate(0, 0) };
        let encryption = Encryption::new(Rotation::new("dir".as_ref(), "file".as_ref(), MasterKey::generate(), keys));
        let mut hash = 5_u128.to_be_bytes();
        encryption.encrypt_hash(&mut hash);
        assert_eq!(u128::from_be_bytes(hash), 0xf57fc9ead5495194e37607a8721d5c80);
    }
}
