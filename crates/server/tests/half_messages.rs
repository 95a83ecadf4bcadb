//! A half message is stored invisibly until its sender decides to publish or to discard it. The topics that it names
//! can't be deleted until then. A decision reports how many of its messages haven't reached their topics yet.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use quorate_proto::v1;
use quorate_proto::v1::TransactionDecision::{Discard, Publish};
use quorate_proto::v1::transaction_service_client::TransactionServiceClient;
use tonic::{Request, Status};

use crate::leaderless::create_unreplicated;
use crate::nodes::{self, Cluster, create, read_from, refusal};
use crate::transactions::{commit, named, to};

/// Stores a half message for the topics `invoices` and `audit`, and returns its handle.
async fn hold(address: &str, check_topic: &str) -> String {
    let hold = Some(v1::Hold { check_topic: check_topic.to_owned(), ..Default::default() });
    let request = v1::CommitTransactionRequest { hold, ..named("", vec![to("invoices", "a"), to("audit", "a")]) };
    commit(address, request).await.unwrap().handle
}

async fn decide(
    address: &str,
    handle: &str,
    decision: v1::TransactionDecision,
) -> Result<v1::DecideTransactionResponse, Status> {
    let mut request =
        Request::new(v1::DecideTransactionRequest { handle: handle.to_owned(), decision: decision.into() });
    request.set_timeout(Duration::from_secs(3));
    let mut client = TransactionServiceClient::new(nodes::channel(address).await);
    client.decide_transaction(request).await.map(tonic::Response::into_inner)
}

async fn delete(address: &str, name: &str) -> Result<(), Status> {
    let request = v1::DeleteTopicRequest { name: name.to_owned(), request_id: String::new() };
    nodes::topics(address).await.delete_topic(request).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_topics_of_a_half_message_cannot_be_deleted_until_it_is_decided() {
    let cluster = Cluster::start(3).await;
    let address = cluster.place(1).client;
    for topic in ["invoices", "audit", "checks", "other"] {
        create(&address, topic, 1).await;
    }
    let handle = hold(&address, "checks").await;
    for node in 1..=3 {
        for topic in ["invoices", "audit", "checks"] {
            let (_, reason, facts) = refusal(&delete(&cluster.place(node).client, topic).await.unwrap_err());
            assert_eq!((reason.as_str(), &facts["handle"]), ("TOPIC_IN_USE", &handle), "{topic} at node {node}");
        }
    }
    delete(&address, "other").await.unwrap();
    decide(&address, &handle, Discard).await.unwrap();
    for topic in ["checks", "audit", "invoices"] {
        delete(&address, topic).await.unwrap();
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_half_message_whose_destination_was_replaced_during_an_outage_is_not_published() {
    let mut cluster = Cluster::start(3).await;
    let primary = create_unreplicated(&cluster.place(1).client, "invoices", 1).await[0];
    let address = cluster.place(1 + primary % 3).client;
    create(&address, "audit", 1).await;
    let handle = hold(&address, "").await;
    cluster.stop_node(primary).await;
    delete(&address, "audit").await.unwrap();
    create(&address, "audit", 1).await;
    cluster.start_node(primary).await;
    create(&address, "newer", 1).await;
    let address = cluster.place(primary).client;
    nodes::ready(&address).await;
    nodes::watch_until(&address, |map| map.topics.iter().any(|topic| topic.name == "newer")).await;

    let (_, reason, facts) = refusal(&decide(&address, &handle, Publish).await.unwrap_err());
    assert_eq!((reason.as_str(), facts["topic"].as_str()), ("TOPIC_NOT_FOUND", "audit"));
    assert_eq!(read_from(&address, "invoices", None).await.unwrap(), []);
    decide(&address, &handle, Discard).await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_decision_reports_the_messages_that_are_still_pending() {
    let mut cluster = Cluster::start(3).await;
    let destination = create_unreplicated(&cluster.place(1).client, "audit", 1).await[0];
    let address = cluster.place(1 + destination % 3).client;
    create(&address, "invoices", 1).await;
    let handle = hold(&address, "").await;
    cluster.stop_node(destination).await;
    for is_repeated in [false, true] {
        let decided = decide(&address, &handle, Publish).await.unwrap();
        assert_eq!((decided.duplicate, decided.pending), (is_repeated, 1));
    }
    cluster.start_node(destination).await;
    let has_arrived = async || decide(&address, &handle, Publish).await.ok().filter(|decided| decided.pending == 0);
    nodes::eventually("the message arrives", has_arrived).await;
    assert_eq!(read_from(&address, "audit", None).await.unwrap().len(), 1);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_half_message_whose_check_could_never_be_published_is_refused_and_not_stored() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    for topic in ["invoices", "checks"] {
        create(&address, topic, 1).await;
    }
    let checked = v1::Hold { check_topic: "checks".to_owned(), ..Default::default() };
    let minute = Some(prost_types::Duration { seconds: 60, nanos: 0 });
    let too_late = v1::Hold { check_after: minute, expire_after: minute, ..checked.clone() };
    // The message that the broker publishes to the check topic is the first message with two more attributes, which
    // would exceed the limit.
    let attributes = (1..quorate_model::limits::ATTRIBUTES_MAX).map(|n| (format!("a{n}"), "x".to_owned())).collect();
    let crowded = v1::Message { attributes, ..nodes::message("a") };
    for (options, message, expected) in [
        (too_late, nodes::message("a"), ("INVALID_ARGUMENT", "hold.check_after")),
        (checked, crowded, ("TOO_MANY_ATTRIBUTES", "hold.check_topic")),
    ] {
        let messages = vec![v1::TransactionMessage { message: Some(message), ..to("invoices", "") }];
        let request = v1::CommitTransactionRequest { hold: Some(options), ..named("", messages) };
        let (_, reason, facts) = refusal(&commit(&address, request).await.unwrap_err());
        assert_eq!((reason.as_str(), facts["field"].as_str()), expected);
    }
    assert_eq!(read_from(&address, "invoices", None).await.unwrap(), []);
    // A stored half message would keep both topics from being deleted.
    for topic in ["checks", "invoices"] {
        delete(&address, topic).await.unwrap();
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_half_message_expires_only_if_it_was_given_a_time() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    for topic in ["invoices", "audit", "offers"] {
        create(&address, topic, 1).await;
    }
    let handle = hold(&address, "").await;
    let for_a_day = Some(v1::Hold { expire_after: Duration::from_hours(24).try_into().ok(), ..Default::default() });
    let request = v1::CommitTransactionRequest { hold: for_a_day, ..named("", vec![to("offers", "a")]) };
    commit(&address, request).await.unwrap();

    cluster.step_clocks(Duration::from_hours(30 * 24));
    // A half message keeps its topics from being deleted.
    nodes::eventually("the offer expires", async || delete(&address, "offers").await.ok()).await;
    decide(&address, &handle, Publish).await.unwrap();
    assert_eq!(read_from(&address, "invoices", None).await.unwrap().len(), 1);
    cluster.stop().await;
}
