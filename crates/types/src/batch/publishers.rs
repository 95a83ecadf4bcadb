//! The publishers of a batch's records. The broker stores them after the batch, outside its length and checksum:
//!
//! ```text
//! version (count name_len name)+
//! ```
//!
//! Each run names the publisher of `count` consecutive records; an empty name means none. The numbers are varints. A
//! batch in which no record has a publisher has no list.

use std::sync::Arc;

use crate::limits::PUBLISHER_BYTES_MAX;
use crate::record::Record;
use crate::varint;

const VERSION: u8 = 1;

/// Encodes the list of publishers for these records.
pub(super) fn encode<'a>(records: impl Iterator<Item = &'a Record>) -> Vec<u8> {
    let mut runs: Vec<(u32, &str)> = Vec::new();
    for name in records.map(name_of) {
        match runs.last_mut() {
            Some((count, last)) if *last == name => *count += 1,
            _ => runs.push((1, name)),
        }
    }
    encode_runs(&runs)
}

pub(super) fn encode_runs(runs: &[(u32, &str)]) -> Vec<u8> {
    if runs.iter().all(|(_, name)| name.is_empty()) {
        return Vec::new();
    }
    let mut out = vec![VERSION];
    for (count, name) in runs {
        varint::put(&mut out, u64::from(*count));
        varint::put(&mut out, name.len() as u64);
        out.extend_from_slice(name.as_bytes());
    }
    out
}

/// Decodes a list of publishers into its runs. Returns `None` unless the list covers exactly `count` records.
pub(super) fn runs(list: &[u8], count: u32) -> Option<Vec<(u32, &str)>> {
    let mut rest = list.strip_prefix(&[VERSION])?;
    let mut left = count;
    let mut runs = Vec::new();
    while left > 0 {
        let count = u32::try_from(varint::take(&mut rest)?).ok().filter(|count| (1..=left).contains(count))?;
        let length = usize::try_from(varint::take(&mut rest)?).ok().filter(|it| *it <= PUBLISHER_BYTES_MAX)?;
        let (name, after) = rest.split_at_checked(length)?;
        runs.push((count, std::str::from_utf8(name).ok()?));
        rest = after;
        left -= count;
    }
    rest.is_empty().then_some(runs)
}

/// Cuts the list of publishers for the records at `positions` out of the list for all `count` records.
pub(super) fn slice(list: &[u8], count: u32, positions: &std::ops::Range<u32>) -> Vec<u8> {
    let mut kept = Vec::new();
    let mut start = 0;
    for (length, name) in runs(list, count).unwrap_or_default() {
        let overlap = (start + length).min(positions.end).saturating_sub(start.max(positions.start));
        kept.extend((overlap > 0).then_some((overlap, name)));
        start += length;
    }
    encode_runs(&kept)
}

/// The publisher of each record, in order. Yields nothing if there is no list.
pub(super) fn each(list: &[u8], count: u32) -> impl Iterator<Item = Option<Arc<str>>> {
    let repeated =
        |(count, name): (u32, &str)| std::iter::repeat_n((!name.is_empty()).then(|| Arc::from(name)), count as usize);
    runs(list, count).into_iter().flatten().flat_map(repeated)
}

/// Maximum number of bytes that `record` adds to the list, if it follows `previous`. The first run is not counted:
/// [`STORED_BATCH_BYTES_MAX`](crate::limits::STORED_BATCH_BYTES_MAX) allows for it.
pub(super) fn run_bytes_max(previous: Option<&Record>, record: &Record) -> usize {
    match previous {
        Some(previous) if previous.publisher != record.publisher => 4 + name_of(record).len(),
        _ => 0,
    }
}

fn name_of(record: &Record) -> &str {
    record.publisher.as_deref().unwrap_or_default()
}
