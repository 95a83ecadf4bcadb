//! `Pull` returns one message per key of an ordered subscription, and its wait has a limit.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use quorate_consensus::RaftGroup;
use quorate_model::{GroupId, Replica};
use quorate_proto::v1;
use quorate_proto::v1::retry_policy::{Backoff, Immediate};
use tonic::Request;

use crate::nodes::stream::{ids, subscribers, texts};
use crate::nodes::{self, Cluster, create, message, refusal};
use crate::transactions::subscribe;

fn request(subscription: &str, wait: Duration) -> v1::PullRequest {
    let subscription = subscription.to_owned();
    let wait = wait.try_into().ok();
    v1::PullRequest { subscription, max_messages: 10, wait, ..Default::default() }
}

async fn pull(address: &str, subscription: &str, wait: Duration) -> Vec<v1::Delivery> {
    subscribers(address).await.pull(request(subscription, wait)).await.unwrap().into_inner().deliveries
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ordered_pull_gets_one_message_per_key_and_a_nack_loses_none() {
    let cluster = Cluster::start(3).await;
    create(&cluster.place(1).client, "accounts", 1).await;
    // Two of the three nodes forward the pulls.
    for node in 1..=3 {
        let address = cluster.place(node).client;
        let name = format!("balances-{node}");
        let retry_policy = Some(v1::RetryPolicy { backoff: Some(Backoff::Immediate(Immediate {})) });
        let topic = "accounts".to_owned();
        let ordered = true;
        let subscription = v1::Subscription { name: name.clone(), topic, ordered, retry_policy, ..Default::default() };
        let created = v1::CreateSubscriptionRequest { subscription: Some(subscription), ..Default::default() };
        nodes::subscriptions(&address).await.create_subscription(created).await.unwrap();
        // Publish more messages of the key `a` than one pull takes. They must not hide the message of the key `b`.
        let events = (0..12).map(|number| format!("a{number}")).chain(["b0".to_owned()]);
        let messages =
            events.map(|data| v1::Message { ordering_key: data[..1].to_owned(), ..message(&data) }).collect();
        let publish = v1::PublishRequest { topic: "accounts".to_owned(), partition: None, messages };
        nodes::publisher(&address).await.publish(publish).await.unwrap();

        let mut first = Vec::new();
        while first.len() < 2 {
            first.extend(pull(&address, &name, nodes::TEST_TIMEOUT).await);
        }
        assert_eq!(Vec::from_iter(texts(&first)), ["a0", "b0"]);
        assert_eq!(pull(&address, &name, Duration::ZERO).await, []);
        let mut client = subscribers(&address).await;
        let nack = Some(v1::Nack { ack_ids: ids(&first[..1]), ..Default::default() });
        client.nack(v1::NackRequest { subscription: name.clone(), nack }).await.unwrap();
        for (expected, attempt) in [("a0", 2), ("a1", 1), ("a2", 1)] {
            let next = pull(&address, &name, nodes::TEST_TIMEOUT).await;
            assert_eq!(Vec::from_iter(texts(&next)), [expected]);
            assert_eq!(next[0].delivery_attempt, attempt);
            let ack = v1::AcknowledgeRequest { subscription: name.clone(), ack_ids: ids(&next) };
            client.acknowledge(ack).await.unwrap();
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pull_whose_wait_exceeds_the_calls_deadline_returns_an_empty_response_in_time() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    subscribe(&address, "orders", "billing").await;
    let mut request = Request::new(request("billing", Duration::from_secs(30)));
    request.set_timeout(Duration::from_secs(1));
    assert_eq!(subscribers(&address).await.pull(request).await.unwrap().into_inner().deliveries, []);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_pull_fails_with_draining_when_its_node_stops() {
    let mut cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    subscribe(&address, "orders", "billing").await;
    let mut client = subscribers(&address).await;
    let waiting = tokio::spawn(async move { client.pull(request("billing", Duration::from_secs(30))).await });
    nodes::eventually("the pull is attached", async || {
        let request = v1::GetSubscriptionRequest { name: "billing".to_owned(), without_status: false };
        let found = nodes::subscriptions(&address).await.get_subscription(request).await.unwrap().into_inner();
        (found.subscription?.partition_status[0].subscribers > 0).then_some(())
    })
    .await;
    cluster.stop_node(1).await;
    assert_eq!(refusal(&waiting.await.unwrap().unwrap_err()).1, "DRAINING");
}

/// Starts three nodes with the subscription `workers` of `jobs`, one of whose messages is in flight.
async fn with_held_message() -> Cluster {
    let cluster = Cluster::start(3).await;
    let address = cluster.place(1).client;
    create(&address, "jobs", 1).await;
    let name = "workers".to_owned();
    let topic = "jobs".to_owned();
    let ack_deadline = Duration::from_secs(600).try_into().ok();
    let subscription = Some(v1::Subscription { name, topic, ack_deadline, ..Default::default() });
    let created = v1::CreateSubscriptionRequest { subscription, ..Default::default() };
    nodes::subscriptions(&address).await.create_subscription(created).await.unwrap();
    only_new_arrives(&address, "held").await;
    cluster
}

async fn only_new_arrives(address: &str, data: &str) {
    nodes::publish_with_retries(address, "jobs", 0, data).await;
    assert_eq!(Vec::from_iter(texts(&pull(address, "workers", nodes::TEST_TIMEOUT).await)), [data]);
}

/// The leading replica of `jobs`, and the others.
async fn leader_and_others(cluster: &Cluster) -> (RaftGroup, Vec<Replica>) {
    let led = async || {
        let map = cluster.nodes[&1].groups().get(GroupId::METADATA)?.cluster_map()?.borrow().clone();
        let partition = map.topic("jobs")?.partitions[0].clone();
        let mut groups = cluster.nodes.values().filter_map(|node| node.groups().get(partition.group));
        let group = groups.find(|group| group.leadership().is_self)?;
        let others = Vec::from_iter(partition.replicas.into_iter().filter(|it| it.id != group.replica()));
        others
            .iter()
            .all(|it| cluster.nodes.values().all(|node| node.groups().reachable(it.node)))
            .then_some((group, others))
    };
    nodes::eventually("the partition has a leader", led).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pulled_message_stays_in_flight_through_two_simultaneous_transfers() {
    let cluster = with_held_message().await;
    for data in ["a", "b", "c"] {
        let (group, others) = leader_and_others(&cluster).await;
        let _ = tokio::join!(group.transfer_leader(Some(others[0].id)), group.transfer_leader(Some(others[1].id)));
        only_new_arrives(&cluster.place(others[1].node.get()).client, data).await;
    }
    cluster.stop().await;
}

/// The target either refuses the transfer, so that the third replica takes over, or wins its election and transfers the
/// leadership again as it stops.
#[tokio::test(flavor = "multi_thread")]
async fn a_pulled_message_stays_in_flight_if_the_target_of_a_transfer_stops() {
    let mut cluster = with_held_message().await;
    for data in ["a", "b", "c"] {
        let (group, others) = leader_and_others(&cluster).await;
        let target = others[0].node.get();
        let _ = tokio::join!(group.transfer_leader(Some(others[0].id)), cluster.stop_node(target));
        only_new_arrives(&cluster.place(others[1].node.get()).client, data).await;
        cluster.start_node(target).await;
        nodes::ready(&cluster.place(target).client).await;
    }
    cluster.stop().await;
}
