//! The module `quorate._core`, which binds the Rust SDK.
//!
//! `runtime`, `call`, `wakeups`, `error` and `logging` connect Tokio with Python's threads, event loops, exceptions and
//! logger. Each other module binds one part of the SDK.

mod blobs;
mod bus;
mod bus_handlers;
mod call;
mod client;
mod delivery;
mod envelope;
mod error;
mod handlers;
mod logging;
mod message;
mod message_status;
mod publisher;
mod reader;
mod receipts;
mod requests;
mod runtime;
mod sockets;
mod store;
mod streams;
mod subscriber;
mod transaction;
mod wakeups;

use std::time::Duration;

use pyo3::prelude::*;

use crate::error::Failure;

/// Stands for `math.inf`. Unlike `Duration::MAX`, it can be added to an instant.
pub(crate) const FOREVER: Duration = Duration::from_hours(100 * 365 * 24);

/// Converts a time limit. A negative one has passed, as with `asyncio.timeout`.
pub(crate) fn duration(name: &str, seconds: f64) -> Result<Duration, Failure> {
    Duration::try_from_secs_f64(seconds.clamp(0.0, FOREVER.as_secs_f64()))
        .map_err(|_| Failure::value(format!("{name} is {seconds}; it must be a number of seconds")))
}

/// Converts a `reconnect_timeout`, which has no limit by default.
pub(crate) fn patience(seconds: Option<f64>) -> Result<Duration, Failure> {
    seconds.map_or(Ok(FOREVER), |seconds| duration("reconnect_timeout", seconds))
}

#[pymodule]
mod _core {
    use pyo3::exceptions::PyRuntimeError;
    use pyo3::panic::PanicException;
    use pyo3::prelude::*;

    #[pymodule_export]
    use crate::{
        blobs::{in_thread, publish_blob, read_blob},
        bus::Bus,
        bus_handlers::MessageCall,
        call::Call,
        client::Client,
        delivery::Delivery,
        envelope::{Keyring, Opener, Sealer, public_key},
        handlers::{Handler, Invocation},
        logging::finish_logging,
        message::{check_options, message_id},
        message_status::Messages,
        publisher::Publisher,
        reader::Reader,
        receipts::{Receipt, Watcher},
        requests::{Replier, gather, request},
        runtime::{after_fork, before_fork},
        sockets::take_sockets,
        store::{Changes, Store},
        streams::Streams,
        subscriber::Subscriber,
        transaction::{Transaction, decide},
        wakeups::Wakeups,
    };

    #[pymodule_init]
    fn init(module: &Bound<'_, PyModule>) -> PyResult<()> {
        // This fails only if the module is initialised again.
        let _ = tracing::subscriber::set_global_default(crate::logging::PythonLogger);
        // As a mere `BaseException`, a panic would pass `except Exception`, and end a web server's worker.
        let py = module.py();
        py.get_type::<PanicException>().setattr("__bases__", (py.get_type::<PyRuntimeError>(),))
    }
}
