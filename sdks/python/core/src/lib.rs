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

use pyo3::exceptions::PyRuntimeError;
use pyo3::panic::PanicException;
use pyo3::prelude::*;

use crate::error::Failure;

/// Stands for `math.inf`. Unlike `Duration::MAX`, it can be added to an instant.
pub(crate) const FOREVER: Duration = Duration::from_hours(100 * 365 * 24);

/// Converts a time limit. A negative one has passed, as with `asyncio.timeout`.
pub(crate) fn duration(name: &str, seconds: f64) -> Result<Duration, Failure> {
    Duration::try_from_secs_f64(seconds.clamp(0.0, FOREVER.as_secs_f64()))
        .map_err(|_| Failure::value(format!("{name} is {seconds}; it must be a number of seconds")))
}

#[pymodule]
fn _core(module: &Bound<'_, PyModule>) -> PyResult<()> {
    let py = module.py();
    // As a mere `BaseException`, a panic would pass `except Exception`, and end a web server's worker.
    py.get_type::<PanicException>().setattr("__bases__", (py.get_type::<PyRuntimeError>(),))?;
    // This fails only if the module is initialised again.
    let _ = tracing::subscriber::set_global_default(logging::PythonLogger);
    module.add_function(wrap_pyfunction!(logging::finish_logging, module)?)?;
    module.add_function(wrap_pyfunction!(runtime::after_fork, module)?)?;
    module.add_function(wrap_pyfunction!(runtime::before_fork, module)?)?;
    module.add_function(wrap_pyfunction!(sockets::take_sockets, module)?)?;
    module.add_class::<call::Call>()?;
    module.add_class::<client::Client>()?;
    module.add_class::<delivery::Delivery>()?;
    module.add_class::<handlers::Handler>()?;
    module.add_class::<handlers::Invocation>()?;
    module.add_class::<reader::Reader>()?;
    module.add_class::<subscriber::Subscriber>()?;
    module.add_class::<wakeups::Wakeups>()?;
    register_publishing(module)?;
    register_services(module)?;
    Ok(())
}

fn register_publishing(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_function(wrap_pyfunction!(blobs::in_thread, module)?)?;
    module.add_function(wrap_pyfunction!(blobs::publish_blob, module)?)?;
    module.add_function(wrap_pyfunction!(blobs::read_blob, module)?)?;
    module.add_function(wrap_pyfunction!(envelope::public_key, module)?)?;
    module.add_function(wrap_pyfunction!(message::check_options, module)?)?;
    module.add_function(wrap_pyfunction!(message::message_id, module)?)?;
    module.add_function(wrap_pyfunction!(transaction::decide, module)?)?;
    module.add_class::<envelope::Keyring>()?;
    module.add_class::<envelope::Opener>()?;
    module.add_class::<envelope::Sealer>()?;
    module.add_class::<publisher::Publisher>()?;
    module.add_class::<receipts::Receipt>()?;
    module.add_class::<receipts::Watcher>()?;
    module.add_class::<streams::Streams>()?;
    module.add_class::<transaction::Transaction>()
}

fn register_services(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_function(wrap_pyfunction!(requests::gather, module)?)?;
    module.add_function(wrap_pyfunction!(requests::request, module)?)?;
    module.add_class::<bus::Bus>()?;
    module.add_class::<bus_handlers::MessageCall>()?;
    module.add_class::<message_status::Messages>()?;
    module.add_class::<requests::Replier>()?;
    module.add_class::<store::Changes>()?;
    module.add_class::<store::Store>()
}
