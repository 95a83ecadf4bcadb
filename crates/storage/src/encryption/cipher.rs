//! [`Cipher`]: AES-256-GCM on the values of rows.
//!
//! ```text
//! format u8 · number of the data key u32 · nonce [12] · ciphertext · tag [16]
//! ```
//!
//! The associated data is the format, the key's number, the table and the row's key. A value is therefore valid only in
//! its own row.

use std::sync::atomic::{AtomicU64, Ordering};

use aws_lc_rs::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use bytes::Bytes;
use quorate_encryption::{aes_gcm, fill_random};

use super::key_set::KeySet;
use crate::engine::{RowOp, Table};
use crate::error::StorageError;
use crate::keys;

/// The first byte of an encrypted value. Both formats differ from the first byte of a pointer into the journal.
const ENCRYPTED: u8 = 0x80;
const COMPRESSED_AND_ENCRYPTED: u8 = 0x81;
const NONCE_AT: usize = 5;
/// Bytes before the ciphertext.
pub(crate) const HEADER_BYTES: usize = NONCE_AT + NONCE_LEN;
const TAG_BYTES: usize = 16;

type Header = [u8; HEADER_BYTES];

/// The data keys of a directory. The last one encrypts.
pub(super) struct Cipher {
    /// The data keys in the order of their numbers, which begin at 1.
    keys: Vec<LessSafeKey>,
    /// The number of values that the last key has encrypted.
    values: AtomicU64,
}

impl Cipher {
    pub(super) fn new(keys: &KeySet) -> Cipher {
        let values = AtomicU64::new(keys.values);
        Cipher { keys: keys.data_keys.iter().map(|key| aes_gcm(&key.secret)).collect(), values }
    }

    pub(super) fn values(&self) -> u64 {
        self.values.load(Ordering::Relaxed)
    }

    pub(super) fn encrypt(&self, ops: &mut [RowOp]) {
        let is_secret = |op: &RowOp| matches!(op, RowOp::Put { table, key, .. } if keys::has_secret_value(*table, key));
        let count = ops.iter().filter(|op| is_secret(op)).count();
        if count == 0 {
            return;
        }
        self.values.fetch_add(count as u64, Ordering::Relaxed);
        // The nonces are random, because a cloned virtual machine would repeat a counter. They are drawn in one call
        // for the whole write.
        let mut nonces = vec![[0; NONCE_LEN]; count];
        fill_random(nonces.as_flattened_mut());
        let mut header = [0; HEADER_BYTES];
        let number = u32::try_from(self.keys.len()).expect("fewer than 2^32 keys fit into memory");
        header[1..NONCE_AT].copy_from_slice(&number.to_le_bytes());
        for (op, nonce) in ops.iter_mut().filter(|op| is_secret(op)).zip(nonces) {
            let RowOp::Put { table, key, value } = op else { continue };
            header[0] = ENCRYPTED;
            header[NONCE_AT..].copy_from_slice(&nonce);
            // Checkpoints are compressed before they are encrypted, because RocksDB can't compress ciphertext.
            if keys::is_checkpoint(*table, key) {
                header[0] = COMPRESSED_AND_ENCRYPTED;
                *value = lz4_flex::block::compress_prepend_size(value).into();
            }
            *value = self.encrypt_with_header(&header, *table, key, value).expect("the last data key exists");
        }
    }

    /// Encrypts a value with the data key and nonce in `header`. Returns `None` if that key is unknown.
    pub(super) fn encrypt_with_header(&self, header: &Header, table: Table, key: &[u8], value: &[u8]) -> Option<Bytes> {
        let mut row = Vec::with_capacity(HEADER_BYTES + value.len() + TAG_BYTES);
        row.extend_from_slice(header);
        let aad = associated_data(header, table, key);
        let sealed = self.key(header)?.seal_out_of_place_append(nonce(header), aad, value, &[], &mut row);
        sealed.expect("a row is shorter than the limit of AES-GCM");
        Some(row.into())
    }

