//! Streams that get their deliveries and settlements as ranges.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use quorate_model::AckId;
use quorate_proto::v1;
use quorate_proto::v1::subscribe_request::Request;
use quorate_proto::v1::subscribe_response::Response;
use tonic::Code;

use crate::delivery::subscribe;
use crate::nodes::stream::{Stream, texts};
use crate::nodes::{self, Cluster, create, publish, publish_with_retries, refusal};

/// Reads ranges until they hold `count` deliveries.
async fn ranges(stream: &mut Stream, count: usize) -> Vec<v1::DeliveryRange> {
    let mut all = Vec::new();
    while lengths(&all).iter().sum::<usize>() < count {
        let Response::DeliveryRanges(more) = stream.next().await.unwrap() else { panic!("expected deliveries") };
        all.extend(more.ranges);
    }
    all
}

fn lengths(ranges: &[v1::DeliveryRange]) -> Vec<usize> {
    ranges.iter().map(|range| 1 + range.following.len()).collect()
}

fn whole(range: &v1::DeliveryRange) -> v1::AckRange {
    v1::AckRange { ack_id: range.first.clone().unwrap().ack_id, following: range.following.len() as u32 }
}

/// Acknowledges ranges, and returns the outcome of each delivery in the order of the answers.
async fn acknowledge(stream: &mut Stream, ranges: Vec<v1::AckRange>) -> Vec<v1::Outcome> {
    let count = ranges.iter().map(|range| 1 + range.following as usize).sum();
    let mut outcomes = Vec::new();
    stream.send(Request::AckRanges(v1::AckRanges { ranges })).await;
    while outcomes.len() < count {
        let Response::SettlementRanges(more) = stream.next().await.unwrap() else { panic!("expected settlements") };
        for range in more.ranges {
            outcomes.extend(vec![range.first.unwrap().outcome(); 1 + range.following as usize]);
        }
    }
    outcomes
}

async fn one_node_with(data: &[&str]) -> (Cluster, String) {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    publish_with_retries(&address, "orders", 0, data[0]).await;
    publish(&address, "orders", Some(0), &data[1..]).await;
    subscribe_for_long(&address, "billing").await;
    (cluster, address)
}

