//! Protobuf types and services generated from `proto/`, and their codec.
//!
//! - [`v1`]: the public API, `quorate.v1`.
//! - [`internal`]: node to node, `quorate.internal.v1`; no compatibility promise to clients.

#![allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all)]

mod codec;
#[doc(hidden)]
pub mod frames;
#[doc(hidden)]
pub mod time;
mod unary;
mod watch;

// Modules are nested like the Protobuf packages, because generated code uses relative paths.
#[allow(clippy::too_many_lines, reason = "generated code")]
mod quorate {
    pub mod v1 {
        tonic::include_proto!("quorate.v1");
        pub use crate::watch::WatchClusterResponse;
    }
    pub mod catalog {
        pub mod v1 {
            tonic::include_proto!("quorate.catalog.v1");
        }
    }
    pub mod internal {
        pub mod v1 {
            tonic::include_proto!("quorate.internal.v1");
        }
    }
}

/// Stored documents, package `quorate.catalog.v1`.
pub use quorate::catalog::v1 as catalog;
/// Node-to-node traffic, package `quorate.internal.v1`.
pub use quorate::internal::v1 as internal;
/// The public API, package `quorate.v1`.
pub use quorate::v1;

/// Encoded `FileDescriptorSet` of the public API, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

// Implemented manually to keep the secret out of debug output.
impl std::fmt::Debug for v1::CreateKeyResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CreateKeyResponse").field("key", &self.key).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for v1::SetPasswordRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SetPasswordRequest").field("name", &self.name).field("user", &self.user).finish_non_exhaustive()
    }
}
