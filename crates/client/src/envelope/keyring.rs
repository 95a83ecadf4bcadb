//! [`Keyring`]: the source of the keys that seal and open messages.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;

use super::keys::{SealingKey, Signer, SigningKey};
use super::reload::WatchedFile;
use super::unavailable;
use crate::error::ClientError;

/// The longest wait for a key service. Without it, a service that hangs would block publishers and handlers.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(30);

/// The keys of a file or of a [`KeyService`]. Cheap to clone. With the feature `envelope`.
///
/// ```no_run
/// # use quorate_client::{Client, ClientError, Keyring, Message};
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let keyring = Keyring::open("keyring.json")?;
/// let publisher = client.publisher("orders").keyring(keyring).build().await?;
/// publisher.publish(Message::new("a cup of tea")).await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Keyring(Arc<dyn BoxedService>);

/// The failure of a [`KeyService`]. Its text appears in errors and dead letters, so it must not contain a secret.
pub type KeyServiceError = Box<dyn std::error::Error + Send + Sync>;

type Found<T> = Result<Option<T>, KeyServiceError>;

/// A source of keys, such as a vault. Each method returns `Ok(None)` by default: there is no such key.
///
/// The methods are called for every message, so cache their answers. The ids come from messages that aren't verified
/// yet, so limit the lookups of unknown ones. A call that fails or takes more than 30 s is `KEYRING_UNAVAILABLE`.
pub trait KeyService: Send + Sync + 'static {
    /// The key that writers encrypt with.
    fn current_key(&self) -> impl Future<Output = Result<Option<SealingKey>, KeyServiceError>> + Send {
        std::future::ready(Ok(None))
    }

    /// The encryption key with this id.
    fn key(&self, _id: &str) -> impl Future<Output = Result<Option<SealingKey>, KeyServiceError>> + Send {
        std::future::ready(Ok(None))
    }

    /// The key that writers sign with.
    fn current_signer(&self) -> impl Future<Output = Result<Option<SigningKey>, KeyServiceError>> + Send {
        std::future::ready(Ok(None))
    }

    /// The trusted signer whose signing key has this id.
    fn signer(&self, _id: &str) -> impl Future<Output = Result<Option<Signer>, KeyServiceError>> + Send {
        std::future::ready(Ok(None))
    }
}

/// [`KeyService`] as a trait object.
trait BoxedService: Send + Sync {
    /// The key with this id, or the current one.
    fn boxed_key<'a>(&'a self, id: Option<&'a str>) -> BoxFuture<'a, Found<SealingKey>>;
    fn boxed_current_signer(&self) -> BoxFuture<'_, Found<SigningKey>>;
    fn boxed_signer<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Found<Signer>>;
}

impl<S: KeyService> BoxedService for S {
    fn boxed_key<'a>(&'a self, id: Option<&'a str>) -> BoxFuture<'a, Found<SealingKey>> {
        match id {
            Some(id) => self.key(id).boxed(),
            None => self.current_key().boxed(),
        }
    }

    fn boxed_current_signer(&self) -> BoxFuture<'_, Found<SigningKey>> {
        self.current_signer().boxed()
    }

    fn boxed_signer<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Found<Signer>> {
        self.signer(id).boxed()
    }
}

impl Keyring {
    /// Reads a file of `quorate keyring`. Changes to the file take effect within a second, and new keys at once. If the
    /// file becomes unreadable or invalid, the keyring logs a warning and keeps its keys.
    ///
    /// # Errors
    /// `KEYRING_UNAVAILABLE`, with the file's name and its fault.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, ClientError> {
        WatchedFile::open(path.as_ref()).map(Self::from_service)
    }

    /// Takes keys from a service instead of a file.
    #[must_use]
    pub fn from_service(service: impl KeyService) -> Self {
        Self(Arc::new(service))
    }

    /// The key that writers encrypt with.
    ///
    /// # Errors
    /// `KEYRING_UNAVAILABLE` if the key service fails.
    pub async fn current_key(&self) -> Result<Option<SealingKey>, ClientError> {
        answer(self.0.boxed_key(None)).await
    }

    /// The encryption key with this id.
    ///
    /// # Errors
    /// `KEYRING_UNAVAILABLE` if the key service fails.
    pub async fn key(&self, id: &str) -> Result<Option<SealingKey>, ClientError> {
        answer(self.0.boxed_key(Some(id))).await
    }

    /// The key that writers sign with.
    ///
    /// # Errors
    /// `KEYRING_UNAVAILABLE` if the key service fails.
    pub async fn current_signer(&self) -> Result<Option<SigningKey>, ClientError> {
        answer(self.0.boxed_current_signer()).await
    }

    /// The trusted signer whose signing key has this id.
    ///
    /// # Errors
    /// `KEYRING_UNAVAILABLE` if the key service fails.
    pub async fn signer(&self, id: &str) -> Result<Option<Signer>, ClientError> {
        answer(self.0.boxed_signer(id)).await
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Keyring").finish_non_exhaustive()
    }
}

async fn answer<T>(call: BoxFuture<'_, Found<T>>) -> Result<Option<T>, ClientError> {
    match tokio::time::timeout(SERVICE_TIMEOUT, call).await {
        Ok(found) => found.map_err(|error| unavailable(format!("the key service failed: {error}"))),
        Err(_) => Err(unavailable(format!("the key service didn't answer within {SERVICE_TIMEOUT:?}"))),
    }
}
