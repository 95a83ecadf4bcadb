//! Kafka's batches: what is accepted, how it is stored, and what Fetch returns.

mod compression;
mod producers;
mod view;

use bytes::Bytes;
use quorate_model::batch::HEADER_BYTES;
use quorate_model::batch::kafka::{
    self, Compression, KafkaBatch, KafkaProducer, KafkaRecord, ProduceRules, Refused, accept,
};
use quorate_model::limits::{BATCH_RECORDS_MAX, KAFKA_BATCH_HEADERS_MAX, KAFKA_BATCH_RECORDS_MAX};
use quorate_model::{BatchError, Offset, PartitionId, Reason, RecordBatch, TopicId};

use crate::mutations::{Numbers, mutate};

const HERE: PartitionId = PartitionId::new(TopicId::new(1), 0);

/// [`sample`] as kafka-python encodes it: its header, and its records.
const GOLDEN: [&str; 2] = [
    "0000000000000000000000a30000000002a1b87a060000000000010000018bcfe568000000018bcfe568000000000000000007000300\
     00002800000002",
    "2600000004ff0001060268023102680102620280b80100f59fabfef9620201a001",
];

/// [`sample`] as kafka-python encodes it with gzip.
const GOLDEN_GZIP: &str = "00000000000000000000006b0000000002d46f5ad30001000000010000018bcfe568000000018bcfe56800000000\
    000000000700030000002800000002\
    1f8b0800a37c336b02ff5363606060f9cfc0c8c694c164c894c1c894c4d4b0\
    8391e1ebfcd5ff7e2631312e604ca4326000003427824c72000000";

fn unhex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

/// A batch with unusual fields: a binary key, a null value, repeated, null and binary headers, and a negative time
/// delta of more than 32 bits.
fn sample() -> KafkaBatch {
    let headers = [("h", Some(&b"1"[..])), ("h", None), ("b", Some(&b"\x80"[..]))];
    let first = KafkaRecord {
        timestamp_ms: 1_700_000_000_000,
        key: Some(Bytes::from_static(b"\xff\0")),
        value: None,
        headers: headers.map(|(name, value)| (name.into(), value.map(Bytes::from_static))).into(),
    };
    let producer = Some(KafkaProducer { id: 7, epoch: 3, sequence: 40 });
    KafkaBatch { producer, ..KafkaBatch::of([first, KafkaRecord::of("a".repeat(80)).at(5)]) }
}

fn stored(batch: &KafkaBatch) -> RecordBatch {
    accept(&batch.encode(), HERE, &ProduceRules::default()).unwrap().batch
}

fn fetched(batch: &RecordBatch, base_offset: u64) -> KafkaBatch {
    let mut pieces = Vec::new();
    let bytes = kafka::put_fetched(&mut pieces, batch, Offset::new(base_offset)).unwrap();
    assert_eq!(bytes, pieces.concat().len());
    let [batch] = KafkaBatch::decode_all(&pieces.concat()).unwrap().try_into().unwrap();
    batch
}

/// Changes an encoded batch, and corrects its length and CRC.
fn forged(batch: &[u8], change: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut bytes = batch.to_vec();
    change(&mut bytes);
    let length = bytes.len() as u32 - 12;
    let crc = crc_fast::crc32_iscsi(&bytes[21..]);
    bytes[8..12].copy_from_slice(&length.to_be_bytes());
    bytes[17..21].copy_from_slice(&crc.to_be_bytes());
    bytes
}

fn refusal(bytes: &[u8]) -> Refused {
    accept(bytes, HERE, &ProduceRules::default()).unwrap_err()
}

#[test]
fn the_encoding_is_that_of_another_client_and_the_stored_bytes_are_stable() {
    let golden = [unhex(GOLDEN[0]), unhex(GOLDEN[1]), vec![b'a'; 80], vec![0]].concat();
    assert_eq!(sample().encode()[16..], golden[16..]);
    assert_eq!(KafkaBatch::decode_all(&golden), Ok(vec![sample()]));
    let gzip = KafkaBatch { compression: Compression::Gzip, ..sample() };
    assert_eq!(KafkaBatch::decode_all(&unhex(GOLDEN_GZIP)), Ok(vec![gzip]));

    let batch = accept(&golden, HERE, &ProduceRules::default()).unwrap().batch;
    let (header, payload) = batch.bytes().split_at(HEADER_BYTES);
    assert_eq!(payload, golden);
    assert_eq!(header[..8], unhex("e700000002000000"));
    let fields = ["02000000", "0500000000000000", "0068e5cf8b010000", &"00".repeat(20), "72000000"];
    assert_eq!(header[12..], unhex(&fields.concat()));
    assert_eq!(RecordBatch::decode(batch.bytes().clone(), HERE).as_ref(), Ok(&batch));
    let from_native_client = RecordBatch::decode_from_client(batch.bytes().clone(), HERE);
    assert_eq!(from_native_client, Err(BatchError::Version { actual: 2 }));
}

