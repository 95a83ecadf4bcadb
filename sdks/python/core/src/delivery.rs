//! [`Delivery`]: the lease of a message that Python has got, which it can settle any number of times.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use futures::FutureExt as _;
use futures::future::{self, BoxFuture, Shared};
use pyo3::prelude::*;
use quorate_client::{ClientError, Opener, Settled};

use crate::call::Call;
use crate::duration;
use crate::error::Failure;
use crate::message::Received;
use crate::runtime::{Process, locked};

/// The facts about a subscriber that its deliveries need.
pub(crate) struct Origin {
    pub(crate) process: Process,
    pub(crate) is_blocking: bool,
    /// The subscriber has returned all its unsettled messages.
    pub(crate) is_closed: AtomicBool,
}

type Settling = BoxFuture<'static, Result<Settled, ClientError>>;

#[pyclass(frozen, module = "quorate._core")]
#[derive(Clone)]
pub(crate) struct Delivery(Arc<Lease>);

struct Lease {
    origin: Arc<Origin>,
    state: Mutex<LeaseState>,
}

struct LeaseState {
    unsettled: Option<quorate_client::Delivery>,
    outcome: Option<Shared<Settling>>,
    is_acknowledged: bool,
    has_reached_python: bool,
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut state = locked(&self.state);
        match state.unsettled.take() {
            // A message stays with its subscriber even if the application keeps no reference to it.
            Some(delivery) if state.has_reached_python => delivery.forget(),
            Some(delivery) => delivery.release(),
            None => {}
        }
    }
}

/// The arguments of Python's `AsyncDelivery`: the message, its attempt, the attempts left, its last error and its
/// lease.
pub(crate) type Delivered = (Received, u32, Option<u32>, String, Arriving);

/// A delivery on its way to Python. If it doesn't get there, it costs no attempt.
pub(crate) struct Arriving(Delivery);

impl<'py> IntoPyObject<'py> for Arriving {
    type Target = Delivery;
    type Output = Bound<'py, Delivery>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        locked(&self.0.0.state).has_reached_python = true;
        Bound::new(py, self.0)
    }
}

impl Delivery {
    /// Takes over a delivery at once, and returns a future that opens its message.
    pub(crate) fn deliver(
        mut delivery: quorate_client::Delivery,
        origin: &Arc<Origin>,
        opener: Option<Opener>,
    ) -> impl Future<Output = Delivered> + use<> {
        let message = delivery.message.clone();
        let attempt = delivery.attempt;
        let attempts_left = delivery.attempts_left;
        let last_error = std::mem::take(&mut delivery.last_error);
        let state =
            LeaseState { unsettled: Some(delivery), outcome: None, is_acknowledged: false, has_reached_python: false };
        let lease = Arriving(Self(Arc::new(Lease { origin: Arc::clone(origin), state: Mutex::new(state) })));
        async move {
            let message = match opener {
                // Boxed, or the task of every handler would copy this large future.
                Some(opener) => Box::pin(async move { Received::opened(message, Some(&opener)).await }).await,
                None => Received::from(message),
            };
            (message, attempt, attempts_left, last_error, lease)
        }
    }

    /// Returns `None` once the delivery is settled, and in a forked child.
    pub(crate) fn with_unsettled<T>(&self, read: impl FnOnce(&quorate_client::Delivery) -> T) -> Option<T> {
        locked(&self.0.state).unsettled.as_ref().filter(|_| !self.is_inherited()).map(read)
    }

    /// Sends the request that `send` makes, unless an earlier one was sent. Returns the first request's outcome.
    fn settle_with(&self, is_ack: bool, send: impl FnOnce(quorate_client::Delivery) -> Settling) -> Shared<Settling> {
        let mut state = locked(&self.0.state);
        if let Some(outcome) = &state.outcome {
            return outcome.clone();
        }
        let delivery = state.unsettled.take().filter(|_| !self.0.origin.is_closed.load(Ordering::Relaxed));
        state.is_acknowledged = is_ack && delivery.is_some();
        let outcome = delivery.map_or_else(|| future::ok(Settled::LeaseLost).boxed(), send).shared();
        // The first poll sends the request, so that it doesn't depend on whether the caller keeps waiting.
        outcome.clone().now_or_never();
        state.outcome.insert(outcome).clone()
    }

    fn is_inherited(&self) -> bool {
        self.0.origin.process != Process::current()
    }
}

#[pymethods]
impl Delivery {
    #[getter]
    fn lease_lost(&self) -> bool {
        let state = locked(&self.0.state);
        state.unsettled.as_ref().map_or(!state.is_acknowledged, quorate_client::Delivery::lease_lost)
    }

    /// `action` names a method of Python's delivery. The call gives a value of `Settled`.
    fn settle(&self, action: &str, error: String, delay: Option<f64>) -> Result<Call, Failure> {
        if self.is_inherited() {
            return Err(Failure::known("DELIVERY_LOST", "only the process that has got a delivery can settle it"));
        }
        let delay = delay.map(|seconds| duration("delay", seconds)).transpose()?;
        let outcome = self.settle_with(action == "ack", |delivery| {
            // Python logs only exceptions, because a handler that fails its own message knows why.
            delivery.mark_error_logged();
            match (action, delay) {
                ("ack", _) => delivery.ack().boxed(),
                ("release", _) => delivery.release_and_wait().boxed(),
                ("dead_letter", _) => delivery.dead_letter(error).boxed(),
                (_, Some(delay)) => delivery.nack_after(delay, error).boxed(),
                (_, None) => delivery.nack(error).boxed(),
            }
        });
        Ok(Call::new(self.0.origin.is_blocking, async move {
            Ok(match outcome.await? {
                Settled::Done => "done",
                Settled::Already => "already settled",
                Settled::LeaseLost => "lease lost",
                Settled::Seeked => "seeked",
            })
        }))
    }

    /// Ends the lease of a message that a transaction has acknowledged.
    fn ack_later(&self) {
        drop(self.settle_with(true, |delivery| {
            delivery.ack_later();
            future::ok(Settled::Done).boxed()
        }));
    }
}
