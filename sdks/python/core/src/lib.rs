//! The module `quorate._core`, which binds the Rust SDK.

use pyo3::prelude::*;

#[pymodule]
fn _core(_module: &Bound<'_, PyModule>) {}
