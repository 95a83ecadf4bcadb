//! A restore or a promotion skips offsets, so that no new message gets the id of a lost one. Neither native nor Kafka
//! readers see that gap as messages, and further copies keep it.

use quorate_kafka_wire::ErrorCode;
use quorate_model::{ClusterMap, Codec, PartitionId, Record, RecordBatchBuilder};
use quorate_proto::v1::{ExportMetadataRequest, ExportedBatch, ImportPartitionRequest};

use super::exact::{mirror, offsets};
use crate::disasters::{consume, wait_for_sync};
use crate::http::curl;
use crate::support::{Cluster, Kafka, finish, shell, typed};

fn end_offset(cluster: &Cluster, topic: &str) -> u64 {
    let topic = cluster.line(&format!("topic get {topic} -o json")).ok().object();
    topic["partition_status"][0]["end_offset"].as_u64().unwrap()
}

#[test]
fn a_restored_log_ends_at_its_last_record_and_running_clients_continue() {
    let cluster = Cluster::start(1);
    let run = |commands: &str| shell(&cluster, cluster.user().home(), commands);
    let kafka = Kafka::new(&cluster, None);
    // The restarts raise the leader epoch.
    run("quorate topic create orders --partitions 1; quorate subscription create billing --topic orders
quorate pub orders a b c; quorate dev kill all; quorate dev restart all; quorate cluster health --wait");
    kafka.commit("reports", "orders", 3).unwrap();
    let epoch = kafka.leader_epoch("orders").unwrap();
    run("quorate backup create b; quorate pub orders lost lost; quorate topic delete orders
quorate restore b --skip-offsets 1000; quorate dev kill all; quorate dev restart all; quorate cluster health --wait");

    assert!(kafka.leader_epoch("orders").unwrap() > epoch);
    assert_eq!((end_offset(&cluster, "orders"), kafka.fetch("orders", 0).unwrap().end), (3, 3));
    assert_eq!(cluster.line("group get reports -o json").ok().object()["partitions"][0]["lag"], 0);
    // Consumers that had read the lost messages resume at offset 5, which lies inside the gap.
    assert!(kafka.read("orders", 5).is_empty());
    assert_eq!(kafka.fetch("orders", 1_004).unwrap().error, ErrorCode::OFFSET_OUT_OF_RANGE);
    let waiting = ["read", "orders", "--from", "5", "--count", "1", "-o", "raw"];
    let reader = cluster.user().command(&waiting).spawn().unwrap();

    assert_eq!(kafka.produce("orders", "new", None), Some(1_003));
    assert_eq!(finish(reader, &waiting).ok().text(), "new\n");
    assert_eq!(kafka.read("orders", 5), [(1_003, "new".to_owned())]);
    assert!(kafka.read("orders", 0).into_iter().map(|(offset, _)| offset).eq([0, 1, 2, 1_003]));
    assert!(consume(&cluster, "billing", 4).iter().eq(["a", "b", "c", "new"]));
}

#[test]
fn a_reader_of_a_mirror_receives_no_placeholder_when_the_mirror_is_promoted() {
    let source = Cluster::start(1);
    let copy = Cluster::start(1);
    shell(&source, source.user().home(), "quorate topic create orders --partitions 1; quorate pub orders a");
    let _running = copy.background(&mirror(&source), "log");
    wait_for_sync(&copy, "orders");
    assert!(Kafka::new(&copy, None).read("orders", 7).is_empty(), "a consumer may be ahead of a mirror");
    let arguments = ["read", "orders", "--from", "earliest", "--count", "2", "-o", "raw"];
    let reader = copy.user().command(&arguments).spawn().unwrap();
    shell(&copy, copy.user().home(), "quorate mirror promote orders; quorate pub orders b");
    assert_eq!(finish(reader, &arguments).ok().text(), "a\nb\n");
}

#[test]
fn backups_mirrors_and_salvage_keep_offset_gaps_including_one_at_the_end_of_the_log() {
    let [source, mirrored, other] = [(); 3].map(|()| Cluster::start(1));
    let home = source.user().home();
    shell(
        &source,
        home,
        "quorate topic create orders --partitions 1; quorate pub orders a; quorate backup create 1
quorate topic delete orders; quorate restore 1 --skip-offsets 99999999; quorate pub orders b; quorate backup create 2
quorate topic delete orders; quorate restore 2 --skip-offsets 9; quorate backup create 3",
    );
    let size = source.line(&format!("backup ls {}/3 -o json", home.display())).ok().object();
    assert!(size["messages"] == 2 && size["bytes"].as_u64().unwrap() < 1_000, "{size}");
    let running = mirrored.background(&mirror(&source), "log");
    wait_for_sync(&mirrored, "orders");
    drop(running);
    let data = source.data_dir(1);
    shell(&source, home, &format!("quorate dev kill all; quorate backup salvage 4 --from {}", data.display()));

    for (copy, command) in [(&mirrored, "mirror promote orders"), (&other, "restore 3"), (&other, "restore 4")] {
        shell(copy, home, &format!("quorate {command} --skip-offsets 0"));
        assert_eq!(end_offset(copy, "orders"), 100_000_001, "{command}");
        copy.line("pub orders c").ok();
        assert_eq!(offsets(copy, "orders"), [0, 100_000_000, 100_000_010], "{command}");
        copy.line("topic delete orders").ok();
    }
}

#[test]
fn an_export_has_gaps_without_being_asked_and_refuses_positions_to_a_command_from_before_0_5_0() {
    let cluster = Cluster::start(1);
    shell(
        &cluster,
        cluster.user().home(),
        "quorate topic create orders --partitions 1; quorate pub orders a; quorate backup create b
quorate topic delete orders; quorate restore b --skip-offsets 25000; quorate pub orders b",
    );
    // Raft group 0 has the metadata, the deleted topic had group 1, and the restored topic has group 2.
    let export = |query: &str| curl(&cluster.node(1).client, &format!("groups/2:export?{query}"), &[]);

    let page = export("from_offset=0");
    let gaps = page["batches"].as_array().unwrap().iter().map(|batch| batch["gap_offsets"].to_string());
    assert!(gaps.map(|count| count.trim_matches('"').to_owned()).eq(["0", "25000", "0"]), "{page}");

    let refused = export("positions=true&reads_blocks=true&reads_jobs=true");
    assert!(refused["error"].to_string().contains("command of 0.5.0 or later"), "{refused}");
}

/// A promotion by 0.2.0 first appended a batch of placeholders, and marked them as deleted in a second step.
#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_deletes_the_placeholders_of_an_interrupted_one_and_counts_them_as_skipped() {
    let source = Cluster::start(1);
    let copy = Cluster::start(1);
    shell(&source, source.user().home(), "quorate topic create orders --partitions 1; quorate pub orders a");
    let running = copy.background(&mirror(&source), "log");
    wait_for_sync(&copy, "orders");
    drop(running);

    let archive = copy.client().archive();
    let exported = archive.export_metadata(ExportMetadataRequest::default()).await.unwrap();
    let map = ClusterMap::decode(&exported.cluster_map).unwrap();
    let topic = map.topic("orders").unwrap();
    let group = topic.partitions[0].group;
    let attributes = vec![("quorate.placeholder".to_owned(), format!("{}/{group}/1", map.id.unwrap()))];
    let mut builder = RecordBatchBuilder::new(PartitionId::new(topic.id, 0), Codec::Zstd, None);
    builder.push(Record { attributes, ..Record::default() }).unwrap();
    builder.push(Record::default()).unwrap();
    let batch = builder.build().unwrap().bytes().clone();
    let batches = vec![ExportedBatch { base_offset: 1, batch, ..Default::default() }];
    let request = ImportPartitionRequest { group_id: group.get(), batches, ..Default::default() };
    archive.import_partition(request).await.unwrap();

    shell(&copy, copy.user().home(), "quorate mirror promote orders --skip-offsets 10; quorate pub orders b");
    assert_eq!(offsets(&copy, "orders"), [0, 11]);
}

#[test]
fn a_kafka_group_is_told_to_retry_until_a_restore_has_imported_its_offsets() {
    let source = Cluster::start(1);
    let target = Cluster::start(1);
    let home = source.user().home();
    let kafka = Kafka::new(&target, None);
    shell(&source, home, "quorate topic create orders --partitions 1; quorate pub orders a b c");
    Kafka::new(&source, None).commit("reports", "orders", 2).unwrap();
    // The missing file stops the first restore before it imports the group's offsets.
    shell(&source, home, "quorate backup create b; cp -r b damaged; rm damaged/data/*/positions.*");
    typed(&target, home, "quorate restore damaged").fails(1, &["orders stays closed"]);
    assert_eq!(kafka.committed("reports", "orders"), Some((ErrorCode::UNSTABLE_OFFSET_COMMIT, -1)));
    shell(&target, home, "quorate restore b");
    assert_eq!(kafka.committed("reports", "orders"), Some((ErrorCode::NONE, 2)));
}
