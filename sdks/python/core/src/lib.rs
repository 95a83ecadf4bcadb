//! The module `quorate._core`, which binds the Rust SDK.
//!
//! `runtime`, `call`, `wakeups`, `error` and `logging` connect Tokio with Python's threads, event loops, exceptions and
//! logger. Each other module binds one part of the SDK.

mod call;
mod client;
mod error;
mod logging;
mod runtime;
mod sockets;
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
    module.add_function(wrap_pyfunction!(logging::deliver, module)?)?;
    module.add_function(wrap_pyfunction!(runtime::after_fork, module)?)?;
    module.add_function(wrap_pyfunction!(runtime::before_fork, module)?)?;
    module.add_function(wrap_pyfunction!(runtime::finish_background_work, module)?)?;
    module.add_function(wrap_pyfunction!(sockets::take_sockets, module)?)?;
    module.add_class::<call::Call>()?;
    module.add_class::<client::Client>()?;
    module.add_class::<wakeups::Wakeups>()?;
    Ok(())
}
