//! [`Bucket`]: the simulated `tier.store`.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use quorate_server::{BlobStore, StoredObject};
use tokio::time::sleep;

use super::env::wall_clock_ms;

/// The time after which a node gives up a call that gets no answer.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Objects in memory, which all nodes reach whatever their links to each other.
#[derive(Debug, Default)]
pub struct Bucket(Mutex<BucketState>);

/// The content and the faults of a [`Bucket`].
#[derive(Debug, Default)]
pub struct BucketState {
    /// By name, the content and the time of the last write.
    pub objects: BTreeMap<String, (Bytes, u64)>,
    /// The share of requests that fail, and of those whose answer is lost.
    pub failing_percent: u8,
    /// Requests get no answer.
    pub hangs: bool,
    /// The time that a request takes in addition, and its answer too.
    pub delay: Duration,
    /// Reads of the object with this name fail, or listings of the directory.
    pub unreadable: Option<String>,
    /// If set, counts the attempts to read or list each name.
    pub reads: Option<BTreeMap<String, u32>>,
}

impl Bucket {
    /// Locks the state.
    pub fn state(&self) -> MutexGuard<'_, BucketState> {
        self.0.lock()
    }

    /// Sends a request or an answer.
    async fn transmit(&self) -> io::Result<()> {
        let BucketState { failing_percent, hangs, delay, .. } = *self.state();
        sleep(if hangs { TIMEOUT } else { delay + Duration::from_millis(fastrand::u64(1..10)) }).await;
        if hangs || fastrand::u8(..100) < failing_percent { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) }
    }

    fn call<'a, T: Send + 'a>(
        &'a self,
        operation: impl FnOnce(&mut BTreeMap<String, (Bytes, u64)>) -> T + Send + 'a,
    ) -> BoxFuture<'a, io::Result<T>> {
        Box::pin(async move {
            self.transmit().await?;
            let result = operation(&mut self.state().objects);
            self.transmit().await.map(|()| result)
        })
    }

    /// Like [`Bucket::call`], for a request that reads an object or lists a directory.
    fn read<'a, T: Send + 'a>(
        &'a self,
        name: &str,
        operation: impl FnOnce(&mut BTreeMap<String, (Bytes, u64)>) -> T + Send + 'a,
    ) -> BoxFuture<'a, io::Result<T>> {
        let mut state = self.state();
        if let Some(reads) = &mut state.reads {
            *reads.entry(name.to_owned()).or_default() += 1;
        }
        if state.unreadable.as_deref() == Some(name) {
            return Box::pin(std::future::ready(Err(io::ErrorKind::TimedOut.into())));
        }
        self.call(operation)
    }
}

fn is_in(name: &str, directory: &str) -> bool {
    name.strip_prefix(directory).is_some_and(|rest| rest.starts_with('/'))
}

impl BlobStore for Bucket {
    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, io::Result<()>> {
        self.call(move |all| drop(all.insert(name.to_owned(), (content, wall_clock_ms()))))
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Option<Bytes>>> {
        self.read(name, move |all| all.get(name).map(|(content, _)| content.clone()))
    }

    fn list<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, io::Result<Vec<StoredObject>>> {
        self.read(directory, move |all| {
            let listed = all.iter().filter(|(name, _)| is_in(name, directory));
            listed
                .map(|(name, it)| StoredObject { name: name.clone(), bytes: it.0.len() as u64, modified_ms: it.1 })
                .collect()
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<()>> {
        self.call(move |all| drop(all.remove(name)))
    }

    fn delete_directory<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, io::Result<()>> {
        self.call(move |all| all.retain(|name, _| !is_in(name, directory)))
    }
}
