//! Reloads the signing keys: periodically, and before a token with an unknown key is refused.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::{TokenError, Tokens, VerifiedToken, keys};
use crate::platform::settings::JwtKeys;

/// How often the key file is read.
const FILE_INTERVAL: Duration = Duration::from_secs(5);

/// How often keys are fetched from a URL, and how often while that fails.
const FETCH_INTERVAL: Duration = Duration::from_secs(15 * 60);
const FETCH_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The shortest pause between two loads. Anyone can send tokens with unknown keys.
pub(super) const FILE_PAUSE: Duration = Duration::from_secs(1);
const FETCH_PAUSE: Duration = Duration::from_secs(5);

/// How long a request waits for new keys.
const WAIT_MAX: Duration = Duration::from_secs(8);

/// The most requests that may wait for new keys at once. Each also counts towards `limits.requests`.
pub(super) const WAITING_MAX: usize = 128;

/// Coordinates the task that loads keys with the requests that wait for it.
pub(super) struct Reloads {
    /// Tells the loading task that a request waits for new keys.
    wanted: Notify,
    loads: watch::Sender<Loads>,
    waiting: Semaphore,
}

/// Counts of the attempts to load keys.
#[derive(Clone, Copy, Default)]
struct Loads {
    started: u64,
    finished: u64,
    has_last_failed: bool,
}

impl Default for Reloads {
    fn default() -> Self {
        let loads = watch::Sender::new(Loads::default());
        Self { wanted: Notify::new(), loads, waiting: Semaphore::new(WAITING_MAX) }
    }
}

#[cfg(test)]
impl Reloads {
    pub(super) fn count(&self) -> u64 {
        self.loads.borrow().started
    }
}

/// A token that none of the loaded keys has signed.
#[derive(Clone)]
pub struct PendingToken {
    tokens: Arc<Tokens>,
    token: Arc<str>,
    /// Why the loaded keys refuse it.
    pub(super) why: Arc<str>,
}

impl fmt::Debug for PendingToken {
    /// Omits the token, which is a secret.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("PendingToken").field("why", &self.why).finish_non_exhaustive()
    }
}

impl PendingToken {
    pub(super) fn new(tokens: &Arc<Tokens>, token: &str, why: String) -> Self {
        Self { tokens: Arc::clone(tokens), token: token.into(), why: why.into() }
    }

    /// Reloads the keys, and verifies the token again. The token is finally refused only if keys that were loaded after
    /// this call began don't verify it either.
    pub async fn verify(&self) -> VerifiedToken {
        let verified = timeout(WAIT_MAX, self.verify_after_load()).await.ok().flatten();
        verified.unwrap_or_else(|| {
            let setting = self.tokens.config.keys.setting();
            let why = format!("its signing key is unknown, and this node can't reload {setting} at the moment");
            Err(TokenError::KeysUnavailable(why.into()))
        })
    }

    /// Waits for the next load of the keys, and verifies the token. Returns `None` if loading fails, or if too many
    /// requests wait already.
    async fn verify_after_load(&self) -> Option<VerifiedToken> {
        let reloads = &self.tokens.reloads;
        let _waiting = reloads.waiting.try_acquire().ok()?;
        let mut loads = reloads.loads.subscribe();
        let earlier = loads.borrow().started;
        reloads.wanted.notify_one();
        loop {
            let Loads { finished, has_last_failed, .. } = *loads.borrow_and_update();
            let pending = match self.tokens.verify(&self.token) {
                Err(TokenError::UnknownKey(pending)) => pending,
                verified => return Some(verified),
            };
            // Requests don't wait for a provider that is down.
            if has_last_failed {
                return None;
            }
            if finished > earlier {
                return Some(Err(TokenError::Refused(pending.why)));
            }
            loads.wait_for(|loads| loads.finished > finished).await.ok()?;
        }
    }
}

impl Tokens {
    /// Waits until the first load of the keys has succeeded or failed, which takes seconds at most.
    pub(crate) async fn have_keys(&self) {
        if matches!(self.config.keys, JwtKeys::Url(_)) {
            let _ = self.reloads.loads.subscribe().wait_for(|loads| loads.finished > 0).await;
        }
    }

    /// Reloads the keys for as long as the node runs.
    pub(crate) async fn follow(self: Arc<Self>) {
        let mut reported = None;
        loop {
            self.reloads.loads.send_modify(|loads| loads.started += 1);
            let problem = match keys::load(&self.config.keys).await {
                Ok((text, keys)) => {
                    if self.replace(text, keys) {
                        info!(from = %self.config.keys, "new keys for tokens in use");
                    }
                    None
                }
                Err(error) => Some(format!("{error}; the keys stay as they are until it can be used")),
            };
            let has_last_failed = problem.is_some();
            self.reloads
                .loads
                .send_modify(|loads| *loads = Loads { finished: loads.started, has_last_failed, ..*loads });
            if problem != reported {
                problem.iter().for_each(|problem| warn!("{problem}"));
                reported = problem;
            }
            let (pause, interval) = match self.config.keys {
                JwtKeys::File(_) => (FILE_PAUSE, FILE_INTERVAL),
                JwtKeys::Url(_) if has_last_failed => (FETCH_PAUSE, FETCH_RETRY_INTERVAL),
                JwtKeys::Url(_) => (FETCH_PAUSE, FETCH_INTERVAL),
            };
            sleep(pause).await;
            let _ = timeout(interval.saturating_sub(pause), self.reloads.wanted.notified()).await;
        }
    }
}
