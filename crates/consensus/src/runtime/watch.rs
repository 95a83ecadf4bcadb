//! A watch channel that behaves like tokio's, with one list of waiters instead of eight.
//!
//! openraft updates about ten of these for each log entry, and none has more than a few waiters. With hundreds of
//! groups their memory isn't in the processor's cache, so each list that is locked costs a cache miss.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst};

use openraft_rt::watch::{RecvError, SendError};
use openraft_rt::{OptionalSend, OptionalSync, Watch, WatchReceiver, WatchSender};
use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::Notify;
use tokio::task::coop::cooperative;

pub(crate) struct CompactWatch;

pub(crate) struct Sender<T>(Arc<Shared<T>>);

pub(crate) struct Receiver<T> {
    shared: Arc<Shared<T>>,
    seen: u64,
}

struct Shared<T> {
    value: RwLock<T>,
    /// Counts changes. Raised only under the write lock of `value`.
    version: AtomicU64,
    senders: AtomicUsize,
    receivers: AtomicUsize,
    /// Notified after each change, and when the last sender is dropped.
    changed: Notify,
}

impl<T> Shared<T> {
    fn read(&self) -> RwLockReadGuard<'_, T> {
        self.value.read()
    }
}

impl Watch for CompactWatch {
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(value: T) -> (Sender<T>, Receiver<T>) {
        let sender = Sender(Arc::new(Shared {
            value: RwLock::new(value),
            version: AtomicU64::new(0),
            senders: AtomicUsize::new(1),
            receivers: AtomicUsize::new(0),
            changed: Notify::new(),
        }));
        let receiver = sender.subscribe();
        (sender, receiver)
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<CompactWatch, T> for Sender<T> {
    fn send(&self, mut value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.load(SeqCst) == 0 {
            return Err(SendError(value));
        }
        // The old value is dropped outside the lock.
        self.send_if_modified(|current| {
            std::mem::swap(current, &mut value);
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let mut value = self.0.value.write();
        if !modify(&mut value) {
            return false;
        }
        self.0.version.fetch_add(1, SeqCst);
        drop(value);
        self.0.changed.notify_waiters();
        true
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.read()
    }

    fn subscribe(&self) -> Receiver<T> {
        Receiver::new(&self.0, self.0.version.load(SeqCst))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        let senders = self.0.senders.fetch_add(1, SeqCst);
        assert!(senders > 0, "a closed channel must stay closed");
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, SeqCst) == 1 {
            self.0.changed.notify_waiters();
        }
    }
}

impl<T> Receiver<T> {
    fn new(shared: &Arc<Shared<T>>, seen: u64) -> Self {
        shared.receivers.fetch_add(1, SeqCst);
        Self { shared: Arc::clone(shared), seen }
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<CompactWatch, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        cooperative(async {
            loop {
                // Created before the reads below, so that no later change is missed.
                let notified = self.shared.changed.notified();
                // Read before the version, so that the last value isn't missed.
                let is_closed = self.shared.senders.load(SeqCst) == 0;
                let version = self.shared.version.load(SeqCst);
                assert!(version >= self.seen, "version {version} after {}", self.seen);
                if std::mem::replace(&mut self.seen, version) != version {
                    return Ok(());
                }
                if is_closed {
                    return Err(RecvError(()));
                }
                notified.await;
            }
        })
        .await
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.shared.read()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.shared.read();
        self.seen = self.shared.version.load(SeqCst);
        value
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self::new(&self.shared, self.seen)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.receivers.fetch_sub(1, SeqCst);
    }
}
