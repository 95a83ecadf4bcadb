//! All integration tests of the model crate. One program links faster than many.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

mod access;
mod adaptive_delivery;
mod arbitrary_commands;
mod batch;
mod breaker;
mod checkpoint_formats;
mod controls;
mod coordinator;
mod deduplication_windows;
mod delivery_reference;
mod encodings;
mod exclusions;
mod first_offset;
mod gaps;
mod hints;
mod kafka_addresses;
mod kafka_batches;
mod kafka_transactions;
mod levels;
mod merged_appends;
mod meta_reference;
mod mutations;
mod partition_reference;
mod placement;
mod producer_expiry;
mod producer_scopes;
mod publishers;
mod rewrites;
mod routes;
mod scenarios;
mod subscription_size;
mod topic_options;
mod transactions;
mod transcript;
