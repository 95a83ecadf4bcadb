//! API keys, and the requests that carry one.

use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use http::HeaderValue;
use http::header::AUTHORIZATION;
use quorate_types::text;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::transport::channel::ResponseFuture;
use tower::Service;

use super::KnownClusterId;
use super::key_function::{KeyFunction, KeyLoader};
use crate::error::ClientError;

/// Where an API key is taken from.
#[derive(Clone)]
pub(crate) enum KeySource {
    Text(String),
    File(PathBuf),
}

/// How often the key file is reread: it may hold a token that expires and is replaced.
pub(super) const READ_EVERY: Duration = Duration::from_secs(5);

/// How long the time of a key's first rejection is remembered. A rejection after this time starts a new wait for a
/// replacement key.
const REFUSAL_MEMORY: Duration = Duration::from_secs(60);

/// The `authorization` header of requests, and over which connections it may be sent.
#[derive(Clone)]
pub(crate) struct Authorization {
    key: Key,
    /// Whether the key may be sent to any address, not only loopback: true with TLS or a custom connector.
    everywhere: bool,
}

#[derive(Clone)]
enum Key {
    Stored(KeySource, Arc<Mutex<CurrentHeader>>),
    Function(KeyLoader),
}

/// The `authorization` header, with the key as it was last read from its source.
struct CurrentHeader {
    header: HeaderValue,
    read_at: Instant,
    /// When the cluster first refused this key.
    refused_at: Option<Instant>,
}

impl KeySource {
    /// From the environment variable `QUORATE_KEY_FILE`.
    pub(crate) fn from_env() -> Option<Self> {
        let file = std::env::var_os("QUORATE_KEY_FILE").filter(|file| !file.is_empty())?;
        Some(Self::File(file.into()))
    }

    fn read(&self) -> Result<String, ClientError> {
        let text = match self {
            Self::Text(text) => text.clone(),
            Self::File(path) => {
                let unreadable =
                    |why: String| ClientError::invalid_setting(format!("API key in {}: {why}", path.display()));
                let bytes = std::fs::read(path).map_err(|error| unreadable(error.to_string()))?;
                text::decode(&bytes).map_err(|error| unreadable(error.to_string()))?
            }
        };
        Ok(text.trim().to_owned())
    }

    pub(super) fn header(&self) -> Result<HeaderValue, ClientError> {
        let key = self.read()?;
        let invalid = || {
            let place = match self {
                Self::Text(_) => "the API key".to_owned(),
                Self::File(path) => format!("the API key in {}", path.display()),
            };
            ClientError::invalid_setting(format!(
                "{place} must be one word, such as `quorate access key create` writes it"
            ))
        };
        if key.is_empty() || !key.chars().all(|character| character.is_ascii_graphic()) {
            return Err(invalid());
        }
        let mut header = HeaderValue::try_from(format!("Bearer {key}")).map_err(|_| invalid())?;
        header.set_sensitive(true);
        Ok(header)
    }
}

impl Authorization {
    /// Reads and validates the key. Errors never contain it.
    pub(crate) fn new(source: KeySource, everywhere: bool) -> Result<Self, ClientError> {
        let current = CurrentHeader { header: source.header()?, read_at: Instant::now(), refused_at: None };
        Ok(Self { key: Key::Stored(source, Arc::new(Mutex::new(current))), everywhere })
    }

    pub(crate) fn from_function(function: KeyFunction, everywhere: bool) -> Self {
        Self { key: Key::Function(KeyLoader::new(function)), everywhere }
    }

    /// Waits until there is a key, and otherwise says why there is none.
    pub(super) async fn ready(&self, timeout: Duration) -> Result<(), String> {
        match &self.key {
            Key::Stored(..) => Ok(()),
            Key::Function(loader) => loader.first_key(timeout).await,
        }
    }

    /// The current header. Rereads the key file if it was last read a few seconds ago.
    fn header(&self) -> Option<HeaderValue> {
        let (source, current) = match &self.key {
            Key::Stored(source, current) => (source, current),
            Key::Function(loader) => return loader.header(),
        };
        let mut current = current.lock().unwrap_or_else(PoisonError::into_inner);
        if matches!(source, KeySource::File(_)) && current.read_at.elapsed() >= READ_EVERY {
            current.read_again(source);
        }
        Some(current.header.clone())
    }

