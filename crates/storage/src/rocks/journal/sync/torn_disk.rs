//! A simulated disk under the journal's files.
//!
//! The real files act as the page cache. The disk remembers each file as it was at its last sync, and every later
//! version. After a power loss, each sector and the length come from any of these versions. A creation or deletion
//! without a sync of the directory may be undone. RocksDB's own files are copied as they are, without its memtables.

#![allow(clippy::unwrap_used)]

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use fastrand::Rng;
use tempfile::TempDir;

const SECTOR_BYTES: usize = 512;

thread_local! {
    static DISK: RefCell<Option<TornDisk>> = const { RefCell::new(None) };
}

/// Puts a disk under the journal that this thread writes, or removes it. Returns the previous one.
pub(super) fn install(disk: Option<TornDisk>) -> Option<TornDisk> {
    DISK.replace(disk)
}

/// Runs `action` if this thread has a disk.
pub(super) fn with<T>(action: impl FnOnce(&mut TornDisk) -> T) -> Option<T> {
    DISK.with_borrow_mut(|disk| disk.as_mut().map(action))
}

/// Two commit numbers: a crash must keep all commits up to `synced`, and may keep those up to `begun`.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Commits {
    pub(super) synced: usize,
    pub(super) begun: usize,
}

/// A data directory as a crash left it.
pub(super) struct Crash {
    pub(super) dir: TempDir,
    pub(super) commits: Commits,
    /// Whether a file has only a part of its unsynced sectors.
    pub(super) is_torn: bool,
    files: Vec<FileVersions>,
}

impl Crash {
    /// An empty data directory, as before the node's first run.
    pub(super) fn empty() -> Crash {
        let memory = Path::new("/dev/shm");
        let dir = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() }.unwrap();
        fs::create_dir(dir.path().join("journal")).unwrap();
        Crash { dir, commits: Commits::default(), is_torn: false, files: Vec::new() }
    }
}

#[derive(Clone)]
struct FileVersions {
    name: OsString,
    /// The synced content, and then each later one.
    versions: Vec<Vec<u8>>,
    /// Whether the directory was synced since the file's creation.
    is_linked: bool,
}

/// The journal's directory during one run of a node. It records crashes at random points, while the run continues.
pub(super) struct TornDisk {
    pub(super) commits: Commits,
    dir: TempDir,
    /// The files, the oldest first, each with an open handle. A deleted file has no handle, and stays listed until the
    /// directory is synced.
    files: Vec<(FileVersions, Option<File>)>,
    crashes: Vec<Crash>,
    crashes_wanted: usize,
    rng: Rng,
}

impl TornDisk {
    /// Creates a disk with the files of a crash. It records `crashes_wanted` further crashes. The last one may be a
    /// kill instead of a power loss, so that the next run starts with unsynced writes.
    pub(super) fn after(Crash { dir, commits, files, .. }: Crash, crashes_wanted: usize, rng: Rng) -> TornDisk {
        let journal = dir.path().join("journal");
        let open = |file: FileVersions| {
            let handle = File::open(journal.join(&file.name)).ok();
            (file, handle)
        };
        let files = files.into_iter().map(open).collect();
        TornDisk { commits, dir, files, crashes: Vec::new(), crashes_wanted, rng }
    }

    pub(super) fn is_done(&self) -> bool {
        self.crashes.len() == self.crashes_wanted
    }

    /// The number of crashes so far.
    pub(super) fn crashes(&self) -> usize {
        self.crashes.len()
    }

    pub(super) fn into_crashes(self) -> Vec<Crash> {
        self.crashes
    }

    pub(super) fn sync_file(&mut self, synced: &File) {
        self.may_crash(8);
        let synced = synced.metadata().unwrap().ino();
        for (file, handle) in &mut self.files {
            if let Some(handle) = handle.as_ref().filter(|handle| handle.metadata().unwrap().ino() == synced) {
                file.versions = vec![content(handle)];
            }
        }
    }

    pub(super) fn sync_directory(&mut self) {
        self.may_crash(3);
        self.files.retain(|(_, handle)| handle.is_some());
        self.files.iter_mut().for_each(|(file, _)| file.is_linked = true);
    }

    /// Looks at the files, and records a crash with a chance of one in `one_in`.
    pub(super) fn may_crash(&mut self, one_in: u8) {
        self.observe();
        if self.is_done() || self.rng.u8(..one_in) > 0 {
            return;
        }
        let mut crash = Crash { commits: self.commits, ..Crash::empty() };
        if self.crashes.len() + 1 == self.crashes_wanted && self.rng.bool() {
            self.kill(&mut crash);
        } else {
            self.cut_power(&mut crash);
        }
        // The floor file is copied in its newest state, which is the strictest check of the recovery.
        fs::copy(self.dir.path().join("floor"), crash.dir.path().join("floor")).unwrap();
        copy_database(&self.dir.path().join("db"), &crash.dir.path().join("db"));
        self.crashes.push(crash);
    }

