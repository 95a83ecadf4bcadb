//! Pauses, immediate dead letters, redrives, and the status that shows them.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use quorate_proto::v1;
use tonic::Status;

use crate::leaderless::create_unreplicated;
use crate::nodes::stream::{Stream, ids, subscribers, texts};
use crate::nodes::{self, Cluster, TEST_TIMEOUT, create, eventually, message, publish, publish_with_retries, refusal};

/// Creates a subscription of `orders` with dead letters in `dead`.
pub(crate) async fn subscribe(address: &str, name: &str, more: v1::Subscription) -> Result<v1::Subscription, Status> {
    let dead_letter_policy = Some(v1::DeadLetterPolicy { topic: "dead".to_owned(), max_delivery_attempts: Some(2) });
    let subscription =
        v1::Subscription { name: name.to_owned(), topic: "orders".to_owned(), dead_letter_policy, ..more };
    let request = v1::CreateSubscriptionRequest { subscription: Some(subscription), ..Default::default() };
    Ok(nodes::subscriptions(address).await.create_subscription(request).await?.into_inner().subscription.unwrap())
}

pub(crate) async fn get(address: &str, name: &str) -> v1::Subscription {
    let request = v1::GetSubscriptionRequest { name: name.to_owned(), without_status: false };
    nodes::subscriptions(address).await.get_subscription(request).await.unwrap().into_inner().subscription.unwrap()
}

/// Waits until `dead` has this many messages.
pub(crate) async fn dead_letters(address: &str, count: usize) -> Vec<v1::ReceivedMessage> {
    let mut client = v1::message_service_client::MessageServiceClient::new(nodes::channel(address).await);
    let request = v1::ListMessagesRequest { topic: "dead".to_owned(), page_size: 1_000, ..Default::default() };
    eventually("the dead letters arrive", async || {
        Some(client.list_messages(request.clone()).await.ok()?.into_inner().messages).filter(|all| all.len() == count)
    })
    .await
}

async fn pull(address: &str, name: &str, count: usize) -> Vec<v1::Delivery> {
    let wait = if count == 0 { Duration::from_millis(200) } else { TEST_TIMEOUT };
    let subscription = name.to_owned();
    let wait = wait.try_into().ok();
    let request = v1::PullRequest { subscription, max_messages: 100, wait, ..Default::default() };
    let mut all = Vec::new();
    loop {
        all.extend(subscribers(address).await.pull(request.clone()).await.unwrap().into_inner().deliveries);
        if all.len() >= count {
            assert_eq!(all.len(), count, "{all:?}");
            return all;
        }
    }
}

async fn ack(address: &str, name: &str, deliveries: &[v1::Delivery]) {
    let request = v1::AcknowledgeRequest { subscription: name.to_owned(), ack_ids: ids(deliveries) };
    subscribers(address).await.acknowledge(request).await.unwrap();
}

async fn nack(address: &str, name: &str, deliveries: &[v1::Delivery], dead_letter: bool) {
    let nack = Some(v1::Nack { ack_ids: ids(deliveries), error: "no".to_owned(), dead_letter, ..Default::default() });
    subscribers(address).await.nack(v1::NackRequest { subscription: name.to_owned(), nack }).await.unwrap();
}