    /// Decrypts a row's value, if it is of a kind that is encrypted. The keys were verified when the directory was
    /// opened, so a value that fails authentication is corrupt.
    pub(super) fn decrypt(&self, table: Table, key: &[u8], row: Bytes) -> Result<Bytes, StorageError> {
        if !keys::has_secret_value(table, key) {
            return Ok(row);
        }
        let corrupt = || {
            let detail = format!("a row of table {} fails authentication: it was changed or moved", table.name());
            StorageError::Corruption { detail }
        };
        let header: Header = *row.first_chunk().ok_or_else(corrupt)?;
        if ![ENCRYPTED, COMPRESSED_AND_ENCRYPTED].contains(&header[0]) {
            return Err(corrupt());
        }
        let Some(cipher) = self.key(&header) else {
            let why = format!("it needs data key {}, which the file keys lacks", key_number(&header));
            return Err(StorageError::malformed(table, why));
        };
        let mut row = Vec::from(row);
        let plain =
            cipher.open_in_place(nonce(&header), associated_data(&header, table, key), &mut row[HEADER_BYTES..]);
        let plain = plain.map_err(|_| corrupt())?;
        if header[0] == COMPRESSED_AND_ENCRYPTED {
            let expanded = lz4_flex::block::decompress_size_prepended(plain);
            return expanded.map(Bytes::from).map_err(|error| StorageError::malformed(table, error.to_string()));
        }
        let end = HEADER_BYTES + plain.len();
        Ok(Bytes::from(row).slice(HEADER_BYTES..end))
    }

    fn key(&self, header: &Header) -> Option<&LessSafeKey> {
        self.keys.get(usize::try_from(key_number(header)).ok()?.checked_sub(1)?)
    }
}

fn key_number(header: &Header) -> u32 {
    u32::from_le_bytes(std::array::from_fn(|at| header[1 + at]))
}

fn nonce(header: &Header) -> Nonce {
    Nonce::assume_unique_for_key(std::array::from_fn(|at| header[NONCE_AT + at]))
}

fn associated_data(header: &Header, table: Table, key: &[u8]) -> Aad<Vec<u8>> {
    Aad::from([&header[..NONCE_AT], &[table as u8], key].concat())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use quorate_model::ReplicaId;

    use super::*;

    fn cipher() -> Cipher {
        let mut keys = KeySet::generate(0, 0);
        keys.data_keys[0].secret = [1; 32];
        Cipher::new(&keys)
    }

    fn encrypted(table: Table, key: &[u8], value: &[u8]) -> Bytes {
        let mut ops = [RowOp::Put { table, key: key.to_vec(), value: Bytes::copy_from_slice(value) }];
        cipher().encrypt(&mut ops);
        let [RowOp::Put { value, .. }] = ops else { panic!("{ops:?}") };
        value
    }

    #[test]
    fn an_encrypted_value_matches_golden_bytes() {
        let header = [0x80, 1, 0, 0, 0, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2];
        let row = cipher().encrypt_with_header(&header, Table::Log, b"key", b"abc").unwrap();
        assert_eq!(format!("{row:x}"), "800100000002020202020202020202020266b4aacaa6b0545c302044970a401707fb8512");
        assert_eq!(cipher().decrypt(Table::Log, b"key", row).unwrap(), b"abc"[..]);
    }

    #[test]
    fn a_value_is_refused_in_another_row_and_after_any_change() {
        let row = encrypted(Table::Log, b"key", b"abc");
        assert_ne!(row, encrypted(Table::Log, b"key", b"abc"), "nonces differ");
        let is_damage = |table, key: &[u8], row| cipher().decrypt(table, key, row).unwrap_err().is_damage();
        assert!(is_damage(Table::Log, b"other", row.clone()) && is_damage(Table::State, b"key", row.clone()));
        assert!(is_damage(Table::Log, b"key", Bytes::from(vec![1; 40])), "plaintext isn't accepted");
        for at in 0..row.len() {
            let mut changed = row.to_vec();
            changed[at] ^= 1;
            // A change to the key's number names a data key that the directory lacks, which isn't reported as damage.
            assert_eq!(is_damage(Table::Log, b"key", changed.into()), !(1..NONCE_AT).contains(&at), "{at}");
            assert!(is_damage(Table::Log, b"key", row.slice(..at)), "{at}");
        }
    }

    #[test]
    fn checkpoints_are_compressed_and_rows_without_secrets_stay_plain() {
        let key = keys::checkpoint(ReplicaId::new(1));
        let checkpoint = vec![7; 10_000];
        let row = encrypted(Table::State, &key, &checkpoint);
        assert!(row[0] == 0x81 && row.len() < 200, "{row:?}");
        assert_eq!(cipher().decrypt(Table::State, &key, row).unwrap(), checkpoint);
        assert_eq!(encrypted(Table::Node, &keys::identity(), b"abc"), b"abc"[..]);
        assert_eq!(encrypted(Table::Node, &keys::credentials(), b"abc").len(), 3 + 33);
    }
}
