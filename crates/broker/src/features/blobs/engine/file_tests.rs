//! Runs a renewal and a deletion in every order of their store operations.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;

use futures::FutureExt;
use futures::future::{BoxFuture, maybe_done, poll_fn};
use parking_lot::Mutex;

use super::*;
use crate::platform::metrics::Metrics;
use crate::platform::objects::Content;
use crate::platform::settings::BlobStore;

/// A store in memory. Each operation yields once before it takes effect.
#[derive(Debug, Default)]
struct SteppingStore {
    objects: Mutex<BTreeMap<String, (Bytes, u64)>>,
    clock: AtomicU64,
}

impl SteppingStore {
    fn step<'a, T: 'a>(
        &'a self,
        operation: impl FnOnce(&mut BTreeMap<String, (Bytes, u64)>) -> T + Send + 'a,
    ) -> BoxFuture<'a, io::Result<T>> {
        let mut has_yielded = false;
        let turn = poll_fn(move |context| {
            context.waker().wake_by_ref();
            if std::mem::replace(&mut has_yielded, true) { Poll::Ready(()) } else { Poll::Pending }
        });
        turn.map(|()| Ok(operation(&mut self.objects.lock()))).boxed()
    }
}

impl BlobStore for SteppingStore {
    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, io::Result<()>> {
        self.step(move |all| drop(all.insert(name.to_owned(), (content, self.clock.fetch_add(1, Ordering::Relaxed)))))
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Option<Bytes>>> {
        self.step(move |all| all.get(name).map(|(content, _)| content.clone()))
    }

    fn list<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<Vec<StoredObject>>> {
        let listed = |(name, (content, modified_ms)): (&String, &(Bytes, u64))| StoredObject {
            name: name.clone(),
            bytes: content.len() as u64,
            modified_ms: *modified_ms,
        };
        self.step(move |all| all.iter().map(listed).collect())
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<()>> {
        self.step(move |all| drop(all.remove(name)))
    }

    fn delete_directory<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<()>> {
        self.step(BTreeMap::clear)
    }
}

#[tokio::test]
async fn a_blob_is_never_both_renewed_and_deleted() {
    let metrics = Arc::new(Metrics::new().unwrap());
    let mut outcomes = std::collections::BTreeSet::new();
    // Each bit of `schedule` chooses whether the renewal or the deletion takes the next step. Together they need ten
    // steps.
    for schedule in 0..1_u32 << 10 {
        let store = Store::new(Content::Blobs, Arc::new(SteppingStore::default()), None, Arc::clone(&metrics));
        let file = BlobFile::new(store.clone(), "blob".to_owned());
        file.create().await.unwrap();
        file.write_part(0, Bytes::from("content")).await.unwrap();
        let seen = Fingerprint::of(&store.list("blob").await.unwrap());

        let mut renewal = Box::pin(maybe_done(file.renew(7)));
        let mut deletion = Box::pin(maybe_done(file.delete_unless_changed(seen)));
        for step in 0..10 {
            _ = if schedule >> step & 1 == 0 { futures::poll!(&mut renewal) } else { futures::poll!(&mut deletion) };
        }
        futures::join!(&mut renewal, &mut deletion);
        let is_renewed = renewal.as_mut().take_output().unwrap().unwrap();
        let is_deleted = deletion.as_mut().take_output().unwrap().unwrap();
        assert_eq!(file.parts(7).await.is_err(), is_deleted, "schedule {schedule:b}");
        outcomes.insert((is_renewed, is_deleted));
    }
    assert_eq!(Vec::from_iter(outcomes), [(false, false), (false, true), (true, false)]);
}
