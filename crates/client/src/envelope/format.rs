//! The bytes of an envelope.
//!
//! ```text
//!  "QSE" 1 flags key_id signer_id topic [salt commitment] body [tag] [signature]
//!  └──────────────────── header ────────────────────────┘
//! ```

use std::borrow::Cow;
use std::io::Write as _;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::hkdf;
use flate2::write::DeflateEncoder;
use flate2::{Compression, Decompress, FlushDecompress, Status};

use super::keys::{SealingKey, Signer, SigningKey, is_id};
use super::{invalid, unavailable};
use crate::error::ClientError;

pub(super) const MAGIC: &[u8] = b"QSE";
const VERSION: u8 = 1;

const SEALED: u8 = 1;
const COMPRESSED: u8 = 2;
const SIGNED: u8 = 4;

const SALT_BYTES: usize = 32;
const COMMITMENT_BYTES: usize = 32;
const TAG_BYTES: usize = 16;
const SIGNATURE_BYTES: usize = 64;

/// The limit on the size of data that is compressed. Readers refuse to decompress more.
const UNPACKED_BYTES_MAX: usize = 16 << 20;

const KEY_INFO: &[u8] = b"quorate envelope 1";

/// The inputs of an envelope. It needs a key, a signing key or both.
pub(super) struct Sealing<'a> {
    pub(super) topic: &'a str,
    /// The key, and the message's salt.
    pub(super) key: Option<(&'a SealingKey, [u8; SALT_BYTES])>,
    pub(super) signer: Option<&'a SigningKey>,
    pub(super) compress: bool,
}

/// A well-formed envelope. Nothing in it is verified yet.
pub(super) struct Parsed<'a> {
    pub(super) key_id: Option<&'a str>,
    pub(super) signer_id: Option<&'a str>,
    pub(super) topic: &'a str,
    is_compressed: bool,
    header: &'a [u8],
    salt: &'a [u8],
    commitment: &'a [u8],
    /// The body and its tag.
    body: &'a [u8],
    /// Everything before the signature.
    signed: &'a [u8],
    signature: &'a [u8],
}

impl Sealing<'_> {
    pub(super) fn seal(&self, data: &[u8]) -> Result<Vec<u8>, ClientError> {
        if !is_topic(self.topic) {
            let rule = "1 to 255 printable ASCII characters, without spaces";
            return Err(ClientError::invalid_setting(format!("the topic of an envelope must have {rule}")));
        }
        self.write(data).map_err(|_| unavailable("the cryptographic library failed"))
    }

    fn write(&self, data: &[u8]) -> Result<Vec<u8>, Unspecified> {
        let packed = self.compress.then(|| pack(data)).flatten();
        let body = packed.as_deref().unwrap_or(data);
        let flags = [(self.key.is_some(), SEALED), (packed.is_some(), COMPRESSED), (self.signer.is_some(), SIGNED)];
        let flags: u8 = flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).sum();
        let texts = [self.key.map_or("", |(key, _)| &*key.id), self.signer.map_or("", |key| &*key.id), self.topic];
        let fixed = MAGIC.len() + 2 + SALT_BYTES + COMMITMENT_BYTES + TAG_BYTES + SIGNATURE_BYTES;
        let mut out = Vec::with_capacity(fixed + texts.iter().map(|text| 1 + text.len()).sum::<usize>() + body.len());
        out.extend_from_slice(MAGIC);
        out.extend_from_slice(&[VERSION, flags]);
        for text in texts {
            out.push(u8::try_from(text.len()).map_err(|_| Unspecified)?);
            out.extend_from_slice(text.as_bytes());
        }
        if let Some((key, salt)) = &self.key {
            let (cipher, commitment) = derive(key, salt)?;
            out.extend_from_slice(salt);
            out.extend_from_slice(&commitment);
            let header_bytes = out.len();
            out.extend_from_slice(body);
            let (header, body) = out.split_at_mut(header_bytes);
            let tag = cipher.seal_in_place_separate_tag(nonce(), Aad::from(&*header), body)?;
            out.extend_from_slice(tag.as_ref());
        } else {
            out.extend_from_slice(body);
        }
        if let Some(key) = self.signer {
            let signature = key.pair.try_sign(&out)?;
            out.extend_from_slice(signature.as_ref());
        }
        Ok(out)
    }
}

