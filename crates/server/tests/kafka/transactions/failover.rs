//! Transactions end although their coordinator or a partition's leader fails.

use quorate_model::PartitionCommand;
use quorate_model::batch::kafka::{KafkaBatch, KafkaProducer, KafkaRecord, ProduceRules, accept};
use quorate_model::partition::KafkaAppend;
use quorate_model::partition::kafka_transactions::InTransaction;
use quorate_proto::v1;

use super::{Writer, await_read, coordinator, one_node, shown};
use crate::kafka::{connect, connect_to_leader, leader};
use crate::nodes::{self, Cluster, create, eventually, publish};

#[tokio::test(flavor = "multi_thread")]
async fn a_new_coordinator_finishes_a_decided_transaction_and_followers_hide_aborted_records() {
    let mut cluster = Cluster::start(3).await;
    let first = cluster.place(1).client;
    create(&first, "orders", 1).await;
    let topic =
        v1::Topic { name: "single".to_owned(), replication_factor: Some(1), partitions: Some(1), ..Default::default() };
    let request = v1::CreateTopicRequest { topic: Some(topic), request_id: String::new() };
    nodes::topics(&first).await.create_topic(request).await.unwrap();
    let holder = leader(&cluster, "single", 0).await;
    let mut client = connect(&first).await;
    let mut names = (0..).map(|number| format!("app-{number}"));
    let (name, node) = loop {
        let name = names.next().unwrap();
        match coordinator(&mut client, &name, 1).await {
            node if node == holder => {}
            node => break (name, node),
        }
    };
    let mut client = connect(&cluster.place(node).client).await;
    let mut writer = Writer::start(&mut client, &name, 60_000, true).await;
    let mut orders = connect_to_leader(&cluster, "orders", 0).await;
    writer.write(&mut orders, "orders", "aborted").await.unwrap();
    writer.end(&mut client, false).await.unwrap();
    writer.write(&mut orders, "orders", "a").await.unwrap();
    writer.write(&mut connect_to_leader(&cluster, "single", 0).await, "single", "b").await.unwrap();

    // The coordinator stores its decision to commit, and stops before it can tell the partition of `single`, whose only
    // node is down.
    cluster.stop_node(holder).await;
    let node = eventually("the commit is decided", async || {
        let node = coordinator(&mut client, &name, 1).await;
        let address = cluster.nodes.contains_key(&node).then(|| cluster.place(node).client)?;
        writer.end(&mut connect(&address).await, true).await.ok().map(|()| node)
    })
    .await;
    cluster.stop_node(node).await;
    cluster.start_node(holder).await;
    await_read(&cluster.place(holder).client, "single", &["0:b"]).await;

    for id in cluster.nodes.keys() {
        let consistency = v1::Consistency::Local.into();
        let request =
            v1::ReadRequest { topic: "orders".to_owned(), stop_at_end: true, consistency, ..Default::default() };
        let read = eventually("each replica has the commit", async || {
            nodes::read(&cluster.place(*id).client, request.clone()).await.ok().filter(|read| !read.is_empty())
        });
        assert_eq!(shown(&read.await), ["1:a"]);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_aborts_an_overdue_transaction_that_its_coordinator_does_not_know() {
    let (cluster, address, mut client) = one_node(&["orders"]).await;
    let writer = Writer::start(&mut client, "app", 60_000, true).await;
    let groups = cluster.nodes[&1].groups();
    let map = groups.get(quorate_model::GroupId::METADATA).unwrap().cluster_map().unwrap().borrow().clone();
    let (partition, state) = map.topic("orders").unwrap().partition_ids().next().unwrap();
    let producer = Some(KafkaProducer { id: writer.id, epoch: writer.epoch, sequence: 0 });
    let batch = KafkaBatch { producer, is_transactional: true, ..KafkaBatch::of([KafkaRecord::of("late")]) };
    let rules = ProduceRules { message_bytes_max: 100, requires_keys: false, append_time_ms: None, publisher: None };
    let batch = accept(&batch.encode(), partition, &rules).unwrap().batch.bytes().clone();
    let transaction = Some(InTransaction { id: writer.name, serial: 1, timeout_ms: 1 });
    let append = PartitionCommand::AppendKafka(KafkaAppend { time_ms: 0, scope: 0, transaction, batch });
    groups.get(state.group).unwrap().propose(append.encode()).await.unwrap();
    publish(&address, "orders", None, &["behind"]).await;
    await_read(&address, "orders", &["1:behind"]).await;
    cluster.stop().await;
}
