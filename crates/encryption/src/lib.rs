//! The parts of encryption at rest that data directories and backups share. It knows neither rows nor backup files.
//!
//! - `key_file` — the operator's file of master keys
//! - `master_key` — one master key, which encrypts (*wraps*) data keys
//! - `chunked` — authenticated encryption of a whole file

pub mod chunked;
mod key_file;
mod master_key;

use std::fmt;

use aws_lc_rs::aead::{AES_256_GCM, LessSafeKey, UnboundKey};
use aws_lc_rs::hmac;

pub use key_file::{KeyFile, KeyFileError, UnwrapError};
pub use master_key::MasterKey;

/// The bytes of a 256-bit key.
pub type Secret = [u8; 32];

/// A fingerprint that names a key and reveals nothing about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyId(pub [u8; 8]);

impl KeyId {
    /// Computes the id of a key.
    pub fn of(secret: &Secret) -> KeyId {
        let hash = derive(secret, &[b"quorate key id"]);
        KeyId(std::array::from_fn(|at| hash[at]))
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", u64::from_be_bytes(self.0))
    }
}

/// Returns bytes from a cryptographically secure generator.
pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    fill_random(&mut bytes);
    bytes
}

/// Like [`random`], for a length that varies.
pub fn fill_random(bytes: &mut [u8]) {
    aws_lc_rs::rand::fill(bytes).expect("the system has a random generator");
}

/// Prepares a key for AES-256-GCM.
pub fn aes_gcm(secret: &Secret) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, secret).expect("the key has 256 bits"))
}

/// Computes HMAC-SHA-256 of the concatenated `parts`.
pub fn derive(secret: &Secret, parts: &[&[u8]]) -> Secret {
    let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, secret));
    parts.iter().for_each(|part| context.update(part));
    context.sign().as_ref().try_into().expect("SHA-256 has 256 bits")
}
