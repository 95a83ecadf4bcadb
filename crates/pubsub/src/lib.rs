//! Google's Pub/Sub API as a front end of the broker.
//!
//! `service` implements the RPCs with a [`Session`](quorate_broker::Session). [`names`] and [`filter`] need
//! no cluster.

pub mod filter;
#[cfg(test)]
#[path = "../../schema/src/mutation.rs"]
mod mutation;
pub mod names;
mod service;

pub use service::{add_services, retryable, start_expiry};

#[allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all, clippy::too_many_lines)]
mod generated {
    pub mod google {
        pub mod pubsub {
            pub mod v1 {
                tonic::include_proto!("google.pubsub.v1");
            }
        }
        pub mod iam {
            tonic::include_proto!("google.iam.v1");
        }
    }
}

/// Package `google.iam.v1`.
pub use generated::google::iam;
/// Package `google.pubsub.v1`.
pub use generated::google::pubsub::v1 as google;
/// The Protobuf types in which the cluster's metadata stores Pub/Sub's resources and settings: package
/// `quorate.catalog.v1`.
pub use quorate_proto::catalog as stored;

/// The descriptors of the services and their messages, encoded as a `FileDescriptorSet`.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