/// Follows the page tokens. Returns the numbers of redriven and unavailable messages.
async fn redrive(address: &str, request: v1::RedriveDeadLettersRequest) -> Result<(u32, u32), Status> {
    let mut request = v1::RedriveDeadLettersRequest { name: "billing".to_owned(), ..request };
    let mut totals = (0, 0);
    loop {
        let page = nodes::subscriptions(address).await.redrive_dead_letters(request.clone()).await?.into_inner();
        totals = (totals.0 + page.redriven, totals.1 + page.unavailable);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return Ok(totals);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_reaches_only_the_subscription_that_failed_and_only_once() {
    let mut cluster = Cluster::start(3).await;
    let [one, two, three] = [1, 2, 3].map(|node| cluster.place(node).client);
    let gone = publish_seven_orders(&one).await;
    // Both subscriptions dead-letter everything at the first attempt, into one topic.
    for name in ["billing", "shipping"] {
        nack(&two, name, &pull(&two, name, 7).await, true).await;
    }
    let letters = dead_letters(&one, 14).await;
    let letter = |data: &str, name: &str| {
        let is_it = |it: &v1::Message| it.data == data && it.attributes["quorate.subscription"] == name;
        letters.iter().find(|it| it.message.as_ref().is_some_and(is_it)).unwrap().clone()
    };
    assert_eq!(letter("a", "billing").message.unwrap().attributes["quorate.attempts"], "1");
    let mut messages = v1::message_service_client::MessageServiceClient::new(nodes::channel(&one).await);
    messages.delete_messages(v1::DeleteMessagesRequest { message_ids: vec![gone.clone()] }).await.unwrap();

    // Redrive one dead letter by its id. A repetition redrives nothing.
    let by_id = |message_id| v1::RedriveDeadLettersRequest { message_id, ..Default::default() };
    assert_eq!(redrive(&one, by_id(letter("a", "billing").message_id)).await.unwrap(), (1, 0));
    assert_eq!(redrive(&two, by_id(letter("a", "billing").message_id)).await.unwrap(), (0, 0));
    let again = pull(&three, "billing", 1).await;
    let received = again[0].message.as_ref().unwrap();
    assert_eq!((again[0].delivery_attempt, received.partition, received.offset), (1, 1, 1));
    ack(&one, "billing", &again).await;

    // Redrive the dead letters that match a filter. Then send invalid requests.
    let filtered = |filter: &str| v1::RedriveDeadLettersRequest { filter: filter.to_owned(), ..Default::default() };
    assert_eq!(redrive(&two, filtered("size == 1")).await.unwrap(), (2, 0));
    let again = pull(&one, "billing", 2).await;
    assert_eq!(Vec::from_iter(texts(&again)), ["b", "c"]);
    ack(&one, "billing", &again).await;
    for (request, reason) in [
        (by_id(letter("b", "shipping").message_id), "MESSAGE_NOT_FOUND"),
        (by_id(gone), "INVALID_ARGUMENT"),
        (filtered("size =="), "INVALID_FILTER"),
        (v1::RedriveDeadLettersRequest { max_messages: 1_001, ..Default::default() }, "INVALID_ARGUMENT"),
        (
            v1::RedriveDeadLettersRequest { page_token: "redrive:x".to_owned(), ..Default::default() },
            "INVALID_PAGE_TOKEN",
        ),
    ] {
        assert_eq!(refusal(&redrive(&one, request).await.unwrap_err()).1, reason);
    }

    // Two callers redrive the rest at the same time, one message per call. A node stops before the messages are
    // delivered.
    let singly = v1::RedriveDeadLettersRequest { max_messages: 1, ..Default::default() };
    let (left, right) = tokio::join!(redrive(&two, singly.clone()), redrive(&three, singly));
    assert_eq!((left.unwrap().1, right.unwrap().1), (0, 0));
    assert_eq!(redrive(&one, Default::default()).await.unwrap(), (0, 0));
    cluster.stop_node(1).await;
    let again = pull(&two, "billing", 4).await;
    assert_eq!(Vec::from_iter(texts(&again)), ["gone", "late", "long", "urgent"]);
    ack(&two, "billing", &again).await;
    await_final_backlogs(&two).await;
    cluster.stop().await;
}

/// Creates the topics and two subscriptions, and publishes to all partitions. Returns the id of the message `gone`.
async fn publish_seven_orders(address: &str) -> String {
    create(address, "orders", 3).await;
    create(address, "dead", 2).await;
    subscribe(address, "billing", v1::Subscription::default()).await.unwrap();
    subscribe(address, "shipping", v1::Subscription::default()).await.unwrap();
    let past = prost_types::Timestamp { seconds: 1, nanos: 0 };
    let special =
        [v1::Message { priority: 5, ..message("urgent") }, v1::Message { deliver_at: Some(past), ..message("late") }];
    let request = v1::PublishRequest { topic: "orders".to_owned(), partition: Some(0), messages: special.into() };
    nodes::publisher(address).await.publish(request).await.unwrap();
    let gone = publish(address, "orders", Some(1), &["gone", "a", "b"]).await.remove(0).message_id;
    publish(address, "orders", Some(2), &["c", "long"]).await;
    gone
}

/// Waits until only the seven dead letters of `shipping` are left.
async fn await_final_backlogs(address: &str) {
    // A subscription passes the copy of `gone` when it reads on.
    publish_with_retries(address, "orders", 1, "last").await;
    for name in ["billing", "shipping"] {
        let last = pull(address, name, 1).await;
        assert_eq!(Vec::from_iter(texts(&last)), ["last"]);
        ack(address, name, &last).await;
    }
    for (name, expected) in [("billing", 0), ("shipping", 0), ("quorate.redrive.dead", 7)] {
        eventually(&format!("{name} has a backlog of {expected}"), async || {
            let status = get(address, name).await.partition_status;
            let backlog: u64 = status.iter().map(|it| it.backlog_messages).sum();
            (backlog == expected && status.iter().all(|it| !it.unavailable)).then_some(())
        })
        .await;
    }
}

/// Has `billing` make a dead letter of a message with a key, and removes that message from `orders`.
async fn lose_original(address: &str, message: v1::Message) {
    create(address, "dead", 1).await;
    subscribe(address, "billing", v1::Subscription::default()).await.unwrap();
    let messages = vec![v1::Message { ordering_key: "key".to_owned(), ..message }];
    let request = v1::PublishRequest { topic: "orders".to_owned(), partition: None, messages };
    nodes::publisher(address).await.publish(request).await.unwrap();
    nack(address, "billing", &pull(address, "billing", 1).await, true).await;
    dead_letters(address, 1).await;
    let mut messages = v1::message_service_client::MessageServiceClient::new(nodes::channel(address).await);
    messages
        .purge_messages(v1::PurgeMessagesRequest { topic: "orders".to_owned(), ..Default::default() })
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_can_fail_again_and_loses_its_address_when_a_client_publishes_it() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    lose_original(&address, v1::Message { priority: 5, ..message("tea") }).await;
    subscribe(&address, "shipping", v1::Subscription::default()).await.unwrap();

    assert_eq!(redrive(&address, Default::default()).await.unwrap(), (1, 0));
    let first = pull(&address, "billing", 1).await;
    let copy = first[0].message.clone().unwrap().message.unwrap();
    assert_eq!((copy.priority, copy.ordering_key.as_str()), (0, "key"));
    assert_eq!(copy.attributes, [("quorate.redriven_to".to_owned(), "orders/billing".to_owned())].into());

    // The copy's own dead letter has no address, and its redrive reopens the copy.
    nack(&address, "billing", &first, true).await;
    let letter = dead_letters(&address, 2).await.remove(1).message.unwrap();
    assert!(!letter.attributes.contains_key("quorate.redriven_to"), "{letter:?}");
    assert_eq!(redrive(&address, Default::default()).await.unwrap(), (1, 0));
    assert_eq!(pull(&address, "billing", 1).await[0].message, first[0].message);

    // A handler passes the attributes on.
    let messages = vec![v1::Message { data: "passed on".into(), ordering_key: String::new(), ..copy }];
    let request = v1::PublishRequest { topic: "orders".to_owned(), partition: None, messages };
    nodes::publisher(&address).await.publish(request).await.unwrap();
    assert_eq!(Vec::from_iter(texts(&pull(&address, "shipping", 1).await)), ["passed on"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_is_refused_before_level_7_and_in_a_compacted_topic_and_its_letter_stays() {
    let compacted = v1::Topic { compaction: Some(v1::Compaction::default()), ..Default::default() };
    for (level, topic, reason) in [(6, v1::Topic::default(), "feature level 6"), (7, compacted, "keyed or compacted")] {
        let mut cluster = Cluster::prepare(1);
        cluster.start_node_of_level(1, level).await;
        let address = cluster.place(1).client;
        nodes::ready(&address).await;
        let topic = Some(v1::Topic { name: "orders".to_owned(), partitions: Some(1), ..topic });
        let request = v1::CreateTopicRequest { topic, request_id: String::new() };
        nodes::topics(&address).await.create_topic(request).await.unwrap();
        lose_original(&address, message("tea")).await;

        let request = v1::RedriveDeadLettersRequest { name: "billing".to_owned(), ..Default::default() };
        let response = nodes::subscriptions(&address).await.redrive_dead_letters(request).await.unwrap().into_inner();
        assert_eq!((response.redriven, response.unavailable), (0, 1));
        assert!(response.unavailable_reason.contains(reason), "{response:?}");
        assert_eq!(get(&address, "quorate.redrive.dead").await.partition_status[0].backlog_messages, 1);
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_subscription_delivers_nothing_and_its_status_shows_position_consumers_and_times() {
    let cluster = Cluster::start(3).await;
    let [one, two] = [1, 2].map(|node| cluster.place(node).client);
    let topic = create(&one, "orders", 1).await;
    create(&one, "dead", 1).await;
    assert!(topic.create_time.is_some() && topic.update_time == topic.create_time);
    let created = subscribe(&one, "billing", v1::Subscription::default()).await.unwrap();
    publish(&one, "orders", None, &["a", "b", "c"]).await;
    let mut stream = Stream::open(&two, "billing", 2).await;
    let out = stream.at_least(2).await;

    let mut client = nodes::subscriptions(&one).await;
    let request = v1::PauseSubscriptionRequest { name: "billing".to_owned(), ..Default::default() };
    let paused = client.pause_subscription(request).await.unwrap().into_inner().subscription.unwrap();
    assert!(paused.paused && paused.create_time == created.create_time && paused.update_time != created.update_time);
    ack(&one, "billing", &out[..1]).await;
    nack(&one, "billing", &out[1..], false).await;
    pull(&one, "billing", 0).await;
    let status = get(&one, "billing").await.partition_status.remove(0);
    assert_eq!((status.position_offset, status.end_offset, status.redelivered_total), (Some(1), 3, 0));
    let consumers = Vec::from_iter(status.consumers.iter().map(|it| (it.kind(), it.node_id, it.address.as_str())));
    assert_eq!(consumers, [(v1::ConsumerKind::Stream, 2, "127.0.0.1"), (v1::ConsumerKind::Pull, 1, "127.0.0.1")]);
    assert_eq!(status.last_error, "no");

    let request = v1::ResumeSubscriptionRequest { name: "billing".to_owned(), ..Default::default() };
    client.resume_subscription(request).await.unwrap();
    assert_eq!(Vec::from_iter(pull(&one, "billing", 2).await.iter().map(|it| it.delivery_attempt)), [1, 1]);
    stream.close().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_topic_takes_the_retention_that_the_cluster_sets() {
    let cluster = Cluster::start_one_with(&["retention.age_ms=1h", "retention.partition_bytes=1000"]).await;
    let mut client = nodes::topics(&cluster.place(1).client).await;
    let own = v1::Retention { age: None, bytes: Some(5), messages: None };
    for (name, topic, expected) in [
        ("plain", v1::Topic::default(), (Some(3_600), Some(1_000))),
        ("keyed", v1::Topic { keyed: true, ..Default::default() }, (None, None)),
        ("own", v1::Topic { retention: Some(own), ..Default::default() }, (None, Some(5))),
        (
            "mixed",
            v1::Topic { retention: Some(own), default_limits: vec!["age".to_owned()], ..Default::default() },
            (Some(3_600), Some(5)),
        ),
    ] {
        let topic = Some(v1::Topic { name: name.to_owned(), ..topic });
        let created = client.create_topic(v1::CreateTopicRequest { topic, request_id: String::new() }).await.unwrap();
        let retention = created.into_inner().topic.unwrap().retention.unwrap();
        assert_eq!((retention.age.map(|age| age.seconds), retention.bytes), expected, "{name}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_wait_while_their_topic_has_no_leader_and_then_arrive_once() {
    let mut cluster = Cluster::start(3).await;
    let holder = create_unreplicated(&cluster.place(1).client, "dead", 1).await[0];
    let address = cluster.place(1 + holder % 3).client;
    create(&address, "orders", 1).await;
    subscribe(&address, "billing", v1::Subscription::default()).await.unwrap();
    publish(&address, "orders", None, &["a", "b"]).await;
    cluster.stop_node(holder).await;
    nack(&address, "billing", &pull(&address, "billing", 2).await, true).await;

    // This publish fails once the node has given up waiting for a leader. By then the first attempt to publish the dead
    // letters has failed too, so they need a retry.
    let request = v1::PublishRequest { topic: "dead".to_owned(), partition: Some(0), messages: vec![message("c")] };
    let mut response = nodes::publisher(&address).await.publish(request).await.unwrap().into_inner();
    nodes::published(response.results.remove(0)).unwrap_err();
    await_waiting_dead_letters(&address, 2).await;

    cluster.start_node(holder).await;
    await_waiting_dead_letters(&address, 0).await;
    let mut arrived = nodes::texts(&dead_letters(&address, 2).await);
    arrived.sort();
    assert_eq!(arrived, ["a", "b"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_dead_letters_are_published_in_batches_in_their_order_and_without_a_deleted_one() {
    let mut cluster = Cluster::start(3).await;
    let holder = create_unreplicated(&cluster.place(1).client, "dead", 1).await[0];
    let address = cluster.place(1 + holder % 3).client;
    create(&address, "orders", 1).await;
    subscribe(&address, "billing", v1::Subscription::default()).await.unwrap();
    let mut data = Vec::from_iter((0..100).map(|number| format!("{number:02}")));
    let published = publish(&address, "orders", None, &Vec::from_iter(data.iter().map(String::as_str))).await;
    cluster.stop_node(holder).await;
    nack(&address, "billing", &pull(&address, "billing", 100).await, true).await;
    let mut messages = v1::message_service_client::MessageServiceClient::new(nodes::channel(&address).await);
    let message_ids = vec![published[50].message_id.clone()];
    messages.delete_messages(v1::DeleteMessagesRequest { message_ids }).await.unwrap();
    data.remove(50);

    cluster.start_node(holder).await;
    await_waiting_dead_letters(&address, 0).await;
    assert_eq!(nodes::texts(&dead_letters(&address, 99).await), data);
    let batches = crate::merging::batches(&address, "dead").await;
    assert_eq!(batches, 4, "the first letter goes alone, as does the one after the deleted one");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_arrive_once_although_their_topic_grows_while_they_are_retried() {
    let mut cluster = Cluster::start(3).await;
    let holder = create_unreplicated(&cluster.place(1).client, "dead", 1).await[0];
    let address = cluster.place(1 + holder % 3).client;
    create(&address, "orders", 1).await;
    subscribe(&address, "billing", v1::Subscription::default()).await.unwrap();
    publish(&address, "orders", None, &["a", "b"]).await;
    cluster.stop_node(holder).await;
    nack(&address, "billing", &pull(&address, "billing", 2).await, true).await;
    await_waiting_dead_letters(&address, 2).await;
    nodes::grow(&address, "dead", 4).await;

    cluster.start_node(holder).await;
    await_waiting_dead_letters(&address, 0).await;
    let mut arrived = nodes::texts(&dead_letters(&address, 2).await);
    arrived.sort();
    assert_eq!(arrived, ["a", "b"], "and no probe was stored");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_partition_without_a_leader_does_not_stop_the_redrive_of_an_earlier_one() {
    let mut cluster = Cluster::start(3).await;
    let holder = create_unreplicated(&cluster.place(1).client, "dead", 1).await[0];
    let address = cluster.place(holder).client;
    create(&address, "orders", 1).await;
    subscribe(&address, "billing", v1::Subscription::default()).await.unwrap();
    publish(&address, "orders", None, &["a", "b"]).await;
    nack(&address, "billing", &pull(&address, "billing", 2).await, true).await;
    dead_letters(&address, 2).await;

    // Both dead letters are in partition 0, because the other partitions are added afterwards.
    nodes::grow(&address, "dead", 3).await;
    let other_holder = eventually("another node has a partition", async || {
        let request = v1::GetTopicRequest { name: "dead".to_owned() };
        let topic = nodes::topics(&address).await.get_topic(request).await.ok()?.into_inner().topic?;
        topic.partition_status.into_iter().flat_map(|status| status.replica_node_ids).find(|node| *node != holder)
    })
    .await;

    let request = v1::RedriveDeadLettersRequest { name: "billing".to_owned(), max_messages: 1, ..Default::default() };
    let mut client = nodes::subscriptions(&address).await;
    assert_eq!(client.redrive_dead_letters(request.clone()).await.unwrap().into_inner().redriven, 1);

    cluster.stop_node(other_holder).await;
    let page = eventually("partition 0 is redriven", async || {
        nodes::subscriptions(&address).await.redrive_dead_letters(request.clone()).await.ok()
    })
    .await
    .into_inner();
    assert_eq!(page.redriven, 1);
    assert_eq!(page.next_page_token, "redrive:1", "the token has no ends, because one of them can't be read");
    drop(client);
    cluster.stop().await;
}

/// Waits until the status of `billing` shows this many unpublished dead letters in its only partition.
async fn await_waiting_dead_letters(address: &str, count: u64) {
    eventually(&format!("{count} dead letters are waiting"), async || {
        let status = get(address, "billing").await.partition_status.remove(0);
        (!status.unavailable && status.dead_letters_waiting == count).then_some(())
    })
    .await;
}
