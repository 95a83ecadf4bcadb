//! Concurrent small calls share log entries and forwarded calls, and each keeps its own result.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt;
use futures::future::join_all;
use quorate_model::{Codec, PartitionId, ProducerId, ProducerStamp, Record, RecordBatchBuilder, TopicId};
use quorate_proto::v1;
use quorate_proto::v1::publish_stream_response::Outcome;

use crate::nodes::stream::{Stream, ids, subscribers};
use crate::nodes::{
    Cluster, create, message, publish_with_retries, published, publisher, read_from, reader, subscriptions,
};

const CALLS: u64 = 120;

/// The number of stored batches of a topic.
pub(crate) async fn batches(address: &str, topic: &str) -> u64 {
    let request =
        v1::ReadRequest { topic: topic.to_owned(), stop_at_end: true, as_batches: true, ..Default::default() };
    let responses = reader(address).await.read(request).await.unwrap().into_inner();
    let is_batch = |response: v1::ReadResponse| matches!(response.content, Some(v1::read_response::Content::Batch(_)));
    responses.fold(0, async |count, response| count + u64::from(is_batch(response.unwrap()))).await
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_publishes_and_acks_are_merged_and_each_call_gets_its_own_result() {
    let cluster = Cluster::start(3).await;
    let addresses = [1, 2, 3].map(|node| cluster.place(node).client);
    create(&addresses[0], "calls", 2).await;
    for partition in 0..2 {
        publish_with_retries(&addresses[0], "calls", partition, "first").await;
    }
    let mut expected = BTreeMap::new();
    for address in &addresses {
        let client = publisher(address).await;
        let call = |number: u64| {
            let mut client = client.clone();
            let data = format!("{address} {number}");
            let invalid = v1::Message { priority: 99, ..message("invalid") };
            let partition = number.is_multiple_of(3).then_some(1);
            let request =
                v1::PublishRequest { topic: "calls".to_owned(), partition, messages: vec![invalid, message(&data)] };
            async move {
                let mut results =
                    client.publish(request).await.unwrap().into_inner().results.into_iter().map(published);
                assert_eq!(results.next().unwrap().unwrap_err().reason, "INVALID_ARGUMENT");
                let stored = results.next().unwrap().unwrap();
                assert_eq!(stored.partition, partition.unwrap_or(stored.partition));
                (stored.message_id, data.into_bytes().into())
            }
        };
        expected.extend(join_all((0..CALLS).map(call)).await);
    }
    let read = read_from(&addresses[1], "calls", None).await.unwrap().into_iter().filter(|it| it.offset > 0);
    let read: BTreeMap<_, _> = read.map(|it| (it.message_id, it.message.unwrap().data)).collect();
    assert_eq!((read.len() as u64, &read), (3 * CALLS, &expected));
    assert!(batches(&addresses[1], "calls").await < 3 * CALLS);

    // Two of the three nodes forward each partition's acks.
    let start = crate::nodes::position(v1::position::Position::Earliest(Default::default()));
    let subscription = v1::Subscription { name: "work".to_owned(), topic: "calls".to_owned(), ..Default::default() };
    let request = v1::CreateSubscriptionRequest { subscription: Some(subscription), start, ..Default::default() };
    subscriptions(&addresses[0]).await.create_subscription(request).await.unwrap();
    let mut stream = Stream::open(&addresses[0], "work", 1_000).await;
    let ack_ids = ids(&stream.at_least(read.len() + 2).await);
    let clients = join_all(addresses.iter().map(|address| subscribers(address))).await;
    let acknowledge = async |(ack_id, client): (&String, &_)| {
        let request = v1::AcknowledgeRequest { subscription: "work".to_owned(), ack_ids: vec![ack_id.clone()] };
        let mut client: v1::subscriber_service_client::SubscriberServiceClient<_> = Clone::clone(client);
        let settlements = client.acknowledge(request).await.unwrap().into_inner().settlements;
        assert_eq!(
            settlements.iter().map(|it| (&it.ack_id, it.outcome())).collect::<Vec<_>>(),
            [(ack_id, v1::Outcome::Done)]
        );
    };
    join_all(ack_ids.iter().zip(clients.iter().cycle()).map(acknowledge)).await;
    drop(stream);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn producers_whose_batches_share_a_log_entry_keep_their_order_and_idempotence() {
    let cluster = Cluster::start(3).await;
    let address = cluster.place(1).client;
    let topic = create(&address, "producers", 1).await.topic_id;
    publish_with_retries(&address, "producers", 0, "first").await;
    let client = publisher(&address).await;
    // Sends batches with these sequences without waiting. Returns their offsets, and whether they are duplicates.
    let produce = async |id: u64, sequences: &[u64]| -> Vec<Result<(u64, bool), String>> {
        let request = |&base_sequence: &u64| {
            let stamp = ProducerStamp { id: ProducerId::new(id), epoch: 0, base_sequence };
            let batch = RecordBatchBuilder::new(PartitionId::new(TopicId::new(topic), 0), Codec::None, Some(stamp));
            let batch = batch.build_with(&[Record::new(1, "", [], format!("{id} {base_sequence}"))]).unwrap();
            v1::PublishStreamRequest {
                sequence: base_sequence + 1,
                topic_id: topic,
                partition: 0,
                batch: batch.bytes().clone(),
            }
        };
        let requests = futures::stream::iter(sequences.iter().map(request).collect::<Vec<_>>());
        let responses = client.clone().publish_stream(requests).await.unwrap().into_inner();
        let mut responses: Vec<_> = responses.map(Result::unwrap).collect().await;
        responses.sort_by_key(|response| response.sequence);
        let result = |response: v1::PublishStreamResponse| match response.outcome.unwrap() {
            Outcome::Appended(appended) => Ok((appended.base_offset, appended.duplicate)),
            Outcome::Error(error) => Err(error.reason),
        };
        responses.into_iter().map(result).collect()
    };
    let first = join_all((1..=60).map(|id| produce(id, &[0]))).await;
    assert!(batches(&address, "producers").await < 61);

    // A retry or a sequence gap of one producer makes the shared log entry fail. The other producers' batches in it
    // must still be stored.
    let sequences = |id: u64| [&[1, 2, 3][..], &[0, 1], &[7]][usize::try_from(id % 3).unwrap()];
    let second = join_all((1..=60).map(|id| produce(id, sequences(id)))).await;
    let read = read_from(&address, "producers", None).await.unwrap();
    let stored: BTreeMap<String, u64> = crate::nodes::texts(&read).into_iter().zip(0..).collect();
    assert_eq!((read.len(), stored.values().collect::<BTreeSet<_>>().len()), (141, 141));
    for ((id, first), second) in (1..).zip(first).zip(second) {
        let result = |sequence: &u64| match stored.get(&format!("{id} {sequence}")) {
            Some(offset) => Ok((*offset, *sequence == 0)),
            None => Err("SEQUENCE_GAP".to_owned()),
        };
        assert_eq!(first, [Ok((stored[&format!("{id} 0")], false))]);
        assert_eq!(second, sequences(id).iter().map(result).collect::<Vec<_>>());
    }
    cluster.stop().await;
}
