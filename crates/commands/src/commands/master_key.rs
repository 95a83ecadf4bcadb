//! `quorate master-key`: the key files of encryption at rest. Connects to no cluster.

use crate::failure::Failure;
use crate::output::Output;
use clap::{Args, Subcommand};
use quorate_encryption::{KeyFile, MasterKey};
use serde::Serialize;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

#[derive(Debug, Subcommand)]
pub(crate) enum MasterKeyCommand {
    /// Create a file with a new key, which only you can read. Keep a copy: the data can't be read without it
    Create(Target),
    /// List the ids of a file's keys
    #[command(visible_alias = "list")]
    Ls(Target),
    /// Put a new key first in the file, and keep the old ones. Nodes and new backups switch to the first key
    Rotate(Target),
    /// Remove an old key from the file, once no node and no backup needs it
    Remove {
        #[command(flatten)]
        target: Target,
        /// Id of the key, as `ls` prints it
        id: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Target {
    /// The key file
    file: PathBuf,
}

#[derive(Serialize)]
struct KeyRow {
    master_key_id: String,
    /// Whether this key encrypts new data. Only the file's first key does; the others only decrypt old data.
    current: bool,
}

impl MasterKeyCommand {
    pub(crate) fn run(&self, output: Output) -> Result<(), Failure> {
        let keys = match self {
            Self::Create(Target { file }) => vec![create(file)?],
            Self::Ls(Target { file }) => load(file)?,
            Self::Rotate(Target { file }) => replace(file, [vec![MasterKey::generate()], load(file)?].concat())?,
            Self::Remove { target: Target { file }, id } => {
                let mut keys = load(file)?;
                let has_id = |key: &MasterKey| key.id().to_string().eq_ignore_ascii_case(id);
                match keys.iter().position(has_id) {
                    None => {
                        return Err(Failure::new(format!("{} has no key with that id", file.display()))
                            .advise("`quorate master-key ls` prints the ids"));
                    }
                    Some(0) => {
                        return Err(Failure::new(format!("{id} is the current key of {}", file.display()))
                            .advise("add a new one with `quorate master-key rotate` first"));
                    }
                    Some(_) => keys.retain(|key| !has_id(key)),
                }
                replace(file, keys)?
            }
        };
        let row = |(at, key): (usize, &MasterKey)| KeyRow { master_key_id: key.id().to_string(), current: at == 0 };
        let rows: Vec<KeyRow> = keys.iter().enumerate().map(row).collect();
        output.list(&["master key", "use"], &rows, |row| {
            vec![row.master_key_id.clone(), if row.current { "current" } else { "old" }.to_owned()]
        })
    }
}

/// Writes a new key file. Never replaces a file.
pub(crate) fn create(path: &Path) -> Result<MasterKey, Failure> {
    let key = MasterKey::generate();
    let write = || {
        write_beside(path, std::slice::from_ref(&key))?.persist_noclobber(path)?;
        File::open(directory_of(path)?)?.sync_all()
    };
    match write() {
        Ok(()) => Ok(key),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            Err(Failure::new(format!("{} exists already, and may hold a key that is in use", path.display()))
                .advise("choose another name, or add a key with `quorate master-key rotate`"))
        }
        Err(error) => Err(unwritable(path, &error)),
    }
}

fn load(path: &Path) -> Result<Vec<MasterKey>, Failure> {
    KeyFile::load(path).map(|file| file.keys().to_vec()).map_err(|error| Failure::new(error.to_string()))
}

/// Replaces a key file atomically and durably. Keeps its owner and mode, so that the node can still read it.
fn replace(path: &Path, keys: Vec<MasterKey>) -> Result<Vec<MasterKey>, Failure> {
    let write = || {
        let path = path.canonicalize()?;
        let old = fs::metadata(&path)?;
        let new = write_beside(&path, &keys)?;
        fchown(new.as_file(), Some(old.uid()), Some(old.gid()))?;
        new.as_file().set_permissions(old.permissions())?;
        new.as_file().sync_all()?;
        new.persist(&path)?;
        File::open(directory_of(&path)?)?.sync_all()
    };
    write().map_err(|error| unwritable(path, &error))?;
    Ok(keys)
}

/// Writes the keys to a temporary file with mode 0600, in the directory of `path`.
fn write_beside(path: &Path, keys: &[MasterKey]) -> io::Result<NamedTempFile> {
    let mut file = NamedTempFile::new_in(directory_of(path)?)?;
    for key in keys {
        writeln!(file, "# master key {}\n{}", key.id(), key.to_line())?;
    }
    file.as_file().sync_all()?;
    Ok(file)
}

fn directory_of(path: &Path) -> io::Result<PathBuf> {
    let mut directory = std::path::absolute(path)?;
    directory.pop();
    Ok(directory)
}

fn unwritable(path: &Path, error: &io::Error) -> Failure {
    Failure::new(format!("{} can't be written: {error}", path.display()))
}