    fn observe(&mut self) {
        for (_, handle) in &mut self.files {
            handle.take_if(|handle| handle.metadata().unwrap().nlink() == 0);
        }
        let journal = self.dir.path().join("journal");
        for name in listing(&journal).into_keys() {
            // The garbage collector may delete a file at any moment.
            if !self.files.iter().any(|(file, handle)| file.name == name && handle.is_some())
                && let Ok(handle) = File::open(journal.join(&name))
            {
                self.files.push((FileVersions { name, versions: vec![Vec::new()], is_linked: false }, Some(handle)));
            }
        }
        let newest = self.files.len().saturating_sub(1);
        for (position, (file, handle)) in self.files.iter_mut().enumerate() {
            let (Some(handle), known) = (handle, file.versions.last().unwrap()) else { continue };
            // An older file changes only by truncation, so it is read again only if its length differs.
            if position == newest || handle.metadata().unwrap().len() != known.len() as u64 {
                let now = content(handle);
                if now != *known {
                    file.versions.push(now);
                }
            }
        }
    }

    fn kill(&self, crash: &mut Crash) {
        for (file, handle) in &self.files {
            if handle.is_some() {
                fs::write(crash.dir.path().join("journal").join(&file.name), file.versions.last().unwrap()).unwrap();
            } else if self.files.iter().any(|(other, handle)| other.name == file.name && handle.is_some()) {
                continue;
            }
            crash.files.push(file.clone());
        }
    }

    fn cut_power(&mut self, crash: &mut Crash) {
        let mut kept = BTreeMap::new();
        for (file, handle) in &self.files {
            // Each file gets its own generator, so that a background deletion doesn't change the later choices.
            let mut rng = Rng::with_seed(self.rng.get_seed() ^ number_of(file));
            if (file.is_linked || rng.bool()) && (handle.is_some() || rng.bool()) {
                let content = tear(&file.versions, &mut rng);
                crash.is_torn |= !file.versions.contains(&content);
                kept.insert(file.name.clone(), content);
            }
        }
        for (name, content) in kept {
            fs::write(crash.dir.path().join("journal").join(&name), &content).unwrap();
            crash.files.push(FileVersions { name, versions: vec![content], is_linked: true });
        }
    }
}

fn number_of(file: &FileVersions) -> u64 {
    Path::new(&file.name).file_stem().unwrap().to_str().unwrap().parse().unwrap()
}

/// Returns a content that a file with these versions may have after a power loss.
fn tear(versions: &[Vec<u8>], rng: &mut Rng) -> Vec<u8> {
    if let [synced] = versions {
        return synced.clone();
    }
    let newest = versions.len() - 1;
    let len = versions[if rng.bool() { newest } else { rng.usize(..=newest) }].len();
    let sized =
        |version: &Vec<u8>| [&version[..len.min(version.len())], &vec![0; len.saturating_sub(version.len())]].concat();
    let versions: Vec<Vec<u8>> = versions.iter().map(sized).collect();
    let sectors = (0..len).step_by(SECTOR_BYTES).map(|start| start..len.min(start + SECTOR_BYTES));
    let dirty: Vec<_> = sectors.filter(|at| versions[0][at.clone()] != versions[newest][at.clone()]).collect();
    let pattern = rng.u8(..3);
    let chosen = rng.usize(..=dirty.len());
    let mut torn = versions[0].clone();
    for (position, at) in dirty.into_iter().enumerate() {
        let version = match pattern {
            // The sectors were written in order, up to the chosen one.
            0 if position < chosen => newest,
            // All sectors but one were written.
            1 if position != chosen => newest,
            0 | 1 => 0,
            _ => rng.usize(..=newest),
        };
        torn[at.clone()].copy_from_slice(&versions[version][at]);
    }
    torn
}

fn content(file: &File) -> Vec<u8> {
    let mut bytes = vec![0; usize::try_from(file.metadata().unwrap().len()).unwrap()];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

/// The length of each file, without RocksDB's info logs.
fn listing(dir: &Path) -> BTreeMap<OsString, Option<u64>> {
    let files = fs::read_dir(dir).unwrap().map(Result::unwrap);
    let files = files.filter(|file| !file.file_name().to_string_lossy().starts_with("LOG"));
    files.map(|file| (file.file_name(), file.metadata().ok().map(|found| found.len()))).collect()
}

/// Copies an open database. Starts again if a flush or compaction changed it during the copy.
fn copy_database(from: &Path, to: &Path) {
    loop {
        fs::create_dir(to).unwrap();
        let before = listing(from);
        if before.keys().all(|name| fs::copy(from.join(name), to.join(name)).is_ok()) && listing(from) == before {
            return;
        }
        fs::remove_dir_all(to).unwrap();
    }
}
