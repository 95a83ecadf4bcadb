//! The keys of envelopes. Their `Debug` shows no secret.

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};

use super::unavailable;
use crate::error::ClientError;

const ID_BYTES_MAX: usize = 64;

/// A secret that encrypts and decrypts messages.
#[derive(Clone)]
pub struct SealingKey {
    pub(super) id: Arc<str>,
    pub(super) secret: [u8; 32],
}

/// A writer's private Ed25519 key.
#[derive(Clone)]
pub struct SigningKey {
    pub(super) id: Arc<str>,
    pub(super) pair: Arc<Ed25519KeyPair>,
    seed: [u8; 32],
}

/// A writer that readers trust: its name and its public Ed25519 key.
#[derive(Debug, Clone)]
pub struct Signer {
    pub(super) name: Arc<str>,
    public_key: [u8; 32],
}

impl SealingKey {
    /// A key of 32 random bytes. Envelopes carry its id.
    ///
    /// # Errors
    /// `INVALID_SETTING` unless the id has 1 to 64 letters, digits, dots, underscores and hyphens.
    pub fn new(id: &str, secret: [u8; 32]) -> Result<Self, ClientError> {
        Ok(Self { id: checked("key id", id)?.into(), secret })
    }

    /// The arguments of [`new`](Self::new): the id and the secret.
    #[must_use]
    pub fn parts(&self) -> (&str, &[u8; 32]) {
        (&self.id, &self.secret)
    }
}

impl SigningKey {
    /// The key of an Ed25519 seed. Envelopes carry its id.
    ///
    /// # Errors
    /// As [`SealingKey::new`].
    pub fn new(id: &str, seed: &[u8; 32]) -> Result<Self, ClientError> {
        let pair = Ed25519KeyPair::from_seed_unchecked(seed).map_err(|_| unavailable("the seed is no Ed25519 key"))?;
        Ok(Self { id: checked("signer id", id)?.into(), pair: Arc::new(pair), seed: *seed })
    }

    /// The arguments of [`new`](Self::new): the id and the secret seed.
    #[must_use]
    pub fn parts(&self) -> (&str, &[u8; 32]) {
        (&self.id, &self.seed)
    }

    /// The public key, for [`Signer::new`].
    #[must_use]
    pub fn public_key(&self) -> [u8; 32] {
        let mut public_key = [0; 32];
        public_key.copy_from_slice(self.pair.public_key().as_ref());
        public_key
    }
}

impl Signer {
    /// A signer with the name that [`Opener::signed_by`](crate::Opener::signed_by) matches.
    ///
    /// # Errors
    /// As [`SealingKey::new`], for the name.
    pub fn new(name: &str, public_key: [u8; 32]) -> Result<Self, ClientError> {
        Ok(Self { name: checked("signer name", name)?.into(), public_key })
    }

    /// The arguments of [`new`](Self::new): the name and the public key.
    #[must_use]
    pub fn parts(&self) -> (&str, &[u8; 32]) {
        (&self.name, &self.public_key)
    }

    pub(super) fn has_signed(&self, bytes: &[u8], signature: &[u8]) -> bool {
        UnparsedPublicKey::new(&ED25519, &self.public_key).verify(bytes, signature).is_ok()
    }
}

impl fmt::Debug for SealingKey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("SealingKey").field("id", &self.id).finish_non_exhaustive()
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("SigningKey").field("id", &self.id).finish_non_exhaustive()
    }
}

pub(super) fn is_id(text: &str) -> bool {
    (1..=ID_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// Validates an id. The error doesn't quote it, because it may be a secret in the wrong field.
pub(super) fn checked<'a>(field: &str, text: &'a str) -> Result<&'a str, ClientError> {
    if is_id(text) {
        return Ok(text);
    }
    let rule = format!("1 to {ID_BYTES_MAX} letters, digits, dots, underscores and hyphens");
    Err(ClientError::invalid_setting(format!("a {field} must have {rule}")))
}

pub(super) fn random<const N: usize>() -> Result<[u8; N], ClientError> {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|_| unavailable("the system has no source of random bytes"))?;
    Ok(bytes)
}