#[test]
fn fetch_returns_a_batch_unchanged_at_its_offset_in_every_codec() {
    for compression in Compression::ALL {
        let sent = KafkaBatch { compression, ..sample() };
        let rules = ProduceRules { publisher: Some("key:a"), ..ProduceRules::default() };
        let batch = accept(&sent.encode(), HERE, &rules).unwrap().batch;
        assert_eq!(fetched(&batch, 90), KafkaBatch { base_offset: 90, ..sent.clone() });
        let elsewhere = PartitionId::new(TopicId::new(2), 1);
        let moved = RecordBatch::decode(batch.moved_to(elsewhere).unwrap().bytes().clone(), elsewhere).unwrap();
        assert_eq!((moved.check_records(80), fetched(&moved, 0)), (Ok(()), sent));
        assert!(moved.records().unwrap().iter().all(|record| record.publisher.as_deref() == Some("key:a")));
        assert_eq!(batch.first_at_or_after(5, 1), Ok(Some((1, 5))));
        assert_eq!(batch.first_at_or_after(6, 1), Ok(None));
    }
}

#[test]
fn the_broker_sets_the_greatest_timestamp_and_the_append_time() {
    let unset = forged(&sample().encode(), |bytes| bytes[35..43].fill(0xff));
    let batch = accept(&unset, HERE, &ProduceRules::default()).unwrap().batch;
    assert_eq!(batch.kafka_header().unwrap().max_timestamp_ms, 1_700_000_000_000);
    assert_eq!(fetched(&batch, 0), sample());

    let rules = ProduceRules { append_time_ms: Some(99), ..ProduceRules::default() };
    let batch = accept(&sample().encode(), HERE, &rules).unwrap().batch;
    assert_eq!((batch.timestamps(), batch.check_records(80)), (Ok(vec![99, 99]), Ok(())));
    let part = fetched(&batch.slices(HERE, std::slice::from_ref(&(1..2))).unwrap()[0], 0);
    assert_eq!((part.has_append_time, part.records[0].timestamp_ms), (true, 99));
}

