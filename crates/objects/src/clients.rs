//! [`Clients`]: the clients of one location, which differ in their timeouts and retries.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use object_store::client::{HttpError, HttpErrorKind};
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt, Result};

use crate::bucket::Bucket;
use crate::{Caller, Provider};

type Client = Arc<dyn ObjectStore>;

#[derive(Debug)]
pub(crate) struct Clients {
    /// The client with the full timeouts and retries.
    pub(crate) plain: Client,
    pub(crate) without_retries: Client,
    /// A client that gives up early when the store is silent, and repeats the request. Only commands have it, because a
    /// node's plain client gives up soon enough.
    short_timeout: Option<Client>,
    /// Set once the store has missed the short timeout in all attempts of a request, and then answered the plain
    /// client. Later requests skip the short timeout.
    is_slow: AtomicBool,
    /// A client that sends no checksums, for a node whose store may refuse them. The flag is set while the store is
    /// known to refuse them.
    pub(crate) without_checksum: Option<(Client, AtomicBool)>,
}

impl Clients {
    pub(crate) fn of_directory(plain: Client) -> Self {
        Self {
            without_retries: Arc::clone(&plain),
            plain,
            short_timeout: None,
            is_slow: false.into(),
            without_checksum: None,
        }
    }

    pub(crate) fn of_bucket(given: &Bucket<'_>, caller: Caller) -> Result<Self, String> {
        // A bucket with Object Lock refuses uploads without a checksum.
        let bucket = given.with_default("checksum_algorithm", "sha256");
        let may_omit =
            (caller, given.provider(), given.setting("checksum_algorithm")) == (Caller::Node, Provider::S3, None);
        let short = bucket.with_default("read_timeout", "20s");
        Ok(Self {
            plain: bucket.build()?,
            short_timeout: (caller == Caller::Command).then(|| short.build()).transpose()?,
            without_retries: short.without_retries().build()?,
            is_slow: false.into(),
            without_checksum: may_omit.then(|| given.build()).transpose()?.map(|it| (it, false.into())),
        })
    }

    /// Writes an empty object, also to a store that refuses checksums.
    pub(crate) async fn put_marker(&self, name: &Path) -> Result<()> {
        match (self.plain.put(name, "".into()).await, &self.without_checksum) {
            (Err(error), Some((client, _))) if transport_failure(&error).is_none() => {
                client.put(name, "".into()).await.map(drop)
            }
            (stored, _) => stored.map(drop),
        }
    }

    /// Sends a small request with the short timeout. If all of those attempts time out, sends it with the plain client.
    pub(crate) async fn send<T, F: Future<Output = Result<T>>>(&self, request: impl Fn(Client) -> F) -> Result<T> {
        if let Some(client) = self.short_timeout.clone().filter(|_| !self.is_slow.load(Ordering::Relaxed)) {
            match request(client).await {
                Err(error) if is_timeout(&error) => {}
                result => return result,
            }
        }
        let result = request(Arc::clone(&self.plain)).await;
        self.is_slow.store(!result.as_ref().is_err_and(is_timeout), Ordering::Relaxed);
        result
    }
}

/// The kind of the failure, if the request got no answer from the store at all.
fn transport_failure(error: &Error) -> Option<HttpErrorKind> {
    let mut causes = std::iter::successors(Some(error as &dyn std::error::Error), |it| it.source());
    causes.find_map(|it| it.downcast_ref::<HttpError>()).map(HttpError::kind)
}

pub(crate) fn is_timeout(error: &Error) -> bool {
    transport_failure(error) == Some(HttpErrorKind::Timeout)
}
