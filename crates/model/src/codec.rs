//! Encodes commands, replies, checkpoints and the cluster map: a format-version byte, then the value in bincode, with a
//! size limit.
//!
//! Only this file names the encoding, so that it can be replaced here. Record batches don't use it. The only client
//! input that it decodes are subscription snapshots and imported positions, which a broker encoded.
//!
//! The encoding identifies fields and enum variants by position, so changing an encoded type needs a new version byte.
//! A new variant at the end of an enum leaves older values readable. Commands that contain it need a new tag, because
//! older replicas can't read them ([`crate::level`]).

use bincode::de::{Decode, Decoder};
use bincode::error::DecodeError;
use bincode::serde::Compat;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::limits::CHECKPOINT_BYTES_MAX;

// The decoder *claims* memory for each number and each length prefix before it reads or allocates. Its limit grows with
// the input, so a forged length prefix can't cause an allocation that is much larger than the input.

/// Maximum bytes of memory that valid input needs per encoded byte: a `u128` takes 16, and may encode as one.
const CLAIM_PER_BYTE: usize = 16;
/// Minimum memory limit of the decoder, so that short, truncated input is reported as truncated.
const CLAIM_MIN: usize = 64 << 10;
/// Input up to this size may allocate at most [`CLAIM_SMALL`] bytes. Don't change either number: replicas of all
/// versions must agree on which commands can be decoded.
const SMALL_BYTES: usize = 1 << 20;
const CLAIM_SMALL: usize = 8 * SMALL_BYTES;
const CLAIM_MAX: usize = 8 * CHECKPOINT_BYTES_MAX;

/// Decodes `T` within the memory limit that the decoder's context holds. bincode's own limit must be a constant, so
/// that is set to [`CLAIM_MAX`], and the part that this input may not use is claimed before decoding begins.
struct Limited<T>(T);

impl<T: DeserializeOwned> Decode<usize> for Limited<T> {
    fn decode<D: Decoder<Context = usize>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let unavailable = CLAIM_MAX - *decoder.context();
        decoder.claim_bytes_read(unavailable)?;
        <Compat<T> as Decode<usize>>::decode(decoder).map(|value| Limited(value.0))
    }
}

/// Encodes the version byte, followed by `value`.
pub(crate) fn encode<T: Serialize>(version: u8, value: &T) -> Bytes {
    let mut out = vec![version];
    bincode::serde::encode_into_std_write(value, &mut out, bincode::config::standard())
        .expect("the model's types can be encoded, and memory doesn't refuse a write");
    out.into()
}

/// Decodes a value whose first byte must be `version`. `what` names the value in errors.
pub(crate) fn decode<T: DeserializeOwned>(
    what: &'static str,
    version: u8,
    bytes_max: usize,
    bytes: &[u8],
) -> Result<T, CodecError> {
    if bytes.len() > bytes_max {
        return Err(CodecError::TooLarge { what, bytes: bytes.len(), limit: bytes_max });
    }
    let Some((&actual, body)) = bytes.split_first() else {
        return Err(CodecError::Empty { what });
    };
    if actual != version {
        return Err(CodecError::Version { what, actual, known: version });
    }
    let config = bincode::config::standard().with_limit::<CLAIM_MAX>();
    let claim_max = if body.len() <= SMALL_BYTES { CLAIM_SMALL } else { CLAIM_MAX };
    let claim = body.len().saturating_mul(CLAIM_PER_BYTE).clamp(CLAIM_MIN, claim_max);
    let decoded = bincode::decode_from_slice_with_context::<_, Limited<T>, _>(body, config, claim);
    let (Limited(value), used) = decoded.map_err(|error| CodecError::Malformed {
        what,
        detail: match error {
            // Reports validation errors of the model's own types without bincode's wrapper.
            DecodeError::OtherString(detail) => detail,
            other => other.to_string(),
        },
    })?;
    if used < body.len() {
        return Err(CodecError::Trailing { what, extra: body.len() - used });
    }
    Ok(value)
}

/// A decoding error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// No bytes at all.
    #[error("{what} is empty")]
    Empty {
        /// The kind of value being decoded.
        what: &'static str,
    },
    /// A format that this version doesn't know.
    #[error("{what} has format version {actual}, known is {known}")]
    Version {
        /// The kind of value being decoded.
        what: &'static str,
        /// The version found.
        actual: u8,
        /// The supported version.
        known: u8,
    },
    /// A kind of command that this version doesn't know.
    #[error("{what} has tag {actual}, which is not known")]
    Tag {
        /// The kind of value being decoded.
        what: &'static str,
        /// The tag found.
        actual: u8,
    },
    /// Fewer bytes than the fixed part needs.
    #[error("{what} is cut short: it needs {need} bytes and has {have}")]
    Truncated {
        /// The kind of value being decoded.
        what: &'static str,
        /// Bytes needed.
        need: usize,
        /// Bytes present.
        have: usize,
    },
    /// The value exceeds its size limit.
    #[error("{what} has {bytes} bytes, the limit is {limit}")]
    TooLarge {
        /// The kind of value being decoded.
        what: &'static str,
        /// Size given.
        bytes: usize,
        /// Size allowed.
        limit: usize,
    },
    /// The bytes aren't a valid encoding.
    #[error("{what} is malformed: {detail}")]
    Malformed {
        /// The kind of value being decoded.
        what: &'static str,
        /// The decoder's error.
        detail: String,
    },
    /// Bytes after the value.
    #[error("{what} is followed by {extra} bytes that do not belong to it")]
    Trailing {
        /// The kind of value being decoded.
        what: &'static str,
        /// Number of extra bytes.
        extra: usize,
    },
    /// A valid value with the wrong owner, such as another partition's checkpoint.
    #[error("{what} belongs to {actual}, not to {expected}")]
    Foreign {
        /// The kind of value being decoded.
        what: &'static str,
        /// The owner found.
        actual: String,
        /// The owner expected.
        expected: String,
    },
}
