//! A bounded queue that behaves like tokio's `mpsc`, and keeps reusing a few slots.
//!
//! tokio's channel cycles through blocks of 32 slots. With hundreds of groups that have one message each, every slot is
//! a cache miss.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use openraft_rt::mpsc::{SendError, TryRecvError};
use openraft_rt::{Mpsc, MpscReceiver, MpscSender, MpscWeakSender, OptionalSend};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;
use tokio::task::coop::cooperative;

/// Slots that an empty queue keeps after a burst.
const SLOTS_KEPT: usize = 32;

pub(crate) struct CompactQueue;

pub(crate) struct Sender<T>(Arc<Shared<T>>);

/// A sender that doesn't keep the queue open.
pub(crate) struct WeakSender<T>(Arc<Shared<T>>);

pub(crate) struct Receiver<T>(Arc<Shared<T>>);

struct Shared<T> {
    state: Mutex<State<T>>,
    /// One permit per free slot, granted in FIFO order. Closed when the receiver is dropped.
    free_slots: Semaphore,
}

struct State<T> {
    messages: VecDeque<T>,
    senders: usize,
    capacity: usize,
    /// Set while the receiver waits for a message.
    waker: Option<Waker>,
}

impl<T> Shared<T> {
    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock()
    }

    /// Takes the oldest message. If there is none, the task of `context` is woken by the next one.
    fn take(&self, context: Option<&Context<'_>>) -> Result<T, TryRecvError> {
        let mut state = self.lock();
        let Some(message) = state.messages.pop_front() else {
            if state.senders == 0 {
                return Err(TryRecvError::Disconnected);
            }
            state.messages.shrink_to(SLOTS_KEPT);
            if let Some(waker) = context.map(Context::waker)
                && !state.waker.as_ref().is_some_and(|known| known.will_wake(waker))
            {
                state.waker = Some(waker.clone());
            }
            return Err(TryRecvError::Empty);
        };
        drop(state);
        self.free_slots.add_permits(1);
        Ok(message)
    }
}

/// Releases the lock, then wakes the receiver.
fn wake_receiver<T>(mut state: MutexGuard<'_, State<T>>) {
    let waker = state.waker.take();
    drop(state);
    waker.into_iter().for_each(Waker::wake);
}

impl Mpsc for CompactQueue {
    type Sender<T: OptionalSend> = Sender<T>;
    type Receiver<T: OptionalSend> = Receiver<T>;
    type WeakSender<T: OptionalSend> = WeakSender<T>;

    fn channel<T: OptionalSend>(capacity: usize) -> (Sender<T>, Receiver<T>) {
        let state = Mutex::new(State { messages: VecDeque::new(), senders: 1, capacity, waker: None });
        let shared = Arc::new(Shared { state, free_slots: Semaphore::new(capacity) });
        (Sender(Arc::clone(&shared)), Receiver(shared))
    }
}

impl<T: OptionalSend> MpscSender<CompactQueue, T> for Sender<T> {
    async fn send(&self, message: T) -> Result<(), SendError<T>> {
        let Ok(permit) = self.0.free_slots.acquire().await else { return Err(SendError(message)) };
        permit.forget();
        let mut state = self.0.lock();
        // Checked under the lock: a message that is added after the receiver has emptied the queue would never be
        // answered.
        if self.0.free_slots.is_closed() {
            return Err(SendError(message));
        }
        assert!(state.messages.len() < state.capacity, "a sender holds a permit for a full queue");
        state.messages.push_back(message);
        wake_receiver(state);
        Ok(())
    }

    fn downgrade(&self) -> WeakSender<T> {
        WeakSender(Arc::clone(&self.0))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        let mut state = self.0.lock();
        assert!(state.senders > 0, "a closed queue must stay closed");
        state.senders += 1;
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.senders -= 1;
        if state.senders == 0 {
            wake_receiver(state);
        }
    }
}

impl<T: OptionalSend> MpscWeakSender<CompactQueue, T> for WeakSender<T> {
    fn upgrade(&self) -> Option<Sender<T>> {
        let mut state = self.0.lock();
        (state.senders > 0).then(|| {
            state.senders += 1;
            Sender(Arc::clone(&self.0))
        })
    }
}

impl<T> Clone for WeakSender<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T: OptionalSend> MpscReceiver<T> for Receiver<T> {
    fn recv(&mut self) -> impl Future<Output = Option<T>> + OptionalSend {
        cooperative(std::future::poll_fn(|context| match self.0.take(Some(context)) {
            Err(TryRecvError::Empty) => Poll::Pending,
            taken => Poll::Ready(taken.ok()),
        }))
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        self.0.take(None)
    }
}

impl<T> Drop for Receiver<T> {
    /// Drops the waiting messages, so that their callers get an error. That happens outside the lock: a message may
    /// hold a sender.
    fn drop(&mut self) {
        self.0.free_slots.close();
        let mut state = self.0.lock();
        let abandoned = (std::mem::take(&mut state.messages), state.waker.take());
        drop(state);
        drop(abandoned);
    }
}
