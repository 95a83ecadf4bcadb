//! The text encoding of opaque ids: message ids and ack ids.
//!
//! An id is a few varints and one checksum byte, in lower-case Crockford base32. It is short, safe in URLs and shells,
//! and detects typos.

use std::fmt;
use std::sync::LazyLock;

use crc_fast::crc32_iscsi;
use data_encoding::{Encoding, Specification};

use crate::reason::Reason;
use crate::varint;

/// Crockford's alphabet. It leaves out i, l, o and u, which are easily mistaken for other characters.
const ALPHABET: &str = "0123456789abcdefghjkmnpqrstvwxyz";

/// Base32 without padding. It refuses a text whose unused last bits aren't zero, so an id has only one form.
static BASE32: LazyLock<Encoding> = LazyLock::new(|| {
    let mut specification = Specification::new();
    specification.symbols.push_str(ALPHABET);
    specification.encoding().expect("the alphabet has 32 different ASCII characters")
});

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

    let bytes = &bytes[..=length];
    let mut text: Buffer = [0; _];
    f.pad(BASE32.encode_mut_str(bytes, &mut text[..BASE32.encode_len(bytes.len())]))
}

/// Parses an id into its numbers; `what` names it in errors. Accepts only the canonical form that [`format`] writes.
pub fn parse<const N: usize>(what: &'static str, text: &str) -> Result<[u64; N], OpaqueIdError> {
    let limit = characters_max(N);
    if text.is_empty() || text.len() > limit {
        return Err(OpaqueIdError::Length { what, characters: text.len(), limit });
    }
    let mut buffer = [0; _];
    let bytes = decode_base32(text, &mut buffer).ok_or_else(|| not_base32(what, text))?;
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

fn decode_base32<'a>(text: &str, buffer: &'a mut Buffer) -> Option<&'a [u8]> {
    let bytes = &mut buffer[..BASE32.decode_len(text.len()).ok()?];
    BASE32.decode_mut(text.as_bytes(), bytes).ok()?;
    Some(bytes)
}

/// The error for a text that isn't base32. It names the first character outside the alphabet, if there is one.
fn not_base32(what: &'static str, text: &str) -> OpaqueIdError {
    match text.char_indices().find(|(_, character)| !ALPHABET.contains(*character)) {
        Some((position, character)) => OpaqueIdError::Character { what, character, position },
        None => OpaqueIdError::malformed(what),
    }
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