#[test]
fn the_error_for_an_invalid_kafka_batch_names_its_cause() {
    let whole = sample().encode();
    let set =
        |at: usize, with: &[u8]| refusal(&forged(&whole, |bytes| bytes[at..][..with.len()].copy_from_slice(with)));
    let under = |rules| accept(&whole, HERE, &rules).unwrap_err();

    let refusals = [
        refusal(&[]),
        refusal(&whole[..100]),
        refusal(&[&whole[..100], b"x", &whole[101..]].concat()),
        refusal(&[&whole[..], &whole].concat()),
        set(16, &[1]),
        set(22, &[5]),
        set(22, &[0x08]),
        set(22, &[0x20]),
        set(26, &[2]),
        set(51, &[0xff, 0xff]),
        set(53, &[0xff; 4]),
        set(60, &[0]),
        set(64, &[2]),
        set(61, &[0x28]),
        refusal(&forged(&whole, |bytes| bytes.push(0))),
        refusal(&KafkaBatch { producer: None, is_transactional: true, ..sample() }.encode()),
        under(ProduceRules { message_bytes_max: 79, ..ProduceRules::default() }),
        under(ProduceRules { requires_keys: true, ..ProduceRules::default() }),
    ];

    let line = |refused: &Refused| match refused {
        Refused::Crc { .. } => format!("{:?}: CRC", refused.reason()),
        _ => format!("{:?}: {refused}", refused.reason()),
    };
    insta::assert_snapshot!(refusals.iter().map(line).collect::<Vec<_>>().join("\n"), @r"
    CorruptBatch: the batch needs 61 bytes by its header, and has 0
    CorruptBatch: the batch needs 175 bytes by its header, and has 100
    CorruptBatch: CRC
    InvalidArgument: 175 bytes follow the batch; a request must have exactly one batch for a partition
    InvalidArgument: the batch has message format 1; only format 2 (Kafka 0.11 and later) is supported
    InvalidArgument: the batch has codec 5; expected 0 (none), 1 (gzip), 2 (snappy), 3 (lz4) or 4 (zstd)
    InvalidArgument: the batch has timestamp type 1; expected 0 (CreateTime)
    InvalidArgument: the batch has control flag 1; expected 0
    InvalidArgument: the batch has last offset delta 2; expected one less than the number of records
    InvalidArgument: the batch has producer epoch -1; expected at least 0
    InvalidArgument: the batch has base sequence -1; expected at least 0
    InvalidArgument: the batch has record count 0; expected at least 1
    InvalidArgument: record 0 of the batch has offset delta 1
    InvalidArgument: record 0 of the batch is malformed or cut short
    InvalidArgument: the batch has 1 bytes after its last record
    InvalidArgument: the batch has producer id -1; expected at least 0 in a transaction
    MessageTooLarge: record 1 of the batch has 80 bytes of key, value and headers, the topic's limit is 79
    InvalidArgument: record 1 of the batch has no key, which a topic with cleanup.policy=compact requires
    ");
}

#[test]
fn the_numbers_of_records_and_headers_are_limited() {
    let of = |count: usize| KafkaBatch::of((0..count).map(|number| KafkaRecord::of(number.to_string())));
    assert_eq!(refusal(&of(KAFKA_BATCH_RECORDS_MAX + 1).encode()).reason(), Reason::TooManyMessages);
    let largest = stored(&of(KAFKA_BATCH_RECORDS_MAX));
    let native = largest.to_native(HERE).unwrap();
    assert!(native.iter().all(|it| !it.header().is_kafka && it.header().count as usize <= BATCH_RECORDS_MAX));
    let records: Vec<_> = native.iter().flat_map(|it| it.records().unwrap()).collect();
    assert!(records == largest.records().unwrap());

    let headers = vec![(Bytes::new(), None); KAFKA_BATCH_HEADERS_MAX + 1];
    let batch = KafkaBatch::of([KafkaRecord { headers, ..KafkaRecord::default() }]);
    assert_eq!(refusal(&batch.encode()), Refused::TooManyHeaders);
}

#[test]
fn parts_of_a_batch_keep_their_records_and_offsets() {
    let record = |number: i64| KafkaRecord::of("value ".repeat(50)).keyed(vec![0xff, number as u8]).at(500 - number);
    let kept = [(1_000, 1_001), (1_070, 1_199)].map(|(start, end)| Offset::new(start)..Offset::new(end));
    for compression in Compression::ALL {
        let sent = KafkaBatch { compression, ..KafkaBatch::of((0..200).map(record)) };
        let expected: Vec<_> = [0].into_iter().chain(70..199).map(|at| (1_000 + at, record(at))).collect();
        let batch = stored(&sent).published_by("key:a").unwrap();
        for batch in [batch.clone(), batch.to_native(HERE).unwrap().remove(0)] {
            let mut pieces = Vec::new();
            kafka::put_fetched_parts(&mut pieces, &batch, Offset::new(1_000), &kept).unwrap();
            let parts = KafkaBatch::decode_all(&pieces.concat()).unwrap();
            let records = parts.iter().flat_map(KafkaBatch::numbered).map(|(offset, it)| (offset, it.clone()));
            assert_eq!(records.collect::<Vec<_>>(), expected);

            let slices = batch.slices(HERE, &batch.positions(Offset::new(1_000), &kept)).unwrap();
            assert_eq!(slices[1].check_records(1_000), Ok(()));
            assert_eq!(slices[1].records().unwrap(), batch.records().unwrap()[70..199]);
            assert_eq!(fetched(&slices[1], 0).records, sent.records[70..199]);
        }
    }
}

#[test]
fn a_commit_marker_is_a_control_batch_at_its_offset() {
    let [marker] = KafkaBatch::decode_all(&kafka::commit_marker(Offset::new(41), 7)).unwrap().try_into().unwrap();
    assert_eq!((marker.base_offset, marker.is_control, marker.is_transactional), (41, true, true));
    assert_eq!(marker.records, [KafkaRecord::of(vec![0; 6]).keyed(vec![0, 0, 0, 1]).at(7)]);
}

#[test]
fn every_reader_can_read_a_damaged_batch_that_is_accepted() {
    let mut numbers = Numbers(1);
    let mut accepted = 0;
    for compression in Compression::ALL {
        let whole = KafkaBatch { compression, ..sample() }.encode();
        for _ in 0..2_000 {
            let damaged = mutate(&whole, &mut numbers);
            if damaged.len() < 61 {
                assert!(accept(&damaged, HERE, &ProduceRules::default()).is_err());
                continue;
            }
            let Ok(it) = accept(&forged(&damaged, |_| ()), HERE, &ProduceRules::default()) else { continue };
            accepted += 1;
            assert_eq!(it.batch.check_records(u64::MAX), Ok(()));
            assert_eq!(it.batch.to_native(HERE).unwrap()[0].records(), it.batch.records());
            assert_eq!(fetched(&it.batch, 0).records.len(), it.batch.header().count as usize);
        }
    }
    assert!(accepted > 500, "{accepted}");
}
