//! Tests of the delivery and acknowledgement of records in share groups.

use std::collections::BTreeMap;

use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::ShareFetchRequest;
use quorate_kafka_wire::messages::share_fetch_request::FetchPartition;
use quorate_model::batch::kafka::{KafkaBatch, KafkaRecord};
use quorate_proto::v1;
use quorate_proto::v1::subscribe_request::Request;

use super::{ACCEPT, GAP, GROUP, Member, REJECT, RELEASE, RENEW, TOPIC, configure, shown, subscription};
use crate::kafka::log::{delete_records, produce};
use crate::kafka::one_node;
use crate::nodes::stream::{Stream, ids};
use crate::nodes::{Cluster, eventually, grow, position, publish, read_from, subscriptions, topics};

/// Waits for this many dead letters, and returns the data and the attributes of each.
async fn dead_letters(address: &str, count: usize) -> Vec<(String, BTreeMap<String, String>)> {
    let read = async || read_from(address, "workers.jobs.dlq", None).await.ok().filter(|all| all.len() >= count);
    let messages = eventually("the dead letters arrive", read).await.into_iter().map(|it| it.message.unwrap());
    messages.map(|it| (String::from_utf8_lossy(&it.data).into_owned(), it.attributes.into_iter().collect())).collect()
}

async fn backlog(address: &str, name: &str) -> u64 {
    subscription(address, name).await.unwrap().partition_status[0].backlog_messages
}

