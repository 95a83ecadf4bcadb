//! Which partition a message with an ordering key goes to.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// The hash function by which a topic assigns ordering keys to partitions. It is chosen when the topic is created. A
/// new variant needs a new command tag.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Partitioner {
    /// The default hash; see [`partition_for_key`].
    #[default]
    Xxh3,
    /// The hash of Kafka's Java producer.
    Murmur2,
}

impl Partitioner {
    /// The name in the API and on the command line.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Xxh3 => "xxh3",
            Self::Murmur2 => "murmur2",
        }
    }

    /// The partition of an ordering key.
    ///
    /// # Panics
    /// When there are no partitions. A topic always has one.
    pub fn partition(self, key: &[u8], partitions: u32) -> u32 {
        match self {
            Self::Xxh3 => partition_for_key(key, partitions),
            Self::Murmur2 => (murmur2(key) & 0x7fff_ffff) % partitions,
        }
    }
}

impl fmt::Display for Partitioner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Partitioner {
    type Err = &'static str;

    /// Parses a partitioner's name. The error is a text that lists the valid names.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        [Self::Xxh3, Self::Murmur2].into_iter().find(|it| it.as_str() == text).ok_or("xxh3 or murmur2")
    }
}

/// The 32-bit `MurmurHash2`, with Kafka's seed.
fn murmur2(key: &[u8]) -> u32 {
    const SEED: u32 = 0x9747_b28c;
    const FACTOR: u32 = 0x5bd1_e995;
    let (words, rest) = key.as_chunks::<4>();
    let mut hash = SEED ^ u32::try_from(key.len()).unwrap_or(u32::MAX);
    for word in words {
        let word = u32::from_le_bytes(*word).wrapping_mul(FACTOR);
        hash = hash.wrapping_mul(FACTOR) ^ (word ^ (word >> 24)).wrapping_mul(FACTOR);
    }
    if !rest.is_empty() {
        hash = (hash ^ rest.iter().rev().fold(0, |word, byte| (word << 8) | u32::from(*byte))).wrapping_mul(FACTOR);
    }
    hash = (hash ^ (hash >> 13)).wrapping_mul(FACTOR);
    hash ^ (hash >> 15)
}

/// The partition of an ordering key in a topic with the default [`Partitioner`]: `XXH3-64(key, seed 0) mod partitions`.
///
/// Every SDK in every language must compute the same number, or one key's messages would spread over
/// partitions and lose their order; so this function never changes.
///
/// # Panics
/// When there are no partitions. A topic always has one.
pub fn partition_for_key(key: &[u8], partitions: u32) -> u32 {
    assert!(partitions > 0, "a topic has at least one partition");
    let index = xxh3_64(key) % u64::from(partitions);
    u32::try_from(index).expect("a remainder is less than its divisor")
}

#[cfg(test)]
mod tests {
    use super::{Partitioner, murmur2, partition_for_key};

    #[test]
    fn murmur2_equals_that_of_kafka() {
        let hashes =
            ["21", "foobar", "a-little-bit-long-string", "abc"].map(|key| murmur2(key.as_bytes()).cast_signed());
        assert_eq!(hashes, [-973_932_308, -790_332_482, -985_981_536, 479_470_107]);
        let placed = ["21", "foobar", "abc"].map(|key| Partitioner::Murmur2.partition(key.as_bytes(), 1_000));
        assert_eq!(placed, [340, 166, 107]);
    }

    #[test]
    fn the_key_to_partition_mapping_is_stable() {
        // These numbers are a contract with SDKs in other languages.
        let placed = ["", "a", "customer-42", "größe"].map(|k| partition_for_key(k.as_bytes(), 1_000));
        assert_eq!(placed, [138, 719, 433, 244]);
    }

    #[test]
    fn keys_spread_over_all_partitions() {
        let mut counts = [0u32; 6];
        for key in 0..6_000u32 {
            counts[partition_for_key(&key.to_le_bytes(), 6) as usize] += 1;
        }
        assert!(counts.iter().all(|&c| (850..1_150).contains(&c)), "{counts:?}");
    }
}
