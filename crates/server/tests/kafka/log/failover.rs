//! Producers and consumers while leaders change.

use std::io;
use std::time::Duration;

use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::client::Client;
use quorate_kafka_wire::messages::ProduceRequest;
use tokio::net::TcpStream;

use super::{batch, fetch_as, fetch_request, list_offset, produce_request, sequenced, shown};
use crate::kafka::{Kafka, connect, connect_to_leader, leader, led_topic};
use crate::nodes::{Cluster, create, eventually, ready};

/// The pause before a producer tries the next node.
const BACK_OFF: Duration = Duration::from_millis(2);

/// Pipelines five batches with sequence numbers from `next` on, as an idempotent producer does. Advances `next` past
/// the batches that are acknowledged before the first error.
async fn produce_some(client: &mut Kafka, next: &mut i32) -> io::Result<()> {
    let sequences = *next..*next + 5;
    for sequence in sequences.clone() {
        let bytes = sequenced(&[&sequence.to_string()], 7, 0, sequence).encode();
        client.send(11, &ProduceRequest { timeout_ms: 2_000, ..produce_request("orders", [(0, bytes)]) }).await?;
    }
    for sequence in sequences {
        let part = client.receive::<ProduceRequest>(11).await?.responses.remove(0).partition_responses.remove(0);
        if part.error_code != ErrorCode::NONE {
            let retried = [ErrorCode::NOT_LEADER_OR_FOLLOWER, ErrorCode::REQUEST_TIMED_OUT];
            assert!(retried.contains(&part.error_code), "{part:?}");
            return Err(io::Error::other("refused"));
        }
        assert_eq!(part.base_offset, i64::from(sequence));
        *next += 1;
    }
    Ok(())
}

/// Connects, and fetches from the offset after the last acknowledged record, which no leader may call out of range.
async fn connect_at_end(address: &str, end: i32) -> io::Result<Kafka> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let mut client = Client::new(stream);
    let response = client.call(12, &fetch_request("orders", &[end.into()])).await?;
    let code = response.responses[0].partitions[0].error_code;
    assert!([ErrorCode::NONE, ErrorCode::NOT_LEADER_OR_FOLLOWER].contains(&code), "{code:?}");
    Ok(client)
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_name_the_leader_and_a_new_leader_has_each_record_once() {
    let mut cluster = Cluster::start(3).await;
    create(&cluster.place(1).client, "orders", 1).await;
    let topic = led_topic(&cluster, "orders").await;
    let leader_id = topic.partitions[0].leader_id;
    let leader_epoch = topic.partitions[0].leader_epoch;
    let node = u64::try_from(leader_id).unwrap();
    let mut follower = connect(&cluster.place(node % 3 + 1).client).await;

    let refused = follower.call(10, &produce_request("orders", [(0, batch(&["x"]).encode())])).await.unwrap();
    let part = &refused.responses[0].partition_responses[0];
    let endpoint = &refused.node_endpoints[0];
    assert_eq!(part.error_code, ErrorCode::NOT_LEADER_OR_FOLLOWER);
    assert_eq!((part.current_leader.leader_id, part.current_leader.leader_epoch), (leader_id, leader_epoch));
    assert_eq!(format!("{}:{}", endpoint.host, endpoint.port), cluster.place(node).client);
    let mut request = fetch_request("orders", &[0]);
    request.topics[0].topic_id = topic.topic_id;
    let refused = follower.call(16, &request).await.unwrap();
    let part = &refused.responses[0].partitions[0];
    assert_eq!((part.error_code, part.current_leader.leader_id), (ErrorCode::NOT_LEADER_OR_FOLLOWER, leader_id));
    assert_eq!(refused.node_endpoints[0].node_id, leader_id);
    assert_eq!(list_offset(&mut follower, "orders", -1).await, Err(ErrorCode::NOT_LEADER_OR_FOLLOWER));

    let addresses: Vec<String> = cluster.places.iter().map(|place| place.client.clone()).collect();
    let (progress, mut acknowledged) = tokio::sync::watch::channel(0);
    let producing = tokio::spawn(produce_while_watched(addresses, progress));
    for _ in 0..2 {
        let node = leader(&cluster, "orders", 0).await;
        let wanted = *acknowledged.borrow() + 20;
        // The producer ends early only if it has failed, which joining it reports.
        let _ = acknowledged.wait_for(|count| *count >= wanted).await.map(drop);
        cluster.stop_node(node).await;
        cluster.start_node(node).await;
        ready(&cluster.place(node).client).await;
    }

    drop(acknowledged);
    let records = producing.await.unwrap();
    request.topics[0].partitions[0].partition_max_bytes = i32::MAX;
    let data = eventually("a leader has applied all records", async || {
        let mut client = connect_to_leader(&cluster, "orders", 0).await;
        list_offset(&mut client, "orders", -1).await.ok()?;
        fetch_as(&mut client, 16, &request).await.pop().filter(|data| data.error_code == ErrorCode::NONE)
    });
    assert_eq!(shown(&data.await), (0..records).map(|nth| format!("{nth}:{nth}")).collect::<Vec<_>>());
    cluster.stop().await;
}

/// Produces at whichever node leads, and sends the number of acknowledged records to `progress`. Returns that number
/// once the receiver is dropped.
async fn produce_while_watched(addresses: Vec<String>, progress: tokio::sync::watch::Sender<i32>) -> i32 {
    let mut next = 0;
    let mut addresses = addresses.iter().cycle();
    loop {
        if let Ok(mut client) = connect_at_end(addresses.next().unwrap(), next).await {
            while produce_some(&mut client, &mut next).await.is_ok() {
                if progress.send(next).is_err() {
                    return next;
                }
            }
        }
        tokio::time::sleep(BACK_OFF).await;
    }
}
