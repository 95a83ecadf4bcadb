//! Copies and opens one data directory of a stopped node, and lists the replicas in it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use quorate_model::{ClusterMap, GroupId, ReplicaId};
use quorate_storage::{OpenError, RocksOptions, Storage, check_key_file};

use super::text;

/// How many files each database may have open. The number is low, because all directories are open at once, in a
/// process that has only the shell's limit on open files.
const OPEN_FILES: u32 = 128;

/// The open copy of a data directory.
pub(super) struct Directory {
    pub(super) storage: Storage,
    /// Every replica that has rows in this database, with its Raft group if that was recorded.
    pub(super) replicas: BTreeMap<ReplicaId, Option<GroupId>>,
    /// For each Raft group, the id of the diverged copy that is read in place of its replica, if the user asked for
    /// such copies.
    pub(super) copies: BTreeMap<GroupId, ReplicaId>,
}

impl Directory {
    pub(super) fn open(path: &Path, key_files: &[PathBuf], scratch: &Path) -> Result<Self, String> {
        if !path.join("db").is_dir() {
            return Err("it is no data directory: it has no db/".to_owned());
        }
        if is_locked(&path.join("db/LOCK")) {
            return Err("a node is using it; stop that node first".to_owned());
        }
        let key_file = key_file_of(path, key_files)?;
        copy(path, scratch).map_err(|error| format!("it can't be copied to {}: {error}", scratch.display()))?;
        let options = RocksOptions { open_files: OPEN_FILES, ..RocksOptions::default() };
        let storage = Storage::open_with_key_file(scratch, &options, key_file).map_err(text)?;
        Ok(Self { storage, replicas: BTreeMap::new(), copies: BTreeMap::new() })
    }

    pub(super) fn replicas_of(&self, group: GroupId, map: &ClusterMap) -> Vec<ReplicaId> {
        if let Some(copy) = self.copies.get(&group) {
            return vec![*copy];
        }
        let is_placed = |id| map.group(group).is_some_and(|state| state.present().any(|replica| replica.id == id));
        let found = self.replicas.iter().filter(|(id, recorded)| **recorded == Some(group) || is_placed(**id));
        found.map(|(id, _)| *id).collect()
    }

    /// Lists the replicas, and returns the map that the node saved.
    pub(super) async fn load(&mut self, diverged: Option<usize>) -> Result<ClusterMap, String> {
        let copies = self.storage.load_diverged_copies().await.map_err(text)?;
        for (position, copy) in copies.iter().enumerate() {
            self.storage.complete_diverged_copy(copy.replica).await.map_err(text)?;
            let newer = copies[position + 1..].iter().filter(|newer| newer.group == copy.group).count();
            self.copies.extend((diverged == Some(newer)).then_some((copy.group, copy.id)));
        }
        if diverged.is_some() && self.copies.is_empty() {
            return Err(format!("it has no such diverged copy ({} in all)", copies.len()));
        }
        self.replicas = self.storage.replicas_with_groups().await.map_err(text)?.into_iter().collect();
        let saved = self.storage.load_cluster_map().await.map_err(text)?;
        // If a diverged copy of the metadata log is read, the saved cluster map is ignored. It has the higher version,
        // but only the diverged log knows the lost topics.
        let saved = saved.filter(|_| !self.copies.contains_key(&GroupId::METADATA));
        Ok(saved.map(|bytes| ClusterMap::decode(&bytes)).transpose().map_err(text)?.unwrap_or_default())
    }
}

/// Chooses the key file that opens a data directory; `None` if it isn't encrypted.
fn key_file_of<'a>(dir: &Path, key_files: &'a [PathBuf]) -> Result<Option<&'a Path>, String> {
    if check_key_file(dir, None).is_ok() {
        return Ok(None);
    }
    let mut refusals = Vec::new();
    for file in key_files {
        match check_key_file(dir, Some(file.as_path())) {
            Ok(_) => return Ok(Some(file.as_path())),
            Err(OpenError::Key { why, .. }) => refusals.push(format!("; {why}")),
            Err(error) => return Err(text(error)),
        }
    }
    Err(format!("it is encrypted, and needs its node's storage.key_file as --from-key-file{}", refusals.concat()))
}

/// Whether another process holds RocksDB's lock.
fn is_locked(path: &Path) -> bool {
    let (Ok(file), Ok(l_type)) = (File::open(path), libc::c_short::try_from(i64::from(libc::F_WRLCK))) else {
        return false;
    };
    let mut lock = libc::flock { l_type, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
    fcntl(&file, FcntlArg::F_GETLK(&mut lock)).is_ok() && i64::from(lock.l_type) != i64::from(libc::F_UNLCK)
}

/// Copies the files of a data directory and of its `db/` and `journal/`.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let (path, name) = entry.map(|it| (it.path(), it.file_name()))?;
        if path.is_file() {
            // Unlike `fs::copy`, this makes the copy of a read-only file writable.
            io::copy(&mut File::open(&path)?, &mut File::create(to.join(name))?)?;
        } else if name == "db" || name == "journal" {
            copy(&path, &to.join(name))?;
        }
    }
    Ok(())
}
