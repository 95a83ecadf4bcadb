//! Cluster membership: bootstrap, joining, registration, disk identity and readiness.

pub(crate) mod authority;
pub(crate) mod bootstrap;
mod ca_file;
pub(crate) mod closing;
pub(crate) mod credentials;
pub(crate) mod exposure;
pub(crate) mod founders;
pub mod identity;
pub(crate) mod invitation;
pub(crate) mod join;
pub(crate) mod kafka_address;
pub(crate) mod old_cluster;
pub(crate) mod older_copy;
pub mod readiness;
pub(crate) mod registration;
pub(crate) mod skipped_ids;
pub(crate) mod tls_names;
pub(crate) mod upgrade;
