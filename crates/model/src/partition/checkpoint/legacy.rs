//! Reads the formats of partition checkpoints that are no longer written. Each is a prefix of the current one.

use std::ops::RangeInclusive;

use super::{Sections, decode};
use crate::codec::CodecError;
use crate::partition::PartitionMachine;

pub(super) const FORMATS: RangeInclusive<u8> = 4..=12;

/// Decodes a checkpoint that has one of the [`FORMATS`]. The sections that it lacks are empty.
pub(super) fn read(format: u8, bytes: &[u8]) -> Result<(PartitionMachine, Sections), CodecError> {
    let mut sections = Sections::default();
    let Sections { outgoing, commits, streams, import, excluded, redrives, parts, skipped, outcomes, .. } =
        &mut sections;

    let head;
    match format {
        4 => head = decode(format, bytes)?,
        5 => (head, *outgoing) = decode(format, bytes)?,
        6 => (head, *outgoing, *commits) = decode(format, bytes)?,
        7 => (head, *outgoing, *commits, *streams) = decode(format, bytes)?,
        8 => (head, *outgoing, *commits, *streams, *import) = decode(format, bytes)?,
        9 => (head, *outgoing, *commits, *streams, *import, *excluded, *redrives) = decode(format, bytes)?,
        10 | 11 => {
            (head, *outgoing, *commits, *streams, *import, *excluded, *redrives, *parts) = decode(format, bytes)?
        }
        _ => {
            (head, *outgoing, *commits, *streams, *import, *excluded, *redrives, *parts, *skipped, *outcomes) =
                decode(format, bytes)?;
        }
    }
    Ok((head, sections))
}
