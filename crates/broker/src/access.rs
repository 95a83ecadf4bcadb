//! Authentication, permissions and quotas.

pub(crate) mod activity;
pub(crate) mod audit;
pub(crate) mod caller;
pub(crate) mod control;
pub(crate) mod fairness;
pub(crate) mod links;
pub(crate) mod needs;
pub(crate) mod plaintext;
pub(crate) mod quotas;
pub(crate) mod refusals;
pub mod scram;
pub mod tokens;
pub(crate) mod windows;
