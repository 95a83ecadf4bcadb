//! Damages the files of a stopped node: flips bits, truncates a file, or restores an older version of one. The node
//! must report the damage or be unaffected by it. It must never serve wrong data.
//!
//! A node that refuses to start has acknowledged nothing since, so it gets its intact files back. One that starts keeps
//! the damaged files, and must rebuild the affected replicas by the end of the run. If the damage makes it exit, it
//! must log the reason, and is restarted (`world/real/replacement.rs`).

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use fastrand::Rng;

use super::refusal::refusal;
use super::{Begun, Nothing, any_node};
use crate::nemesis::Fault;
use crate::world::real::RealWorld;

/// Minimum age of a restored file.
const AGE: Duration = Duration::from_millis(300);

/// Only one node per run has damaged files, so that the others always have all data.
struct Damage {
    node: u64,
    outcome: String,
}

/// Damages the database in the first path. The second path has an older copy. Returns a description, or `None` if
/// nothing changed.
type DamageFn = fn(&Path, &Path, &mut Rng) -> io::Result<Option<String>>;

pub(super) fn begin_flip(world: &mut RealWorld, rng: &mut Rng) -> Result<Begun, String> {
    begin(world, rng, flip)
}

pub(super) fn begin_truncate(world: &mut RealWorld, rng: &mut Rng) -> Result<Begun, String> {
    begin(world, rng, truncate)
}

pub(super) fn begin_stale(world: &mut RealWorld, rng: &mut Rng) -> Result<Begun, String> {
    begin(world, rng, stale)
}

fn begin(world: &mut RealWorld, rng: &mut Rng, damage: DamageFn) -> Result<Begun, String> {
    let node = world.damaged_node().unwrap_or_else(|| any_node(world, rng));
    if world.lacks_a_disk() {
        return Ok((Box::new(Nothing), "a disk is still to be replaced".to_owned()));
    }
    // Copies the files of the running node, as the older version.
    let old = world.quarantine_database(node)?;
    let older = old.with_extension("older");
    let moved = fs::remove_dir_all(&older).or_else(|error| match error.kind() {
        io::ErrorKind::NotFound => Ok(()),
        _ => Err(error),
    });
    moved.and_then(|()| fs::rename(&old, &older)).map_err(|error| format!("{}: {error}", older.display()))?;
    // Some files must have changed since.
    thread::sleep(AGE);
    // Stops the node gracefully, so that it records how much it wrote. After a kill, it could not detect the loss of
    // its last second of writes (see docs/internals/data-layout.md).
    world.allow_exit(node, true);
    world.stop(node)?;
    world.quarantine_database(node)?;
    let done = damage(&world.data(node), &older, rng).map_err(|error| error.to_string())?;
    world.keep(node)?;
    world.start(node)?;
    let Some(done) = done else {
        world.allow_exit(node, false);
        return Ok((Box::new(Nothing), format!("node {node}: no file had changed")));
    };
    let detail = format!("node {node}: {done}");
    Ok((Box::new(Damage { node, outcome: String::new() }), detail))
}

/// Flips two bits in each of one to three files.
fn flip(data: &Path, _: &Path, rng: &mut Rng) -> io::Result<Option<String>> {
    let mut done = Vec::new();
    for _ in 0..rng.u8(1..=3) {
        let path = any_file(data, rng)?;
        let mut bytes = fs::read(&path)?;
        for _ in 0..2 {
            let at = rng.usize(..bytes.len());
            bytes[at] ^= 1 << rng.u8(..8);
            done.push(format!("a bit of byte {at} of {} in {}", bytes.len(), name(&path)));
        }
        fs::write(&path, bytes)?;
    }
    Ok(Some(format!("{} flipped", done.join(", "))))
}

/// Truncates one file, usually by a few bytes and sometimes by most of it.
fn truncate(data: &Path, _: &Path, rng: &mut Rng) -> io::Result<Option<String>> {
    let path = any_file(data, rng)?;
    let bytes = fs::metadata(&path)?.len();
    let at_most = 1 << rng.u8(1..24);
    let gone = rng.u64(1..=bytes.min(at_most));
    File::options().write(true).open(&path)?.set_len(bytes - gone)?;
    Ok(Some(format!("the last {gone} bytes of {bytes} of {} gone", name(&path))))
}

/// Replaces one file with an older version.
fn stale(data: &Path, older: &Path, rng: &mut Rng) -> io::Result<Option<String>> {
    let mut changed = Vec::new();
    for path in files(data)? {
        let old = older.join(path.strip_prefix(data).unwrap_or(&path));
        if old.exists() && fs::read(&old)? != fs::read(&path)? {
            changed.push((old, path));
        }
    }
    rng.shuffle(&mut changed);
    let Some((old, path)) = changed.pop() else { return Ok(None) };
    let was = fs::metadata(&old)?.len();
    let is = fs::metadata(&path)?.len();
    fs::copy(&old, &path)?;
    Ok(Some(format!("{} as it was a moment ago, {was} bytes instead of {is}", name(&path))))
}

fn any_file(data: &Path, rng: &mut Rng) -> io::Result<PathBuf> {
    let mut files = files(data)?;
    rng.shuffle(&mut files);
    files.pop().ok_or_else(|| io::Error::other("the database has no files"))
}

/// Lists the non-empty files, except RocksDB's info logs and lock file, which it never reads.
pub(super) fn files(data: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(data)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(self::files(&path)?);
            continue;
        }
        let read = !name(&path).starts_with("LOG") && name(&path) != "LOCK";
        // A running node may delete the file at this moment.
        if read && fs::metadata(&path).is_ok_and(|file| file.len() > 0) {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

fn name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

impl Fault<RealWorld> for Damage {
    fn advance(&mut self, world: &mut RealWorld) -> Result<bool, String> {
        Ok(!world.is_running(self.node))
    }

    fn end(&mut self, world: &mut RealWorld) -> Result<bool, String> {
        if world.is_running(self.node) {
            self.outcome = "opened, and goes on with it".to_owned();
            world.mark_damaged(self.node);
        } else if world.has_served(self.node) {
            // The node may have voted or acknowledged since, so its intact files are too old to restore.
            self.outcome = format!("opened, and later {}; started again", refusal(world, self.node)?);
            world.mark_damaged(self.node);
            world.start(self.node)?;
        } else {
            self.outcome = refusal(world, self.node)?;
            world.bring_back(self.node)?;
            world.start(self.node)?;
        }
        world.allow_exit(self.node, false);
        Ok(true)
    }

    fn outcome(&self) -> String {
        self.outcome.clone()
    }
}
