//! Asks the kernel to load the entries that a sequential reader needs next.
//!
//! The kernel's own read-ahead can't predict them, because a file interleaves the entries of all replicas. Without this
//! advice, a reader of a backlog waits for the disk once per entry.

use std::fs::File;
use std::io::IoSliceMut;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use rocksdb::{DB, ReadOptions};
use rustix::io::{Errno, ReadWriteFlags, preadv2};

use super::files::JournalFiles;
use super::rows::Pointer;
use crate::engine::Table;
use crate::rocks::Families;

/// The smallest read for which entries are prefetched. Smaller reads are usually single lookups.
const READ_BYTES_MIN: u64 = 128 << 10;
/// The prefetch window covers this read, a next one of the same size, and this many more bytes.
const EXTRA_BYTES: u64 = 1 << 20;
const WINDOW_BYTES_MAX: u64 = 8 << 20;
/// The search for pointers ends after this many bytes of rows that hold their entry themselves.
const INLINE_BYTES_MAX: usize = 16 << 10;
/// Entries that are at most this far apart are loaded as one range.
const GAP_BYTES_MAX: u64 = 32 << 10;
/// Longer ranges are split, because the kernel limits how much one `posix_fadvise` call loads.
const ADVICE_BYTES_MAX: u64 = 512 << 10;
/// After this many reads in a row that needed no prefetch, only one read in [`SAMPLE`] is checked, until one needs a
/// prefetch again. Checking every
/// read would take about a fifth of the processor time of Kafka's fetches from the page cache.
const CACHED_READS_MIN: u64 = 256;
const SAMPLE: u64 = 8;

/// Counts a node's reads since the last one that needed a prefetch. Checking whether a read needs one takes a fifth of
/// the time of a cached read, so it is worth skipping.
#[derive(Default)]
pub(super) struct CachedReads(AtomicU64);

impl CachedReads {
    /// Counts a read, and returns whether to check it. The sample is random, because with readers that take turns,
    /// every n-th read might always belong to the same reader.
    fn needs_check(&self, random: u64) -> bool {
        self.0.fetch_add(1, Ordering::Relaxed) < CACHED_READS_MIN || random.is_multiple_of(SAMPLE)
    }

    fn reset(&self) {
        self.0.store(0, Ordering::Relaxed);
    }
}

/// Starts loading the entries of a read of `read_bytes` from the log rows `keys`, and those after them. Errors are
/// ignored, because the read itself reports them.
pub(in crate::rocks) fn prefetch(db: &DB, files: &JournalFiles, keys: Range<Vec<u8>>, read_bytes: u64) {
    if read_bytes < READ_BYTES_MIN
        || keys.is_empty()
        || files.total_bytes() == 0
        || !files.cached_reads.needs_check(fastrand::u64(..))
    {
        return;
    }
    let Ok(families) = Families::of(db) else { return };
    let mut options = ReadOptions::default();
    options.set_iterate_range(keys);
    let mut cursor = db.raw_iterator_cf_opt(families.get(Table::Log), options);
    cursor.seek_to_first();
    let mut window = Window::new(read_bytes);
    while cursor.value().is_some_and(|row| window.add(row)) {
        cursor.next();
    }
    if window.pointers.last().is_none_or(|last| is_cached(files, last)) {
        return;
    }
    files.cached_reads.reset();
    for of_file in window.pointers.chunk_by(|a, b| a.file == b.file) {
        let Ok(file) = File::open(files.path(of_file[0].file)) else { continue };
        for Range { start, end } in ranges(of_file) {
            let offset = start.cast_signed();
            let len = (end - start).cast_signed();
            let _ = posix_fadvise(&file, offset, len, PosixFadviseAdvice::POSIX_FADV_WILLNEED);
        }
    }
}

/// The pointers of consecutive log rows.
struct Window {
    pointers: Vec<Pointer>,
    bytes_left: u64,
    inline_bytes: usize,
}

impl Window {
    fn new(read_bytes: u64) -> Window {
        let bytes_left = read_bytes.saturating_mul(2).saturating_add(EXTRA_BYTES).min(WINDOW_BYTES_MAX);
        Window { pointers: Vec::new(), bytes_left, inline_bytes: 0 }
    }

    /// Adds a row, and returns whether the window takes more.
    fn add(&mut self, row: &[u8]) -> bool {
        match Pointer::from_row(row) {
            Some(pointer) => {
                self.bytes_left = self.bytes_left.saturating_sub(pointer.len as u64);
                self.pointers.push(pointer);
            }
            None => self.inline_bytes += row.len(),
        }
        self.bytes_left > 0 && self.inline_bytes < INLINE_BYTES_MAX
    }
}

/// Whether the page cache has the start of an entry. True if the file system can't tell.
fn is_cached(files: &JournalFiles, entry: &Pointer) -> bool {
    let Ok(file) = File::open(files.path(entry.file)) else { return true };
    preadv2(&file, &mut [IoSliceMut::new(&mut [0])], entry.offset, ReadWriteFlags::NOWAIT) != Err(Errno::AGAIN)
}

/// The byte ranges to load for entries of one file.
fn ranges(entries: &[Pointer]) -> Vec<Range<u64>> {
    let mut merged: Vec<Range<u64>> = Vec::new();
    for Pointer { offset, len, .. } in entries {
        let end = offset.saturating_add((*len as u64).min(WINDOW_BYTES_MAX));
        match merged.last_mut() {
            Some(last) if offset.checked_sub(last.end).is_some_and(|gap| gap <= GAP_BYTES_MAX) => last.end = end,
            _ => merged.push(*offset..end),
        }
    }
    let split = |Range { start, end }: Range<u64>| {
        let starts = (0..(end - start).div_ceil(ADVICE_BYTES_MAX)).map(move |part| start + part * ADVICE_BYTES_MAX);
        starts.map(move |start| start..end.min(start.saturating_add(ADVICE_BYTES_MAX)))
    };
    merged.into_iter().flat_map(split).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(offset_kib: u64, len_kib: usize) -> Pointer {
        Pointer { file: 1, offset: offset_kib << 10, len: len_kib << 10, crc: 0 }
    }

    #[test]
    fn nearby_journal_entries_are_prefetched_as_one_byte_range_and_long_ranges_are_split() {
        // The garbage collector may have moved the last entry before the others.
        let entries = [entry(100, 16), entry(148, 16), entry(197, 16), entry(1_000, 1_100), entry(0, 8)];
        let kib = Vec::from_iter(ranges(&entries).into_iter().map(|range| range.start >> 10..range.end >> 10));
        assert_eq!(kib, [100..164, 197..213, 1_000..1_512, 1_512..2_024, 2_024..2_100, 0..8]);
    }

    #[test]
    fn after_many_cached_reads_only_a_sample_is_checked_until_a_read_needs_a_prefetch() {
        let reads = CachedReads::default();
        let checked = || (0..256).filter(|number| reads.needs_check(*number)).count();
        assert_eq!([checked(), checked()], [256, 32]);
        reads.reset();
        assert_eq!(checked(), 256);
    }

    #[test]
    fn the_prefetch_window_is_limited_for_huge_reads_and_for_inline_rows() {
        let rows = |read_bytes, row: &[u8]| {
            let mut window = Window::new(read_bytes);
            1 + (0..10_000).take_while(|_| window.add(row)).count()
        };
        let pointer = entry(0, 256).to_row();
        assert_eq!([rows(512 << 10, &pointer), rows(u64::MAX, &pointer), rows(u64::MAX, &[1; 1024])], [8, 32, 16]);
    }
}