    /// Returns the pause before a refused request is repeated. Zero: the file has a new key. `None`: don't repeat it.
    /// With `may_wait`, a file that still has the refused key gets a few seconds to be replaced.
    fn pause_after_refusal(&self, refused: &HeaderValue, may_wait: bool) -> Option<Duration> {
        let (source, current) = match &self.key {
            Key::Stored(KeySource::Text(_), _) => return None,
            Key::Stored(source, current) => (source, current),
            Key::Function(loader) => return loader.pause_after_refusal(refused),
        };
        let mut current = current.lock().unwrap_or_else(PoisonError::into_inner);
        current.read_again(source);
        if current.header != *refused {
            return Some(Duration::ZERO);
        }
        if !may_wait {
            return None;
        }
        let first = current.refused_at.filter(|at| at.elapsed() < REFUSAL_MEMORY).unwrap_or_else(Instant::now);
        current.refused_at = Some(first);
        let rest = READ_EVERY.saturating_sub(first.elapsed());
        (!rest.is_zero()).then_some(rest)
    }

    /// Whether the key may be sent to this address without exposing it.
    pub(crate) fn is_private(&self, address: &str) -> bool {
        self.everywhere || is_this_machine(address)
    }
}

impl CurrentHeader {
    /// Reads the key from its source again. If the file can't be read or is invalid, the earlier header stays in use.
    fn read_again(&mut self, source: &KeySource) {
        self.read_at = Instant::now();
        if let Ok(header) = source.header()
            && header != self.header
        {
            self.header = header;
            self.refused_at = None;
        }
    }
}

pub(crate) fn is_this_machine(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|host| host.is_loopback())
}

impl fmt::Debug for KeySource {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(_) => out.write_str("an API key"),
            Self::File(path) => write!(out, "the API key in {}", Path::display(path)),
        }
    }
}

/// A channel whose requests carry the client's API key and cluster id.
#[derive(Clone)]
pub(crate) struct KeyedChannel {
    channel: Channel,
    cluster_id: KnownClusterId,
    authorization: Option<Authorization>,
    /// The `authorization` header, with the key that was current when this value was created.
    header: Option<HeaderValue>,
}

impl KeyedChannel {
    pub(crate) fn new(channel: Channel, authorization: Option<&Authorization>, cluster_id: KnownClusterId) -> Self {
        Self {
            channel,
            cluster_id,
            authorization: authorization.cloned(),
            header: authorization.and_then(Authorization::header),
        }
    }

    /// Returns the channel with the present key, for the next request.
    pub(crate) fn with_present_key(&self) -> Self {
        Self::new(self.channel.clone(), self.authorization.as_ref(), self.cluster_id.clone())
    }

    /// The pause before retrying a request whose key was rejected; `None`: don't retry. With `may_wait`, allows a few
    /// seconds for the key file to be replaced.
    pub(crate) fn pause_after_refusal(&self, may_wait: bool) -> Option<Duration> {
        self.authorization.as_ref()?.pause_after_refusal(self.header.as_ref()?, may_wait)
    }
}

impl Service<http::Request<Body>> for KeyedChannel {
    type Response = http::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Service::poll_ready(&mut self.channel, cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        if let Some(header) = &self.header {
            request.headers_mut().insert(AUTHORIZATION, header.clone());
        }
        self.cluster_id.add_to(request.headers_mut());
        Service::call(&mut self.channel, request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_api_key_is_sent_without_tls_only_to_loopback_addresses() {
        let key = || KeySource::Text("qk_1".to_owned());
        let plain = Authorization::new(key(), false).expect("a key");
        for address in ["localhost:1", "127.0.0.1:1", "127.8.0.1:1", "[::1]:1"] {
            assert!(plain.is_private(address), "{address}");
        }
        for address in ["broker-1:1", "10.0.0.1:1", "[fe80::1]:1", "localhost.example.com:1"] {
            assert!(!plain.is_private(address), "{address}");
        }
        assert!(Authorization::new(key(), true).expect("a key").is_private("broker-1:1"));
    }

    #[test]
    fn an_invalid_api_key_is_rejected_and_not_shown_in_the_error() {
        for text in ["", " \n", "two words", "qk_\u{7f}secret"] {
            let refused =
                Authorization::new(KeySource::Text(text.to_owned()), true).err().expect("refused").to_string();
            assert!(refused.contains("must be one word") && !refused.contains("secret"), "{refused}");
        }
        assert!(!format!("{:?}", KeySource::Text("qk_secret".to_owned())).contains("secret"));
    }
}
