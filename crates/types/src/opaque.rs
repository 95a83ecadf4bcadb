//! The text encoding of opaque ids: message ids and ack ids.
//!
//! An id is a few varints and one checksum byte, in lower-case Crockford base32. It is short, safe in URLs and shells,
//! and detects typos.

use std::fmt;

use crc_fast::crc32_iscsi;

use crate::reason::Reason;
use crate::varint;

/// Crockford's alphabet. It leaves out i, l, o and u, which are easily mistaken for other characters.
const ALPHABET: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";

/// The value of each ASCII character, or [`NO_DIGIT`].
const VALUES: [u8; 128] = {
    let mut values = [NO_DIGIT; 128];
    let mut value = 0_u8;
    while (value as usize) < ALPHABET.len() {
        values[ALPHABET[value as usize] as usize] = value;
        value += 1;
    }
    values
};
const NO_DIGIT: u8 = u8::MAX;

/// Maximum length of an id with this many numbers: their varints and the checksum, at five bits per character.
const fn characters_max(numbers: usize) -> usize {
    (numbers * varint::BYTES_MAX + 1) * 8 / 5 + 1
}

/// Maximum count of numbers in an id. Ids are built on the stack, because each delivery formats three and parses two.
const NUMBERS_MAX: usize = 9;
type Buffer = [u8; characters_max(NUMBERS_MAX)];

/// Formats numbers as an id.
pub fn format<const N: usize>(f: &mut fmt::Formatter<'_>, numbers: [u64; N]) -> fmt::Result {
    const { assert!(N <= NUMBERS_MAX) };
    let mut bytes: Buffer = [0; _];
    let mut length: usize = 0;
    for number in numbers {
        varint::emit(number, |byte| {
            bytes[length] = byte;
            length += 1;
        });
    }
    bytes[length] = checksum(&bytes[..length]);
    f.pad(encode_base32(&bytes[..=length], &mut [0; _]))
}

/// Parses an id into its numbers; `what` names it in errors. Accepts only the canonical form that [`format`] writes.
pub fn parse<const N: usize>(what: &'static str, text: &str) -> Result<[u64; N], OpaqueIdError> {
    let limit = characters_max(N);
    if text.is_empty() || text.len() > limit {
        return Err(OpaqueIdError::Length { what, characters: text.len(), limit });
    }
    let mut buffer = [0; _];
    let bytes = decode_base32(what, text, &mut buffer)?;
    let (&check, mut rest) = bytes.split_last().ok_or(OpaqueIdError::malformed(what))?;
    if check != checksum(rest) {
        return Err(OpaqueIdError::Checksum { what });
    }
    let mut numbers = [0; N];
    for number in &mut numbers {
        *number = varint::take(&mut rest).ok_or(OpaqueIdError::malformed(what))?;
    }
    if rest.is_empty() { Ok(numbers) } else { Err(OpaqueIdError::malformed(what)) }
}

fn checksum(numbers: &[u8]) -> u8 {
    crc32_iscsi(numbers).to_le_bytes()[0]
}

/// Encodes bytes in base32: eight characters per five bytes.
fn encode_base32<'a>(bytes: &[u8], text: &'a mut Buffer) -> &'a str {
    for (five, eight) in bytes.chunks(5).zip(text.chunks_mut(8)) {
        let bits = five.iter().fold(0u64, |bits, byte| bits << 8 | u64::from(*byte)) << (8 * (5 - five.len()));
        for (place, character) in eight.iter_mut().enumerate() {
            *character = ALPHABET[(bits >> (35 - 5 * place) & 31) as usize];
        }
    }
    str::from_utf8(&text[..(bytes.len() * 8).div_ceil(5)]).expect("the alphabet is ASCII")
}

fn decode_base32<'a>(what: &'static str, text: &str, bytes: &'a mut Buffer) -> Result<&'a [u8], OpaqueIdError> {
    let mut length = 0;
    let mut held = 0u32;
    let mut bits = 0;
    for (position, character) in text.char_indices() {
        let value = VALUES.get(character as usize).copied().filter(|value| *value != NO_DIGIT);
        let value = value.ok_or(OpaqueIdError::Character { what, character, position })?;
        held = held << 5 | u32::from(value);
        bits += 5;
        if bits >= 8 {
            bits -= 8;
            bytes[length] = (held >> bits & 0xff) as u8;
            length += 1;
        }
    }
    // The remaining bits must be zero padding, shorter than one character.
    if bits >= 5 || held & ((1 << bits) - 1) != 0 {
        return Err(OpaqueIdError::malformed(what));
    }
    Ok(&bytes[..length])
}

/// Why a text isn't an id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpaqueIdError {
    /// Empty or far too long.
    #[error("{what} has {characters} characters; it needs 1 to {limit}")]
    Length {
        /// The kind of id, such as `message_id`.
        what: &'static str,
        /// Length given.
        characters: usize,
        /// Length allowed.
        limit: usize,
    },
    /// A character outside the alphabet.
    #[error("{what} holds {character:?} at byte {position}; allowed are 0-9 and a-z without i l o u")]
    Character {
        /// The kind of id, such as `message_id`.
        what: &'static str,
        /// The offending character.
        character: char,
        /// The character's byte position.
        position: usize,
    },
    /// The checksum doesn't match, as after a typing error.
    #[error("{what} does not match its own checksum; was it copied whole?")]
    Checksum {
        /// The kind of id, such as `message_id`.
        what: &'static str,
    },
    /// The id has the wrong count of numbers, or one of them is out of range.
    #[error("{what} is malformed; was it copied whole?")]
    Malformed {
        /// The kind of id, such as `message_id`.
        what: &'static str,
    },
}

impl OpaqueIdError {
    /// The error for an id of the kind `what` that holds an impossible number.
    pub fn malformed(what: &'static str) -> Self {
        Self::Malformed { what }
    }

    /// The [`Reason`] that callers see for this error.
    pub fn reason(&self) -> Reason {
        match self.what() {
            "message_id" => Reason::InvalidMessageId,
            _ => Reason::InvalidArgument,
        }
    }

    /// Machine-readable error details.
    pub fn metadata(&self) -> Vec<(&'static str, String)> {
        vec![("field", self.what().to_owned())]
    }

    fn what(&self) -> &'static str {
        match self {
            Self::Length { what, .. }
            | Self::Character { what, .. }
            | Self::Checksum { what }
            | Self::Malformed { what } => what,
        }
    }
}