/// Subscribes with an ack deadline that no test reaches.
async fn subscribe_for_long(address: &str, name: &str) {
    subscribe(address, name, "orders").await;
    let ack_deadline = Some(prost_types::Duration { seconds: 600, nanos: 0 });
    let request = v1::UpdateSubscriptionRequest {
        subscription: Some(v1::Subscription { name: name.to_owned(), ack_deadline, ..Default::default() }),
        update_mask: Some(prost_types::FieldMask { paths: vec!["ack_deadline".to_owned()] }),
        ..Default::default()
    };
    nodes::subscriptions(address).await.update_subscription(request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn delivery_ranges_and_range_acks_work_through_every_node() {
    let cluster = Cluster::start(3).await;
    create(&cluster.place(1).client, "orders", 1).await;
    publish_with_retries(&cluster.place(1).client, "orders", 0, "a").await;
    publish(&cluster.place(1).client, "orders", Some(0), &["b", "c", "d"]).await;
    let mut counts = Vec::new();
    for id in 1..=3 {
        let address = cluster.place(id).client;
        let name = format!("at-{id}");
        subscribe_for_long(&address, &name).await;
        let mut stream = Stream::open_with_ranges(&address, &name, 4).await;
        let delivered = ranges(&mut stream, 4).await;
        counts.push(delivered.len());
        let all: Vec<_> = delivered.iter().map(whole).collect();
        assert_eq!(acknowledge(&mut stream, all).await, [v1::Outcome::Done; 4]);
    }
    counts.sort_unstable();
    assert_eq!(counts, [1, 1, 1], "the two other nodes forward the range as well");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_of_a_delivery_range_can_be_consumed_and_acknowledged_individually() {
    let (cluster, address) = one_node_with(&["a", "b", "c", "d", "e"]).await;
    let mut stream = Stream::open_with_ranges(&address, "billing", 5).await;
    let delivered = ranges(&mut stream, 5).await;
    assert_eq!(lengths(&delivered), [5]);
    stream.send(Request::Credit(v1::Credit { taken: 4, ..Default::default() })).await;
    let second = AckId::parse(&whole(&delivered[0]).ack_id).unwrap().next_in_range().unwrap();
    let middle = v1::AckRange { ack_id: second.to_string(), following: 1 };
    assert_eq!(acknowledge(&mut stream, vec![middle]).await, [v1::Outcome::Done; 2]);
    stream.close().await;

    let mut again = Stream::open_prefetching(&address, "billing", 5).await.at_least(3).await;
    again.sort_by_key(|delivery| delivery.message.as_ref().unwrap().offset);
    assert_eq!(Vec::from_iter(texts(&again)), ["a", "d", "e"]);
    assert_eq!(again.iter().map(|delivery| delivery.delivery_attempt).collect::<Vec<_>>(), [2, 2, 1]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ordered_deliveries_join_a_range_only_for_a_client_that_reads_their_key_order() {
    use v1::KeyOrder::{First, Next};

    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    create(&address, "dead", 1).await;
    for name in ["old", "new"] {
        crate::redrive::subscribe(&address, name, v1::Subscription { ordered: true, ..Default::default() })
            .await
            .unwrap();
    }
    let messages = ["a", "b", "a"].map(|key| v1::Message { ordering_key: key.to_owned(), ..nodes::message("data") });
    let request = v1::PublishRequest { topic: "orders".to_owned(), partition: None, messages: messages.into() };
    nodes::publisher(&address).await.publish(request).await.unwrap();

    let mut old = Stream::open_with_ranges(&address, "old", 3).await;
    assert_eq!(lengths(&ranges(&mut old, 3).await), [1, 1, 1]);

    let open =
        v1::subscribe_request::Open { has_store: true, ranges: true, ordered_ranges: true, ..Default::default() };
    let delivered = ranges(&mut Stream::open_as(&address, "new", 3, open).await, 3).await;
    assert_eq!(Vec::from_iter(delivered[0].following.iter().map(v1::FollowingMessage::key_order)), [First, Next]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ack_range_is_invalid_if_it_exceeds_the_unsettled_deliveries_of_its_stream() {
    use v1::Outcome::{Done, Invalid};

    let (cluster, address) = one_node_with(&["a", "b", "c"]).await;
    let mut stream = Stream::open_with_ranges(&address, "billing", 2).await;
    let own = whole(&ranges(&mut stream, 2).await[0]);
    let mut other = Stream::open_with_ranges(&address, "billing", 1).await;
    let foreign = whole(&ranges(&mut other, 1).await[0]);
    let mut overflowing = AckId::parse(&own.ack_id).unwrap();
    assert_eq!(overflowing.range(2).last().unwrap().to_string(), foreign.ack_id);
    overflowing.lease.0 = u64::MAX;
    for ack_id in [own.ack_id.clone(), "nonsense".to_owned(), overflowing.to_string()] {
        assert_eq!(acknowledge(&mut stream, vec![v1::AckRange { ack_id, following: 2 }]).await, [Invalid; 3]);
    }
    assert_eq!(acknowledge(&mut stream, vec![own.clone()]).await, [Done; 2]);
    assert_eq!(acknowledge(&mut stream, vec![own]).await, [Invalid; 2]);
    assert_eq!(acknowledge(&mut other, vec![foreign]).await, [Done]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ack_ranges_are_refused_above_the_limit_or_on_a_stream_without_range_support() {
    let (cluster, address) = one_node_with(&["a", "b"]).await;
    let request = |following: &[u32]| {
        let ranges = following.iter().map(|&following| v1::AckRange { ack_id: "x".to_owned(), following });
        Request::AckRanges(v1::AckRanges { ranges: ranges.collect() })
    };
    let mut cases = vec![(Stream::open(&address, "billing", 0).await, request(&[0]), "open.ranges")];
    for following in [&[][..], &[1_000], &[499, 500], &[u32::MAX, u32::MAX]] {
        cases.push((Stream::open_with_ranges(&address, "billing", 0).await, request(following), "1 to 1000"));
    }
    for (mut stream, request, expected) in cases {
        stream.send(request).await;
        let status = stream.next().await.unwrap_err();
        let (code, _, facts) = refusal(&status);
        assert_eq!((code, facts["field"].as_str()), (Code::InvalidArgument, "ack_ranges"));
        assert!(status.message().contains(expected), "{status}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_never_reports_consumed_deliveries_is_closed_without_message_loss() {
    const LIMIT: usize = 500_000;
    let (cluster, address) = one_node_with(&["a", "b"]).await;
    for _ in 0..LIMIT / 10_000 {
        publish(&address, "orders", Some(0), &vec!["x"; 10_000]).await;
    }
    let credit = |messages| Request::Credit(v1::Credit { taken: 0, messages, bytes: 1 << 30, ends: false });
    let mut stream = Stream::open_with_ranges(&address, "billing", 0).await;
    for _ in 0..LIMIT / 1_000 {
        stream.send(credit(1_000)).await;
        let delivered = ranges(&mut stream, 1_000).await;
        assert_eq!(acknowledge(&mut stream, delivered.iter().map(whole).collect()).await, [v1::Outcome::Done; 1_000]);
    }
    stream.send(credit(1)).await;
    ranges(&mut stream, 1).await;
    let status = stream.next().await.unwrap_err();
    let (_, reason, facts) = refusal(&status);
    assert_eq!((reason.as_str(), facts["limit"].parse()), ("OVERLOADED", Ok(LIMIT)));
    assert!(status.message().contains("credit.taken"), "{status}");

    let rest = Stream::open(&address, "billing", 10).await.at_least(2).await;
    let mut offsets: Vec<u64> = rest.iter().map(|delivery| delivery.message.as_ref().unwrap().offset).collect();
    offsets.sort_unstable();
    assert_eq!(offsets, [LIMIT as u64, LIMIT as u64 + 1]);
    cluster.stop().await;
}
