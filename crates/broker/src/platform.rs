//! The base of all other folders: errors, limits, settings, metrics, the runner of tasks, and object stores.

pub mod background;
pub(crate) mod deadline;
pub mod error;
pub(crate) mod failure;
pub(crate) mod forecasts;
pub(crate) mod gate;
pub(crate) mod kept_times;
pub(crate) mod last_backup;
pub mod limits;
pub mod memory;
pub mod metrics;
pub(crate) mod objects;
pub(crate) mod partition;
pub(crate) mod rate_limiter;
pub mod settings;
pub(crate) mod yielding;