impl<'a> Parsed<'a> {
    /// Parses bytes that begin with [`MAGIC`].
    pub(super) fn of(bytes: &'a [u8]) -> Result<Self, ClientError> {
        let mut rest = bytes;
        let start = take(&mut rest, MAGIC.len() + 2)?;
        let version = start[MAGIC.len()];
        let flags = start[MAGIC.len() + 1];
        if version != VERSION {
            return Err(invalid(format!("the envelope has version {version}; this SDK reads version {VERSION}")));
        }
        if flags & !(SEALED | COMPRESSED | SIGNED) != 0 || flags & (SEALED | SIGNED) == 0 {
            return Err(invalid(format!("the envelope has the invalid flags {flags}")));
        }

        let is_sealed = flags & SEALED != 0;
        let is_signed = flags & SIGNED != 0;
        let key_id = text(&mut rest, "key id", if is_sealed { is_id } else { str::is_empty })?;
        let signer_id = text(&mut rest, "signer id", if is_signed { is_id } else { str::is_empty })?;
        let topic = text(&mut rest, "topic", is_topic)?;
        let if_sealed = |length| if is_sealed { length } else { 0 };
        let salt = take(&mut rest, if_sealed(SALT_BYTES))?;
        let commitment = take(&mut rest, if_sealed(COMMITMENT_BYTES))?;
        let header = &bytes[..bytes.len() - rest.len()];

        let signature_bytes = if is_signed { SIGNATURE_BYTES } else { 0 };
        take(&mut rest, if_sealed(TAG_BYTES) + signature_bytes)?;
        let (signed, signature) = bytes.split_at(bytes.len() - signature_bytes);

        Ok(Self {
            key_id: is_sealed.then_some(key_id),
            signer_id: is_signed.then_some(signer_id),
            topic,
            is_compressed: flags & COMPRESSED != 0,
            header,
            salt,
            commitment,
            body: &signed[header.len()..],
            signed,
            signature,
        })
    }

    pub(super) fn verify(&self, signer: &Signer) -> Result<(), ClientError> {
        if signer.has_signed(self.signed, self.signature) {
            return Ok(());
        }
        Err(invalid("the signature doesn't match: the message was changed, or signed with another key of this id"))
    }

    /// Decrypts and decompresses the data. `key` is the key of a sealed envelope.
    pub(super) fn data(&self, key: Option<&SealingKey>) -> Result<Vec<u8>, ClientError> {
        let changed = |_| invalid("decryption failed: the message was changed, or sealed with another key of this id");
        let body = match key {
            Some(key) => Cow::Owned(self.decrypt(key).map_err(changed)?),
            None => Cow::Borrowed(self.body),
        };
        if self.is_compressed { unpack(&body) } else { Ok(body.into_owned()) }
    }

    fn decrypt(&self, key: &SealingKey) -> Result<Vec<u8>, Unspecified> {
        let (cipher, commitment) = derive(key, self.salt)?;
        verify_slices_are_equal(&commitment, self.commitment)?;
        let mut body = self.body.to_vec();
        let length = cipher.open_in_place(nonce(), Aad::from(self.header), &mut body)?.len();
        body.truncate(length);
        Ok(body)
    }
}

fn is_topic(text: &str) -> bool {
    (1..=255).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
}

fn take<'a>(rest: &mut &'a [u8], length: usize) -> Result<&'a [u8], ClientError> {
    let (taken, after) = rest.split_at_checked(length).ok_or_else(|| invalid("the envelope is truncated"))?;
    *rest = after;
    Ok(taken)
}

fn text<'a>(rest: &mut &'a [u8], field: &str, is_valid: fn(&str) -> bool) -> Result<&'a str, ClientError> {
    let length = take(rest, 1)?[0];
    let text = str::from_utf8(take(rest, length.into())?).ok().filter(|text| is_valid(text));
    text.ok_or_else(|| invalid(format!("the envelope has an invalid {field}")))
}

/// The length of HKDF's output: a message key and a commitment.
struct DerivedLength;

impl hkdf::KeyType for DerivedLength {
    fn len(&self) -> usize {
        32 + COMMITMENT_BYTES
    }
}

/// Derives a message's cipher and its key commitment.
fn derive(key: &SealingKey, salt: &[u8]) -> Result<(LessSafeKey, [u8; COMMITMENT_BYTES]), Unspecified> {
    let mut derived = [[0; 32]; 2];
    let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&key.secret);
    extracted.expand(&[KEY_INFO], DerivedLength)?.fill(derived.as_flattened_mut())?;
    let [message_key, commitment] = derived;
    Ok((LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &message_key)?), commitment))
}

/// The nonce is constant, because each message has a key of its own.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

/// Compresses data. Returns `None` if that saves nothing, or readers would refuse the length.
fn pack(data: &[u8]) -> Option<Vec<u8>> {
    let length = u32::try_from(data.len()).ok().filter(|_| data.len() <= UNPACKED_BYTES_MAX)?;
    let mut encoder = DeflateEncoder::new(length.to_be_bytes().to_vec(), Compression::default());
    encoder.write_all(data).ok()?;
    encoder.finish().ok().filter(|packed| packed.len() < data.len())
}

fn unpack(body: &[u8]) -> Result<Vec<u8>, ClientError> {
    let (length, stream) = body.split_first_chunk().ok_or_else(|| invalid("the compressed data has no length"))?;
    let length = u32::from_be_bytes(*length) as usize;
    if length > UNPACKED_BYTES_MAX {
        return Err(invalid(format!("the compressed data has {length} bytes; the limit is {UNPACKED_BYTES_MAX}")));
    }
    // One spare byte reveals a stream that is longer than it claims.
    let mut data = Vec::with_capacity(length + 1);
    let mut decoder = Decompress::new(false);
    let status = decoder.decompress_vec(stream, &mut data, FlushDecompress::Finish);
    if matches!(status, Ok(Status::StreamEnd)) && data.len() == length && decoder.total_in() == stream.len() as u64 {
        return Ok(data);
    }
    Err(invalid(format!("the compressed data isn't one DEFLATE stream of {length} bytes")))
}