#[tokio::test(flavor = "multi_thread")]
async fn accepted_records_are_settled_released_ones_return_and_rejected_ones_are_dead_letters() {
    let (cluster, address, _) = one_node(&[TOPIC]).await;
    publish(&address, TOPIC, Some(0), &["before"]).await;
    let mut member = Member::join(&cluster, GROUP, "a").await;
    publish(&address, TOPIC, Some(0), &["a", "b", "c", "d"]).await;
    assert_eq!(member.take(4).await, ["1:a#1", "2:b#1", "3:c#1", "4:d#1"]);

    let unsorted = [(4, 9, GAP), (1, 1, ACCEPT), (2, 2, RELEASE), (3, 3, REJECT)];
    assert_eq!(member.acknowledge(&unsorted).await, ErrorCode::NONE);
    assert_eq!(member.take(2).await, ["2:b#2", "4:d#2"], "a gap must not acknowledge a record");
    assert_eq!(member.acknowledge(&[(1, 1, ACCEPT)]).await, ErrorCode::INVALID_RECORD_STATE);
    for malformed in [&[(2, 4, ACCEPT), (4, 4, ACCEPT)][..], &[(4, 2, ACCEPT)], &[(2, 2, 9)], &[(-1, 2, ACCEPT)]] {
        assert_eq!(member.acknowledge(malformed).await, ErrorCode::INVALID_REQUEST, "{malformed:?}");
    }
    assert_eq!(member.acknowledge(&[(0, i64::MAX, ACCEPT)]).await, ErrorCode::INVALID_RECORD_STATE);
    assert_eq!(backlog(&address, "workers.jobs").await, 0, "the held records of that range are accepted");

    let (data, headers) = dead_letters(&address, 1).await.remove(0);
    let named =
        ["topic", "offset", "group", "delivery.count"].map(|name| headers[&format!("__dlq.errors.{name}")].clone());
    assert_eq!((data, named), ("c".to_owned(), [TOPIC, "3", GROUP, "1"].map(str::to_owned)));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_that_kills_its_consumer_is_dead_lettered_without_the_other_records_of_its_batch() {
    let (cluster, address, mut client) = one_node(&[TOPIC]).await;
    let settings = [("share.auto.offset.reset", "earliest"), ("share.delivery.count.limit", "3")];
    assert_eq!(configure(&mut client, GROUP, &settings).await.0, ErrorCode::NONE);
    publish(&address, TOPIC, Some(0), &["a", "poison", "b", "c"]).await;
    let mut first = Member::join(&cluster, GROUP, "a").await;
    assert_eq!(first.take(4).await.len(), 4);
    drop(first);

    // A restarted consumer has a new member id. With the old id, it could reopen the share session before the node has
    // seen the connection close, and that session would keep the records until their locks expire.
    let mut member = Member::join(&cluster, GROUP, "b").await;
    let mut accepted = Vec::new();
    for _ in 0..5 {
        let [record] = member.next_response().await.try_into().expect("a record comes alone");
        assert_eq!(shown(&member.exchange(&[], 500).await), [""; 0], "nothing joins it");
        let offset = record[..1].parse().unwrap();
        if record.contains("poison") {
            member.epoch = -1;
            member.exchange(&[], 0).await;
        } else {
            assert_eq!(member.acknowledge(&[(offset, offset, ACCEPT)]).await, ErrorCode::NONE);
            accepted.push(record);
        }
    }
    accepted.sort();
    assert_eq!(accepted, ["0:a#2", "2:b#2", "3:c#2"]);
    assert_eq!(Vec::from_iter(dead_letters(&address, 1).await.into_iter().map(|it| it.0)), ["poison"]);
    assert_eq!(backlog(&address, "workers.jobs").await, 0);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_whose_lock_is_renewed_stays_with_its_member_while_the_lock_of_another_record_expires() {
    let (cluster, address, mut client) = one_node(&[TOPIC]).await;
    let mut member = Member::join(&cluster, GROUP, "a").await;
    let mut other = Member::join(&cluster, GROUP, "b").await;
    assert_eq!(configure(&mut client, GROUP, &[("share.record.lock.duration.ms", "3000")]).await.0, ErrorCode::NONE);
    publish(&address, TOPIC, Some(0), &["a", "b"]).await;
    member.take(2).await;
    let expired = eventually("a lock expires", async || {
        let mut response = member.send(&member.request(&[(0, 0, RENEW)], 0)).await;
        assert_eq!(response.acquisition_lock_timeout_ms, 3_000);
        assert_eq!(response.responses.remove(0).partitions[0].acknowledge_error_code, ErrorCode::NONE);
        Some(shown(&other.exchange(&[], 500).await)).filter(|records| !records.is_empty())
    });
    assert_eq!(expired.await, ["1:b#2"]);
    assert_eq!(member.acknowledge(&[(0, 0, ACCEPT)]).await, ErrorCode::NONE);
    assert_eq!(member.acknowledge(&[(1, 1, ACCEPT)]).await, ErrorCode::INVALID_RECORD_STATE);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_uses_the_subscription_of_its_name_and_sees_only_what_its_filter_passes() {
    let (cluster, address, mut client) = one_node(&[TOPIC]).await;
    let name = GROUP.to_owned();
    let topic = TOPIC.to_owned();
    let filter = "attributes.region == 'eu'".to_owned();
    let subscription = Some(v1::Subscription { name, topic, filter, ..Default::default() });
    let start = position(v1::position::Position::Offset(0));
    let request = v1::CreateSubscriptionRequest { subscription, start, ..Default::default() };
    subscriptions(&address).await.create_subscription(request).await.unwrap();
    let record = |region: &'static str| {
        KafkaRecord::of(region).at(7).with_header("region", region).with_header("x", "1").with_header("x", "2")
    };
    let batch = KafkaBatch::of(["eu", "us", "eu", "eu"].map(record));
    produce(&mut client, TOPIC, &batch).await.unwrap();

    assert_eq!(configure(&mut client, GROUP, &[("share.record.lock.duration.ms", "50000")]).await.0, ErrorCode::NONE);
    let mut member = Member::join(&cluster, GROUP, "a").await;
    assert_eq!(super::subscription(&address, GROUP).await.unwrap().ack_deadline.unwrap().seconds, 50);
    let fetch = async || Some(member.exchange(&[], 500).await).filter(|data| !data.acquired_records.is_empty());
    let data = eventually("the records arrive", fetch).await;
    assert_eq!(shown(&data), ["0:eu#1", "2:eu#1", "3:eu#1"]);
    let batches = KafkaBatch::decode_all(&data.records.0.concat()).unwrap();
    assert!(batches.iter().flat_map(KafkaBatch::numbered).all(|(_, sent)| *sent == record("eu")), "{batches:?}");
    assert!(super::subscription(&address, "workers.jobs").await.is_none());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_group_of_a_queue_gets_the_jobs_that_wait() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let topic = Some(v1::Topic { name: TOPIC.to_owned(), partitions: Some(1), queue: true, ..Default::default() });
    topics(&address).await.create_topic(v1::CreateTopicRequest { topic, ..Default::default() }).await.unwrap();
    publish(&address, TOPIC, Some(0), &["waiting"]).await;
    assert_eq!(Member::join(&cluster, "7 个 workers", "a").await.take(1).await, ["0:waiting#1"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_and_headers_count_towards_the_size_of_a_response() {
    let (cluster, _, mut client) = one_node(&[TOPIC]).await;
    let mut member = Member::join(&cluster, GROUP, "a").await;
    let batch = KafkaBatch::of(["a", "b", "c"].map(|value| KafkaRecord::of(value).with_header("x", "x".repeat(600))));
    produce(&mut client, TOPIC, &batch).await.unwrap();
    let first = eventually("a record arrives", async || {
        let request = ShareFetchRequest { max_bytes: 1_000, ..member.request(&[], 500) };
        Some(shown(&member.send(&request).await.responses[0].partitions[0])).filter(|records| !records.is_empty())
    });
    assert_eq!(first.await, ["0:a#1"]);
    assert_eq!(member.take(2).await, ["1:b#1", "2:c#1"], "the records that didn't fit have used no attempt");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_last_attempt_is_delivered_although_its_member_still_holds_a_long_job() {
    let (cluster, address, mut client) = one_node(&[TOPIC]).await;
    let settings = [("share.record.lock.duration.ms", "3600000"), ("share.delivery.count.limit", "2")];
    assert_eq!(configure(&mut client, GROUP, &settings).await.0, ErrorCode::NONE);
    let mut member = Member::join(&cluster, GROUP, "a").await;
    publish(&address, TOPIC, Some(0), &["long", "failing"]).await;
    member.take(2).await;
    assert_eq!(member.acknowledge(&[(1, 1, RELEASE)]).await, ErrorCode::NONE);
    assert_eq!(member.next_response().await, ["1:failing#2"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_share_fetch_serves_every_partition_before_it_drains_the_backlog_of_one() {
    let (cluster, address, _) = one_node(&[TOPIC]).await;
    grow(&address, TOPIC, 3).await;
    let mut member = Member::join(&cluster, GROUP, "a").await;
    for partition in 0..3 {
        publish(&address, TOPIC, Some(partition), &["x"; 100]).await;
    }
    let mut counts = [0; 3];
    while counts.contains(&0) {
        let mut request = member.request(&[], 1);
        request.topics[0]
            .partitions
            .extend([1, 2].map(|partition_index| FetchPartition { partition_index, ..Default::default() }));
        let answers = member.send(&request).await.responses.remove(0).partitions;
        counts.iter_mut().zip(&answers).for_each(|(count, answer)| *count += shown(answer).len());
        assert!(counts.iter().all(|count| *count < 100), "{counts:?}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quota_delays_the_records_of_a_share_fetch_but_not_its_acknowledgements() {
    let (cluster, address, _) = one_node(&[TOPIC]).await;
    let mut member = Member::join(&cluster, GROUP, "a").await;
    let quota =
        Some(v1::Quota { scope: "workers.jobs".to_owned(), out_bytes_per_second: Some(10_000), ..Default::default() });
    crate::access::access(&address).await.set_quota(v1::SetQuotaRequest { quota }).await.unwrap();
    publish(&address, TOPIC, Some(0), &[&"x".repeat(900_000), "next"]).await;
    assert_eq!(member.take(1).await.len(), 1);
    let mut response = member.send(&member.request(&[(0, 0, ACCEPT)], 500)).await;
    let answer = response.responses.remove(0).partitions.remove(0);
    assert_eq!(
        (response.throttle_time_ms, answer.error_code, answer.acknowledge_error_code),
        (0, ErrorCode::NONE, ErrorCode::NONE)
    );
    assert_eq!(shown(&answer), [""; 0]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_record_is_not_redelivered_even_if_the_dead_letter_outbox_is_full() {
    let (cluster, address, mut client) = one_node(&[TOPIC]).await;
    // The topic's subscriptions share the partition's outbox for dead letters, so each of these 20 has room for 50.
    for name in (1..20).map(|number| format!("other-{number}")) {
        let subscription = Some(v1::Subscription { name, topic: TOPIC.to_owned(), ..Default::default() });
        let request = v1::CreateSubscriptionRequest { subscription, ..Default::default() };
        subscriptions(&address).await.create_subscription(request).await.unwrap();
    }
    let mut member = Member::join(&cluster, GROUP, "a").await;
    produce(&mut client, TOPIC, &KafkaBatch::of(["x"; 80].map(KafkaRecord::of))).await.unwrap();
    member.take(80).await;
    assert_eq!(member.acknowledge(&[(0, 79, REJECT)]).await, ErrorCode::NONE);
    eventually("all records are settled", async || {
        assert_eq!(shown(&member.exchange(&[], 500).await), [""; 0]);
        (backlog(&address, "workers.jobs").await == 0).then_some(())
    })
    .await;
    assert_eq!(dead_letters(&address, 80).await.len(), 80);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_native_nack_with_the_text_rejected_is_retried() {
    let (cluster, address, _) = one_node(&[TOPIC]).await;
    let mut member = Member::join(&cluster, GROUP, "a").await;
    publish(&address, TOPIC, Some(0), &["card"]).await;

    // The stream has credit for one delivery, so only the member can get the retry.
    let mut stream = Stream::open(&address, "workers.jobs", 1).await;
    let ack_ids = ids(&stream.deliveries().await);
    stream.send(Request::Nack(v1::Nack { ack_ids, error: "rejected".to_owned(), ..Default::default() })).await;

    assert_eq!(member.next_response().await, ["0:card#2"]);
    stream.close().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn acquired_records_can_still_be_acknowledged_after_delete_records_has_removed_them() {
    let (cluster, address, mut client) = one_node(&[TOPIC]).await;
    let mut member = Member::join(&cluster, GROUP, "a").await;
    publish(&address, TOPIC, Some(0), &["a", "b", "c", "d"]).await;
    member.take(4).await;
    assert_eq!(delete_records(&mut client, TOPIC, 4).await, Ok(4));

    // The delivery of a later record shows that the dispatcher knows of the removal.
    publish(&address, TOPIC, Some(0), &["e"]).await;
    assert_eq!(member.take(1).await, ["4:e#1"]);

    let acks = [(0, 0, ACCEPT), (1, 1, RELEASE), (2, 2, REJECT), (3, 3, RENEW)];
    assert_eq!(member.acknowledge(&acks).await, ErrorCode::NONE);
    assert_eq!(member.acknowledge(&[(3, 4, ACCEPT)]).await, ErrorCode::NONE);
    assert_eq!(member.acknowledge(&[(0, 0, ACCEPT)]).await, ErrorCode::INVALID_RECORD_STATE);
    assert_eq!(backlog(&address, "workers.jobs").await, 0);
    cluster.stop().await;
}
