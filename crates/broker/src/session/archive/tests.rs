//! Imports into a cluster in which a node has an older version.

use quorate_model::level::command_level;
use quorate_model::meta::MetaMachine;
use quorate_model::partition::{OutboxEntry, Payload};
use quorate_model::{Record, RecordBatch};

use super::*;

#[test]
fn an_older_replica_gets_no_batch_with_publishers() {
    let (machine, to) = (MetaMachine::new(), PartitionId::new(TopicId::new(1), 0));
    let import = |request| commands(request, to, 1, &machine.cluster_map());
    let record = Record { publisher: Some("key:a".into()), ..Record::new(1, "", [], "data") };
    let stored = Payload::of(to, [record]).expect("a valid record");

    let (batch, publishers) = RecordBatch::split_stored(stored.0.clone());
    let batches = vec![v1::ExportedBatch { batch, publishers, ..Default::default() }];
    let imported = import(v1::ImportPartitionRequest { batches, ..Default::default() }).expect("a valid batch");
    assert_eq!(command_level(&imported[0].encode()), IMPORT_LEVEL);

    let entry = OutboxEntry { transaction: 1, nth: 0, time_ms: 1, to, batch: stored };
    let positions = Positions { staged: [(1, entry)].into(), ..Positions::default() }.encode();
    let refused = import(v1::ImportPartitionRequest { positions, ..Default::default() }).expect_err("publishers");
    assert!(refused.message().contains("older version"), "{refused:?}");
}
