//! Kafka's record batches. A record batch of version 2 stores one as its payload, as the producer sent it
//! (docs/design/kafka-logs.md).
//!
//! | from | to | by |
//! |---|---|---|
//! | a Produce request | a batch of version 2 | [`accept`] |
//! | a batch of either version | a Fetch response | [`put_fetched`] |
//! | a batch of version 2 | native records | [`RecordBatch::records`] |

mod accept;
mod compression;
mod decoded;
mod fetched;
mod header;
mod records;
mod refused;
mod stored;
mod view;

pub use accept::{Accepted, ProduceRules, accept};
pub use compression::Compression;
pub use decoded::{KafkaBatch, KafkaRecord};
pub use fetched::{commit_marker, put_fetched, put_fetched_parts};
pub use header::{KafkaHeader, KafkaProducer};
pub use refused::Refused;
pub(super) use stored::{Unpacked, check_header};
pub use view::{drop_outdated_forms, omit_headers, partition_for_record};

pub(super) use self::view::compaction_key;
pub use self::view::{TOMBSTONE_ATTRIBUTE, is_tombstone};
use super::{HEADER_BYTES, RecordBatch};

impl RecordBatch {
    /// The header of the Kafka batch that this batch holds; `None` for a batch of version 1.
    pub fn kafka_header(&self) -> Option<KafkaHeader> {
        self.header.is_kafka.then(|| KafkaHeader::peek(&self.bytes[HEADER_BYTES..])).flatten()
    }
}
