//! [`KeyLoader`]: gets the API key from the application's function, which may block.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::warn;

use super::key::{KeySource, READ_EVERY};

/// The pause before a refused request looks again for the function's answer.
const LOAD_POLL: Duration = Duration::from_millis(50);

/// For this long after the function has confirmed a refused key, further refusals don't call it again.
const CONFIRMATION_MEMORY: Duration = Duration::from_secs(2);

pub(crate) type KeyFunction = Arc<dyn Fn() -> Result<String, String> + Send + Sync>;

/// Calls the function in the background, one call at a time. Requests carry the previous key meanwhile.
#[derive(Clone)]
pub(super) struct KeyLoader {
    function: KeyFunction,
    runtime: Handle,
    state: watch::Sender<LoadedKey>,
}

#[derive(Default)]
struct LoadedKey {
    header: Option<HeaderValue>,
    /// Why the last call gave no key.
    failure: String,
    is_loading: bool,
    /// The start and the end of the last call that has ended.
    last_call: Option<(Instant, Instant)>,
    /// When the cluster first refused the key.
    refused_at: Option<Instant>,
}

impl KeyLoader {
    pub(super) fn new(function: KeyFunction) -> Self {
        Self { function, runtime: Handle::current(), state: watch::Sender::default() }
    }

    /// Returns the present header, and starts to load a new one if it is a few seconds old.
    pub(super) fn header(&self) -> Option<HeaderValue> {
        let state = self.state.borrow();
        let header = state.header.clone();
        let is_due = !state.is_loading && state.last_call.is_none_or(|(_, ended)| ended.elapsed() >= READ_EVERY);
        drop(state);
        if is_due {
            self.load();
        }
        header
    }

    /// Waits for the first key, and otherwise says why there is none.
    pub(super) async fn first_key(&self, timeout: Duration) -> Result<(), String> {
        if self.state.borrow().header.is_some() {
            return Ok(());
        }
        self.load();
        let mut changes = self.state.subscribe();
        match tokio::time::timeout(timeout, changes.wait_for(|state| !state.is_loading)).await {
            Ok(Ok(state)) if state.header.is_some() => Ok(()),
            Ok(Ok(state)) => Err(format!("the key function has failed: {}", state.failure)),
            _ => Err("the key function hasn't returned".to_owned()),
        }
    }

    /// Returns the pause before a refused request is repeated, or `None` once the function has had its chance to
    /// replace the key.
    pub(super) fn pause_after_refusal(&self, refused: &HeaderValue) -> Option<Duration> {
        let mut pause = Some(LOAD_POLL);
        self.state.send_modify(|state| match (state.refused_at, state.last_call) {
            _ if state.header.as_ref() != Some(refused) => pause = Some(Duration::ZERO),
            (Some(refused_at), Some((began, ended))) if began >= refused_at => {
                if ended.elapsed() < CONFIRMATION_MEMORY {
                    pause = None;
                } else {
                    state.refused_at = Some(Instant::now());
                }
            }
            _ => _ = state.refused_at.get_or_insert_with(Instant::now),
        });
        if pause == Some(LOAD_POLL) {
            self.load();
        }
        pause
    }

    fn load(&self) {
        if self.state.send_if_modified(|state| !std::mem::replace(&mut state.is_loading, true)) {
            let loader = self.clone();
            let began = Instant::now();
            self.runtime.spawn_blocking(move || loader.call(began));
        }
    }

    fn call(&self, began: Instant) {
        let to_header = |key| KeySource::Text(key).header().map_err(|error| error.message().to_owned());
        let loaded = (self.function)().and_then(to_header);
        self.state.send_modify(|state| {
            state.is_loading = false;
            state.last_call = Some((began, Instant::now()));
            match loaded {
                Ok(header) if state.header.as_ref() == Some(&header) => {}
                Ok(header) => {
                    state.header = Some(header);
                    state.refused_at = None;
                }
                Err(error) if state.header.is_some() => warn!(error, "can't reload the key; using the previous one"),
                Err(error) => state.failure = error,
            }
        });
    }
}
