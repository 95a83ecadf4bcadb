//! Reads the formats of the cluster map and of the metadata's checkpoint that are no longer written.

mod topic_numbers;

use std::ops::RangeInclusive;
use std::sync::Arc;

use serde::de::DeserializeOwned;

use super::Sections;
use super::parts::Parts;
use crate::access::Passwords;
use crate::codec::{self, CodecError};
use crate::limits::CHECKPOINT_BYTES_MAX;

pub(super) const FORMATS: RangeInclusive<u8> = 4..=WITH_PASSWORDS;

/// The bytes of one of the formats 4 to 10, followed by the passwords.
const WITH_PASSWORDS: u8 = 11;

/// Decodes bytes that have one of the [`FORMATS`]. The sections that they lack are empty.
pub(super) fn read<Head: DeserializeOwned, Private: Default + DeserializeOwned>(
    what: &'static str,
    bytes: &[u8],
) -> Result<(Head, Sections<Private>), CodecError> {
    if bytes.first() != Some(&WITH_PASSWORDS) {
        return read_unwrapped(what, bytes);
    }

    let (wrapped, passwords): (Vec<u8>, Passwords) = decode(what, WITH_PASSWORDS, bytes)?;
    let (head, mut sections) = read_unwrapped(what, &wrapped)?;
    Arc::make_mut(&mut sections.access).passwords = passwords;
    Ok((head, sections))
}

/// Decodes one of the formats 4 to 10. Format 4 has only the head, and each later one appends fields to the previous.
fn read_unwrapped<Head: DeserializeOwned, Private: Default + DeserializeOwned>(
    what: &'static str,
    bytes: &[u8],
) -> Result<(Head, Sections<Private>), CodecError> {
    let mut sections = Sections::default();
    let Sections { id, access, private, routes, catalog, imports, owners, deduplication_windows, details, parts } =
        &mut sections;
    let parts: &mut Parts = Arc::make_mut(parts);

    let of_format_5;
    let mut of_format_8 = Default::default();
    let mut numbers = Default::default();
    match bytes.first() {
        Some(4) => return Ok((decode(what, 4, bytes)?, sections)),
        Some(5) => of_format_5 = decode(what, 5, bytes)?,
        Some(6) => (of_format_5, *catalog) = decode(what, 6, bytes)?,
        Some(7) => (of_format_5, *catalog, *imports) = decode(what, 7, bytes)?,
        Some(8) => (of_format_5, *catalog, *imports, of_format_8) = decode(what, 8, bytes)?,
        Some(9) => {
            (of_format_5, *catalog, *imports, of_format_8, parts.subscription_settings) = decode(what, 9, bytes)?
        }
        _ => {
            (of_format_5, *catalog, *imports, of_format_8, parts.subscription_settings, numbers) =
                decode(what, 10, bytes)?;
        }
    }

    let head;
    (head, *id, *access, *private, *routes) = of_format_5;
    (*owners, *deduplication_windows, *details) = of_format_8;
    parts.add_topic_numbers(numbers);
    Ok((head, sections))
}

fn decode<T: DeserializeOwned>(what: &'static str, format: u8, bytes: &[u8]) -> Result<T, CodecError> {
    codec::decode(what, format, CHECKPOINT_BYTES_MAX, bytes)
}
