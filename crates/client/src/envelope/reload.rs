//! [`WatchedFile`]: the keys of a keyring file, which is read again when it changes.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use tokio::time::Instant;
use tracing::warn;

use super::file::{KeyringFile, Keys};
use super::keyring::{KeyService, KeyServiceError};
use super::keys::{SealingKey, Signer, SigningKey};
use crate::error::ClientError;

/// Keys that were read this long ago are read from the file again, even if its length and modification time haven't
/// changed.
const RELOAD_AFTER: Duration = Duration::from_secs(1);

pub(super) struct WatchedFile {
    path: PathBuf,
    state: Mutex<State>,
}

struct State {
    keys: Keys,
    read_at: Instant,
    stamp: Stamp,
    /// Whether the last read failed. Only the first of several failures in a row is logged.
    is_failing: bool,
}

/// A file's length and modification time.
type Stamp = Option<(u64, SystemTime)>;

fn stamp(path: &Path) -> Stamp {
    let metadata = path.metadata().ok()?;
    Some((metadata.len(), metadata.modified().ok()?))
}

impl WatchedFile {
    pub(super) fn open(path: &Path) -> Result<Self, ClientError> {
        let stamp = stamp(path);
        let (_, keys) = KeyringFile::load(path)?;
        // The path is made absolute, because the process may change its working directory later.
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        Ok(Self { path, state: Mutex::new(State { keys, read_at: Instant::now(), stamp, is_failing: false }) })
    }

    /// Looks a key up with `find`, and reads the file again first if the keys are old. With `is_needed`, a key that is
    /// missing also causes a new read, provided that the file has changed.
    fn find<T>(&self, is_needed: bool, find: impl Fn(&Keys) -> Option<T>) -> Option<T> {
        // A panic can't leave the state half updated, so poisoning is harmless.
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.read_at.elapsed() < RELOAD_AFTER {
            let found = find(&state.keys);
            if found.is_some() || !is_needed || state.stamp == stamp(&self.path) {
                return found;
            }
        }
        // A pipe, as from `<(vault read …)`, can be read only once.
        if self.path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
            state.read_at = Instant::now();
            return find(&state.keys);
        }
        state.read_at = Instant::now();
        state.stamp = stamp(&self.path);
        match KeyringFile::load(&self.path) {
            Ok((_, keys)) => (state.keys, state.is_failing) = (keys, false),
            Err(_) if state.is_failing => {}
            Err(error) => {
                warn!(%error, "the keyring can't be read again; its earlier keys stay in use");
                state.is_failing = true;
            }
        }
        find(&state.keys)
    }
}

impl KeyService for WatchedFile {
    async fn current_key(&self) -> Result<Option<SealingKey>, KeyServiceError> {
        Ok(self.find(true, |keys| keys.current_key.clone()))
    }

    async fn key(&self, id: &str) -> Result<Option<SealingKey>, KeyServiceError> {
        Ok(self.find(true, |keys| keys.keys.get(id).cloned()))
    }

    async fn current_signer(&self) -> Result<Option<SigningKey>, KeyServiceError> {
        Ok(self.find(false, |keys| keys.current_signer.clone()))
    }

    async fn signer(&self, id: &str) -> Result<Option<Signer>, KeyServiceError> {
        Ok(self.find(true, |keys| keys.signers.get(id).cloned()))
    }
}
