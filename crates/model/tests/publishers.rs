//! The list of publishers that follows a stored batch.

use bytes::Bytes;
use quorate_model::level::command_level;
use quorate_model::partition::Payload;
use quorate_model::partition::commit::GroupCommit;
use quorate_model::{
    BatchError, Codec, PartitionCommand, PartitionId, Record, RecordBatch, RecordBatchBuilder, TopicId,
};

const PARTITION: PartitionId = PartitionId::new(TopicId::new(1), 0);

fn records(publishers: &[&str]) -> Vec<Record> {
    let record = |(number, name): (usize, &&str)| Record {
        publisher: (!name.is_empty()).then(|| (*name).into()),
        ..Record::new(1, format!("key-{}", number % 2), [], vec![b'x'; 400])
    };
    publishers.iter().enumerate().map(record).collect()
}

fn batch(publishers: &[&str]) -> RecordBatch {
    RecordBatchBuilder::new(PARTITION, Codec::Lz4, None).build_with(&records(publishers)).unwrap()
}

#[test]
fn the_list_of_publishers_has_stable_bytes_and_leaves_the_batch_unchanged() {
    let (plain, list) = batch(&["key:a", "key:a", "", "jwt:b"]).split();
    assert_eq!(list, &b"\x01\x02\x05key:a\x01\x00\x01\x05jwt:b"[..]);
    assert_eq!((plain, Bytes::new()), batch(&[""; 4]).split());
}

#[test]
fn publishers_survive_decoding_moving_and_lookups_by_key() {
    let names = ["key:a", "key:a", "", "jwt:b"];
    let other = PartitionId::new(TopicId::new(2), 3);
    let moved = RecordBatch::decode(batch(&names).moved_to(other).unwrap().bytes().clone(), other).unwrap();
    let expected = records(&names);
    assert_eq!(moved.records().unwrap(), expected);
    assert_eq!(moved.records_with_key(b"key-1").unwrap(), [(1, expected[1].clone()), (3, expected[3].clone())]);
    assert_eq!(moved.published_by("cert:c").unwrap().records().unwrap(), records(&["cert:c"; 4]));
}

#[test]
fn a_client_cannot_name_publishers_and_a_list_must_cover_its_batch() {
    let claimed = RecordBatch::decode_from_client(batch(&["key:admin"]).bytes().clone(), PARTITION);
    assert!(matches!(claimed, Err(BatchError::Trailing { extra: 12, .. })), "{claimed:?}");
    let lists: [&[u8]; 6] = [
        b"\x01\x01\x01a",
        b"\x01\x03\x01a",
        b"\x02\x02\x01a",
        b"\x01\x02\x02a",
        b"\x01\x02\x01\xff",
        b"\x01\x02\x01ab",
    ];
    for list in lists {
        assert!(batch(&["", ""]).with_publishers(list).is_err(), "{list:?}");
    }
}

#[test]
fn commands_with_publishers_need_level_3_and_others_keep_their_tags() {
    for (name, tags, level) in [("key:a", [35, 35], 3), ("", [1, 15], 2)] {
        let batch = batch(&[name]).bytes().clone();
        let commit = GroupCommit { elsewhere: vec![(PARTITION, Payload(batch.clone()))], ..GroupCommit::default() };
        let commands = [PartitionCommand::Append { time_ms: 7, batch }, PartitionCommand::GroupCommit(commit)];
        let encoded = commands.each_ref().map(PartitionCommand::encode);
        assert_eq!((encoded.each_ref().map(|it| it[0]), command_level(&encoded[1])), (tags, level));
        assert!(encoded.iter().all(|it| PartitionCommand::is_append(it)));
        assert_eq!(encoded.map(|it| PartitionCommand::decode(&it).unwrap()), commands);
    }
}
