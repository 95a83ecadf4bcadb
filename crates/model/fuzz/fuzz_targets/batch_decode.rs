//! The batch decoder on arbitrary bytes: it never panics, never decompresses more than it announced, and what
//! it can read has no other encoding. Every reader can read a Kafka batch that is accepted.
//!
//! `cargo +nightly fuzz run batch_decode` in `crates/model`.
#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use quorate_model::batch::kafka::{self, KafkaBatch, ProduceRules};
use quorate_model::limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX};
use quorate_model::{Codec, Offset, PartitionId, RecordBatch, RecordBatchBuilder, TopicId};

const HERE: PartitionId = PartitionId::new(TopicId::new(1), 0);

/// Offers the input as a Kafka batch, with a correct length and CRC.
fn produce(input: &[u8]) {
    let _ = kafka::accept(input, HERE, &ProduceRules::default());
    let Some(checked) = input.get(21..) else { return };
    let length = input.len() as u32 - 12;
    let crc = crc_fast::crc32_iscsi(checked);
    let sealed = [&[0; 8][..], &length.to_be_bytes(), &[0, 0, 0, 0, 2], &crc.to_be_bytes(), checked].concat();
    let Ok(kafka::Accepted { batch, .. }) = kafka::accept(&sealed, HERE, &ProduceRules::default()) else { return };
    batch.check_records(u64::MAX).expect("an import takes what was accepted");
    let native = batch.to_native(HERE).expect("the view is a valid record");
    let mut fetched = Vec::new();
    for batch in native.iter().chain([&batch]) {
        kafka::put_fetched(&mut fetched, batch, Offset::ZERO).expect("Fetch reads both versions");
    }
    let fetched = KafkaBatch::decode_all(&fetched.concat()).expect("a consumer reads what Fetch returns");
    assert_eq!(fetched.iter().map(|it| it.records.len()).sum::<usize>(), 2 * batch.header().count as usize);
}

fuzz_target!(|input: &[u8]| {
    produce(input);
    let bytes = Bytes::copy_from_slice(input);
    let _ = RecordBatch::decode(bytes.clone(), HERE);

    // A fuzzer rarely guesses a checksum, so the records are read without it.
    let Ok(batch) = RecordBatch::trusted(bytes) else {
        return;
    };
    let records = batch.records();
    if batch.header().is_kafka {
        // Readers rely on the checks of an import, and don't repeat all of them.
        assert!(records.is_ok() || batch.check_records(u64::MAX).is_err());
        return;
    }
    assert_eq!(records.is_ok(), batch.check_records(u64::MAX).is_ok());
    let Ok(records) = records else {
        return;
    };
    assert!(records.len() <= BATCH_RECORDS_MAX);
    let data: usize = records.iter().map(|record| record.data.len()).sum();
    assert!(data <= BATCH_BYTES_MAX);

    if batch.header().codec == Codec::None {
        let mut again = RecordBatchBuilder::new(HERE, Codec::None, batch.header().producer);
        for record in records {
            // The builder leaves room for the longest deltas, so a batch at the very limit may not fit.
            if again.push(record).is_err() {
                return;
            }
        }
        let again = again.build().expect("records that were read can be written");
        assert_eq!(again.bytes()[..8], batch.bytes()[..8]);
        assert_eq!(again.bytes()[12..], batch.bytes()[12..]);
    }
});
