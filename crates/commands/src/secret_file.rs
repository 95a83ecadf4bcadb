//! A new file for a secret, which only its owner can read.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use crate::failure::Failure;

/// A file that is created before its secret exists, so that no secret is issued that can't be saved. It is deleted on
/// drop unless the secret was written.
pub(crate) struct SecretFile {
    path: PathBuf,
    file: File,
    is_written: bool,
}

impl SecretFile {
    /// Creates the file that `--file` names.
    pub(crate) fn new(path: &Path) -> Result<SecretFile, Failure> {
        let opened = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
        let file = opened.map_err(|error| {
            let is_there = error.kind() == ErrorKind::AlreadyExists;
            let failure = Failure::new(format!("--file {}: {error}", path.display()));
            if is_there {
                failure.advise("choose another name: a file that exists may hold a key that is in use")
            } else {
                failure
            }
        })?;
        Ok(SecretFile { path: path.to_owned(), file, is_written: false })
    }

    pub(crate) fn write(mut self, secret: &str) -> Result<(), Failure> {
        let written = writeln!(self.file, "{secret}").and_then(|()| self.file.sync_all());
        self.is_written = written.is_ok();
        written.map_err(|error| Failure::new(format!("--file {}: {error}", self.path.display())))
    }
}

impl Drop for SecretFile {
    fn drop(&mut self) {
        if !self.is_written {
            let _ = fs::remove_file(&self.path);
        }
    }
}
