//! The development cluster: local server processes, started from this binary.
//!
//! - [`process`]: identifies a process even if its pid is reused
//! - [`layout`]: directories, ports and generated configuration files
//! - [`cluster`]: the cluster's processes, kept in a state file between commands
//! - [`readiness`]: waits until nodes are ready
//! - [`advertise`]: sends clients through a proxy, and `quorate dev` itself around it
//! - [`secure`]: enables access control and TLS

pub(crate) mod advertise;
pub(crate) mod cluster;
pub(crate) mod layout;
pub(crate) mod process;
pub(crate) mod readiness;
pub(crate) mod secure;
