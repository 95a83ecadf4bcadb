//! The constants and hashes of transactions and stream appends on which clients and nodes must agree.

use xxhash_rust::xxh3::xxh3_128;

use crate::partitioner::Partitioner;

/// The attribute of a check-back message that holds the half message's handle.
pub const HANDLE_ATTRIBUTE: &str = "quorate.transaction";

/// The version of an empty stream, as clients write it.
pub const NO_VERSION: &str = "none";
/// The expected version of an append without a condition, as clients write it.
pub const ANY_VERSION: &str = "any";

/// The hash under which the id of a transaction is remembered. The hash is stored, so this function must never change.
pub fn transaction_key(id: &str) -> u128 {
    xxh3_128(id.as_bytes())
}

/// Picks the partition for a message of transaction `id`. A retry picks the same one, and messages without a key stay
/// together.
pub fn partition_in_transaction(id: u128, ordering_key: &[u8], partitioner: Partitioner, partitions: u32) -> u32 {
    let partitions = partitions.max(1);
    if ordering_key.is_empty() {
        return u32::try_from(id % u128::from(partitions)).expect("a remainder is less than its divisor");
    }
    partitioner.partition(ordering_key, partitions)
}
