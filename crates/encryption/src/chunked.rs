//! Chunked encryption as <https://c2sp.org/chunked-encryption> defines it, with SHA-512 and AES-256-GCM
//! (Cobblestone-256).
//!
//! ```text
//! salt [24] · key commitment [32] · chunks of 16 KiB, each with a tag [16]; the last one is shorter
//! ```

use aws_lc_rs::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::hkdf::{HKDF_SHA512, KeyType, Prk};

use crate::{Secret, aes_gcm};

/// A value that must differ between any two messages under one key.
pub type Salt = [u8; 24];

const CHUNK_BYTES: usize = 16 << 10;
const TAG_BYTES: usize = 16;
const COMMITMENT_BYTES: usize = 32;
const DERIVED_BYTES: usize = size_of::<Secret>() + NONCE_LEN + COMMITMENT_BYTES;
const LABEL: &[u8] = b"c2sp.org/chunked-encryption@v1+AEAD_AES_256_GCM\0";

/// Encrypts `plain`, and appends the result to `out`. Decrypting needs the same `context`.
pub fn encrypt(key: &Secret, salt: &Salt, context: &[u8], plain: &[u8], out: &mut Vec<u8>) {
    let message = MessageKey::derive(key, salt, context);
    let chunks = plain.len() / CHUNK_BYTES + 1;
    out.reserve(salt.len() + COMMITMENT_BYTES + plain.len() + chunks * TAG_BYTES);
    out.extend_from_slice(salt);
    out.extend_from_slice(&message.commitment);
    for number in 0..chunks {
        let start = out.len();
        out.extend_from_slice(&plain[number * CHUNK_BYTES..plain.len().min((number + 1) * CHUNK_BYTES)]);
        let tag = message.cipher.seal_in_place_separate_tag(message.nonce(number), Aad::empty(), &mut out[start..]);
        out.extend_from_slice(tag.expect("a chunk is shorter than the limit of AES-GCM").as_ref());
    }
}

/// Decrypts a whole message. Returns `None` if it was changed or truncated, or has another key or context.
pub fn decrypt(key: &Secret, context: &[u8], encrypted: &[u8]) -> Option<Vec<u8>> {
    let (salt, rest) = encrypted.split_first_chunk()?;
    let (commitment, chunks) = rest.split_first_chunk::<COMMITMENT_BYTES>()?;
    let message = MessageKey::derive(key, salt, context);
    verify_slices_are_equal(commitment, &message.commitment).ok()?;
    // The last chunk is always shorter than a full one, so a message that ends after a full chunk was truncated.
    if chunks.len().is_multiple_of(CHUNK_BYTES + TAG_BYTES) {
        return None;
    }
    let mut plain = Vec::with_capacity(chunks.len());
    for (number, chunk) in chunks.chunks(CHUNK_BYTES + TAG_BYTES).enumerate() {
        let start = plain.len();
        plain.extend_from_slice(chunk);
        let len = message.cipher.open_in_place(message.nonce(number), Aad::empty(), &mut plain[start..]).ok()?.len();
        plain.truncate(start + len);
    }
    Some(plain)
}

/// The values that are derived for one message.
struct MessageKey {
    cipher: LessSafeKey,
    base_nonce: [u8; NONCE_LEN],
    commitment: [u8; COMMITMENT_BYTES],
}

struct DerivedLength;

impl KeyType for DerivedLength {
    fn len(&self) -> usize {
        DERIVED_BYTES
    }
}

impl MessageKey {
    fn derive(key: &Secret, salt: &Salt, context: &[u8]) -> MessageKey {
        let prk = Prk::new_less_safe(HKDF_SHA512, key);
        let info = [LABEL, salt, context];
        let mut bytes = [0; DERIVED_BYTES];
        prk.expand(&info, DerivedLength).and_then(|it| it.fill(&mut bytes)).expect("HKDF yields that many bytes");
        let (key, rest) = bytes.split_first_chunk().expect("the key comes first");
        let (base_nonce, commitment) = rest.split_first_chunk().expect("the nonce follows");
        let commitment = commitment.try_into().expect("the commitment is the rest");
        MessageKey { cipher: aes_gcm(key), base_nonce: *base_nonce, commitment }
    }

    fn nonce(&self, chunk: usize) -> Nonce {
        let mut nonce = self.base_nonce;
        nonce.iter_mut().rev().zip(chunk.to_le_bytes()).for_each(|(byte, counter)| *byte ^= counter);
        Nonce::assume_unique_for_key(nonce)
    }
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::digest::{SHA256, digest};

    use super::*;

    const KEY: Secret = [1; 32];

    fn encrypted(len: usize) -> Vec<u8> {
        let mut out = Vec::new();
        encrypt(&KEY, &[2; 24], b"context", &vec![3; len], &mut out);
        out
    }

    #[test]
    fn a_message_of_three_chunks_matches_its_golden_hash() {
        let hash = digest(&SHA256, &encrypted(2 * CHUNK_BYTES));
        let hex = data_encoding::HEXLOWER.encode(hash.as_ref());
        assert_eq!(hex, "8a32a2f5757150fde3865548631e8ae1bcabfaa88d987658167e85f1230f14fd");
    }

    #[test]
    fn messages_round_trip_at_the_chunk_boundaries() {
        for len in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES] {
            assert_eq!(decrypt(&KEY, b"context", &encrypted(len)), Some(vec![3; len]), "{len}");
        }
    }

    #[test]
    fn changed_truncated_and_reordered_messages_are_refused() {
        let whole = encrypted(2 * CHUNK_BYTES + 5);
        let header = 56;
        let chunk = CHUNK_BYTES + TAG_BYTES;
        assert_eq!(decrypt(&[9; 32], b"context", &whole), None);
        assert_eq!(decrypt(&KEY, b"another", &whole), None);
        for at in [0, 24, header, header + 3, header + chunk, header + 2 * chunk, whole.len() - 1] {
            assert_eq!(decrypt(&KEY, b"context", &whole[..at]), None, "cut at {at}");
            let mut changed = whole.clone();
            changed[at] ^= 1;
            assert_eq!(decrypt(&KEY, b"context", &changed), None, "changed at {at}");
        }
        let mut swapped = whole;
        swapped[header..header + 2 * chunk].rotate_left(chunk);
        assert_eq!(decrypt(&KEY, b"context", &swapped), None);
    }
}
