//! [`MasterKey`]: wraps data keys.
//!
//! ```text
//! 01 · id of the master key [8] · nonce [12] · ciphertext · tag [16] · SHA-256 of the preceding bytes [32]
//! ```
//!
//! The checksum needs no key, so damaged bytes are never mistaken for a wrong key, nor a wrong key for damage.

use aws_lc_rs::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};

use crate::{KeyId, Secret, aes_gcm, derive, random};

const FORMAT: u8 = 1;

/// A key that the operator keeps, and that encrypts only other keys.
#[derive(Clone)]
pub struct MasterKey(Secret);

/// The fields of wrapped bytes whose checksum is correct.
pub(crate) struct Wrapped<'a> {
    pub(crate) format: u8,
    pub(crate) master: KeyId,
    nonce: [u8; NONCE_LEN],
    ciphertext: &'a [u8],
}

impl MasterKey {
    /// Creates a random key.
    pub fn generate() -> MasterKey {
        MasterKey(random())
    }

    /// Parses 64 hexadecimal digits.
    pub(crate) fn parse(line: &str) -> Option<MasterKey> {
        let bytes = HEXLOWER_PERMISSIVE.decode(line.as_bytes()).ok()?;
        Some(MasterKey(bytes.try_into().ok()?))
    }

    /// Returns the secret as a line of a key file.
    pub fn to_line(&self) -> String {
        HEXLOWER.encode(&self.0)
    }

    /// The key's id.
    pub fn id(&self) -> KeyId {
        KeyId::of(&self.0)
    }

    /// Encrypts `plain`. Only [`KeyFile::decrypt`](crate::KeyFile::decrypt) with the same `purpose` decrypts it.
    pub fn wrap(&self, purpose: &str, plain: &[u8]) -> Vec<u8> {
        self.wrap_with_nonce(purpose, plain, random())
    }

    /// Hashes `data` under this key, so that the result reveals nothing to anybody who lacks the key.
    pub fn hash(&self, purpose: &str, data: &[u8]) -> Secret {
        derive(&derive(&self.0, &[purpose.as_bytes()]), &[data])
    }

    pub(crate) fn wrap_with_nonce(&self, purpose: &str, plain: &[u8], nonce: [u8; NONCE_LEN]) -> Vec<u8> {
        let mut ciphertext = plain.to_vec();
        self.cipher(purpose)
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut ciphertext)
            .expect("keys are shorter than the limit of AES-GCM");
        let mut wrapped = [&[FORMAT][..], &self.id().0, &nonce, &ciphertext].concat();
        let checksum = digest(&SHA256, &wrapped);
        wrapped.extend_from_slice(checksum.as_ref());
        wrapped
    }

    pub(crate) fn decrypt(&self, purpose: &str, wrapped: &Wrapped<'_>) -> Option<Vec<u8>> {
        let nonce = Nonce::assume_unique_for_key(wrapped.nonce);
        let mut buffer = wrapped.ciphertext.to_vec();
        Some(self.cipher(purpose).open_in_place(nonce, Aad::empty(), &mut buffer).ok()?.to_vec())
    }

    fn cipher(&self, purpose: &str) -> LessSafeKey {
        aes_gcm(&derive(&self.0, &[purpose.as_bytes()]))
    }
}

impl<'a> Wrapped<'a> {
    /// Returns `None` if the bytes are damaged.
    pub(crate) fn parse(bytes: &'a [u8]) -> Option<Wrapped<'a>> {
        let (fields, checksum) = bytes.split_last_chunk::<SHA256_OUTPUT_LEN>()?;
        let (&format, rest) = fields.split_first().filter(|_| digest(&SHA256, fields).as_ref() == checksum)?;
        let (master, rest) = rest.split_first_chunk()?;
        let (nonce, ciphertext) = rest.split_first_chunk()?;
        Some(Wrapped { format, master: KeyId(*master), nonce: *nonce, ciphertext })
    }

    pub(crate) fn has_known_format(&self) -> bool {
        self.format == FORMAT
    }
}
