use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::manifest::{Manifest, ManifestFloor};
use crate::error::StorageError;

/// The durable floor: lower limits on the synced write number and manifest length, stored outside the database.
///
/// RocksDB's recovery silently drops everything from the first damaged WAL record on. That is correct for a write torn
/// by a power loss, but loses data if the damage is in the middle. So this file records the number of a synced write,
/// and opening fails if recovery ends before it. The file is written after the sync that it records, and needs no sync
/// itself: a stale floor is only a weaker check. The floor can't detect damage to the writes of the last second before
/// a crash.
pub(super) struct Floor {
    file: File,
    recorded: u64,
    manifest: ManifestFloor,
    /// The manifest to track; `None` until the database is open.
    watched: Option<Manifest>,
    written_at: Option<Instant>,
    latest: u64,
    slot: u64,
    /// Set when a write was skipped because of [`WRITE_INTERVAL`].
    postponed: Arc<AtomicBool>,
}

/// The file has two slots, written alternately so that a torn write leaves one intact:
/// `[number u64][its complement u64]`. Two slots for the manifest follow:
/// `[number u64][bytes u64][complements of both]`.
const SLOTS: u64 = 2;
const SLOT_BYTES: usize = 16;
const MANIFEST_SLOT_BYTES: usize = 32;
const MANIFEST_SLOTS_AT: u64 = SLOTS * SLOT_BYTES as u64;
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

impl Floor {
    pub(super) fn open(path: &Path) -> io::Result<Floor> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        let mut recorded = 0;
        let mut newest = SLOTS - 1;
        for slot in 0..SLOTS {
            if let Some([number]) = read_slot(&file, slot * SLOT_BYTES as u64)?
                && number >= recorded
            {
                recorded = number;
                newest = slot;
            }
        }

        let mut manifest = ManifestFloor::default();
        for slot in 0..SLOTS {
            let at = MANIFEST_SLOTS_AT + slot * MANIFEST_SLOT_BYTES as u64;
            if let Some([number, bytes]) = read_slot(&file, at)?
                && (number, bytes) > (manifest.number, manifest.bytes)
            {
                manifest = ManifestFloor { number, bytes };
            }
        }

        let slot = (newest + 1) % SLOTS;
        Ok(Floor {
            file,
            recorded,
            manifest,
            watched: None,
            written_at: None,
            latest: recorded,
            slot,
            postponed: Arc::default(),
        })
    }

    /// Returns a flag that is set when [`Floor::catch_up`] has work to do. The caller clears it.
    pub(super) fn postponed(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.postponed)
    }

    /// Writes the floor if [`Floor::raise`] has postponed that, and [`WRITE_INTERVAL`] has passed. Otherwise a quiet
    /// node would never record its last commits.
    pub(super) fn catch_up(&mut self) -> Result<(), StorageError> {
        if self.latest == self.recorded { Ok(()) } else { self.raise(self.latest) }
    }

    /// Returns the newest recorded manifest number and length.
    pub(super) fn manifest(&self) -> ManifestFloor {
        self.manifest
    }

    /// Records this manifest now and with every later write of the floor.
    pub(super) fn watch(&mut self, manifest: Manifest) -> io::Result<()> {
        self.watched = Some(manifest);
        self.write_manifest()
    }

    /// Returns the highest write number in the file.
    pub(super) fn recorded(&self) -> u64 {
        self.recorded
    }

    /// Raises the floor to `number`, if that is higher, and syncs the file.
    pub(super) fn raise_and_sync(&mut self, number: u64) -> io::Result<()> {
        self.latest = self.latest.max(number);
        self.write_slots()?;
        self.file.sync_data()
    }

    /// Records that all writes up to `number` are synced. Writes the file at most once a second.
    pub(super) fn raise(&mut self, number: u64) -> Result<(), StorageError> {
        debug_assert!(number >= self.latest, "the durable floor sinks from {} to {number}", self.latest);
        self.latest = number;
        if self.written_at.is_some_and(|at| at.elapsed() < WRITE_INTERVAL) {
            self.postponed.store(true, Ordering::Relaxed);
            return Ok(());
        }
        self.write_slots().map_err(|error| StorageError::Io { detail: format!("writing the durable floor: {error}") })
    }

    fn write_slots(&mut self) -> io::Result<()> {
        self.file.write_all_at(&slot([self.latest]), self.slot * SLOT_BYTES as u64)?;
        self.write_manifest()?;
        self.recorded = self.latest;
        self.written_at = Some(Instant::now());
        self.slot = (self.slot + 1) % SLOTS;
        Ok(())
    }

    fn write_manifest(&mut self) -> io::Result<()> {
        let Some(watched) = &mut self.watched else { return Ok(()) };
        self.manifest = watched.synced()?;
        let at = MANIFEST_SLOTS_AT + self.slot * MANIFEST_SLOT_BYTES as u64;
        self.file.write_all_at(&slot([self.manifest.number, self.manifest.bytes]), at)
    }
}

impl Drop for Floor {
    /// Writes the exact values on a clean shutdown. Errors are ignored: the previous floor is still valid.
    fn drop(&mut self) {
        if self.latest != self.recorded || self.watched.is_some() {
            let _ = self.write_slots().and_then(|()| self.file.sync_data());
        }
    }
}

/// Encodes a slot: the numbers, then their complements.
fn slot<const N: usize>(numbers: [u64; N]) -> Vec<u8> {
    numbers.iter().copied().chain(numbers.map(|number| !number)).flat_map(u64::to_le_bytes).collect()
}

fn read_slot<const N: usize>(file: &File, at: u64) -> io::Result<Option<[u64; N]>> {
    let mut slot = vec![0; 2 * N * 8];
    match file.read_exact_at(&mut slot, at) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        other => other?,
    }
    let (words, _) = slot.as_chunks();
    let (numbers, complements) = words.split_at(N);
    let intact = numbers.iter().zip(complements).all(|(a, b)| u64::from_le_bytes(*a) == !u64::from_le_bytes(*b));
    Ok(intact.then(|| std::array::from_fn(|place| u64::from_le_bytes(numbers[place]))))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]
    use super::*;

    #[test]
    fn the_commit_floor_file_is_read_from_its_newest_intact_slot() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("floor");
        for number in [7, 9, 12] {
            let mut floor = Floor::open(&path).unwrap();
            floor.raise(number).unwrap();
        }
        assert_eq!(Floor::open(&path).unwrap().recorded(), 12);

        // 12 overwrote the first slot. A torn write there leaves 9 in the second.
        let file = OpenOptions::new().write(true).open(&path).unwrap();
        file.write_all_at(&[0xaa; 3], 0).unwrap();
        assert_eq!(Floor::open(&path).unwrap().recorded(), 9);
    }

    #[test]
    fn the_slots_of_the_commit_floor_file_match_golden_bytes() {
        let golden = [0x02, 0x01, 0, 0, 0, 0, 0, 0, 0xfd, 0xfe, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff];
        assert_eq!(slot([0x0102]), golden);
        let numbers = slot([3, 4]);
        assert_eq!((numbers[0], numbers[8], numbers[16], numbers[24], numbers.len()), (3, 4, 0xfc, 0xfb, 32));
    }

    #[test]
    fn a_clean_shutdown_writes_the_last_commit_number_to_the_floor_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("floor");
        let mut floor = Floor::open(&path).unwrap();
        assert_eq!(floor.recorded(), 0);
        floor.raise(1).unwrap();
        floor.raise(2).unwrap();
        drop(floor);
        assert_eq!(Floor::open(&path).unwrap().recorded(), 2);
    }
}
