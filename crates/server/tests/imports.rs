//! `ImportMetadata` refuses the commands that would damage the cluster's metadata, but accepts whatever a source has
//! stored.

#![allow(clippy::unwrap_used)]

use quorate_model::meta::catalog::ResourceChange;
use quorate_model::meta::cleanup::CleanupChange;
use quorate_model::meta::import::{ImportChange, ImportCommand, Origin};
use quorate_model::meta::kafka_settings::{CLEANUP_POLICY, KafkaSettings};
use quorate_model::{
    ClusterId, DeadLetterPolicy, GroupId, MetaCommand, NewSubscription, NewTopic, Offset, Retention, RetryPolicy,
    TopicId,
};
use quorate_proto::v1;
use quorate_proto::v1::archive_service_client::ArchiveServiceClient;

use crate::diagnostics::wait_for_finding;
use crate::nodes::{self, Cluster, channel, create, refusal};

/// Starts a node, and waits until its cluster has the id that an import needs.
async fn start_target() -> Cluster {
    let cluster = Cluster::start(1).await;
    nodes::watch_until(&cluster.place(1).client, |map| !map.cluster_id.is_empty()).await;
    cluster
}

/// Sends a command. The error is the reason of its refusal.
async fn import(address: &str, command: ImportCommand) -> Result<(), String> {
    let request = v1::ImportMetadataRequest { command: MetaCommand::Import(Box::new(command)).encode() };
    let response = ArchiveServiceClient::new(channel(address).await).import_metadata(request).await;
    response.map(drop).map_err(|status| refusal(&status).1)
}

fn begin(name: &str, id: TopicId, keeps_id: bool) -> ImportCommand {
    let topic = NewTopic {
        time_ms: 0,
        request_id: String::new(),
        name: name.parse().unwrap(),
        partitions: 1,
        replication_factor: Some(1),
        retention: Retention::UNLIMITED,
        max_message_bytes: 1,
        labels: [].into(),
    };
    let origin = Origin { cluster: ClusterId::new(7), group: GroupId::new(1), until_ms: None };
    ImportCommand::Begin { topic, id, keeps_id, origin }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_imported_topic_keeps_only_an_id_that_leaves_room_for_later_topics() {
    let cluster = start_target().await;
    let address = cluster.place(1).client;

    for id in [(1 << 50) + 1, (1 << 51) - 1].map(TopicId::new) {
        assert_eq!(import(&address, begin("orders", id, true)).await.unwrap_err(), "IMPORT_REFUSED");
    }
    import(&address, begin("renamed", TopicId::new((1 << 51) - 1), false)).await.unwrap();
    import(&address, begin("orders", TopicId::new(1 << 50).keyed(), true)).await.unwrap();

    // A topic whose id had reached the flag bits couldn't get more partitions.
    create(&address, "later", 1).await;
    nodes::grow(&address, "later", 2).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_cannot_retire_a_topic_without_a_change_of_the_catalog() {
    let cluster = start_target().await;
    let address = cluster.place(1).client;
    let id = TopicId::new(9);
    import(&address, begin("orders", id, true)).await.unwrap();

    let retirement = ImportChange::Resource(ResourceChange::RetireTopic("orders".parse().unwrap()));
    assert_eq!(import(&address, ImportCommand::Change(id, retirement)).await.unwrap_err(), "INVALID_ARGUMENT");
    cluster.stop().await;
}

/// Imports the topics `a`, `b` and the compacted `table`. The subscriptions `a-to-b` and `b-to-a` form a cycle of
/// dead-letter policies, and `a-to-table` sends its dead letters to `table`.
async fn import_risky_dead_letter_policies(address: &str) {
    let [a, b, table] = [9, 10, 11].map(TopicId::new);
    for (name, id) in [("a", a), ("b", b), ("table", table)] {
        import(address, begin(name, id, true)).await.unwrap();
    }

    for (name, from, to) in [("a-to-b", a, b), ("b-to-a", b, a), ("a-to-table", a, table)] {
        let new = NewSubscription {
            time_ms: 0,
            request_id: String::new(),
            name: name.parse().unwrap(),
            topic: from,
            start: vec![Offset::ZERO],
            ack_deadline_ms: 30_000,
            retry: RetryPolicy::default(),
            dead_letter: Some(DeadLetterPolicy { topic: to, max_attempts: 5 }),
            ordered: false,
            filter: String::new(),
            labels: [].into(),
        };
        let creation = ImportChange::Resource(ResourceChange::CreateSubscription(new));
        import(address, ImportCommand::Change(from, creation)).await.unwrap();
    }

    let policy = KafkaSettings([(CLEANUP_POLICY.to_owned(), "compact".to_owned())].into());
    let compaction = CleanupChange { compacts: Some(true), ..CleanupChange::default() };
    import(address, ImportCommand::Change(table, ImportChange::Cleanup(compaction, Some(policy)))).await.unwrap();

    for id in [a, b, table] {
        import(address, ImportCommand::Finish(id, 1)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_dead_letter_policies_that_would_now_be_refused_are_copied_reported_and_can_be_sent_again() {
    let cluster = start_target().await;
    let address = cluster.place(1).client;
    import_risky_dead_letter_policies(&address).await;
    wait_for_finding(&address, "dead_letters_at_risk", true).await;

    let mut subscriptions = nodes::subscriptions(&address).await;
    for (name, topic, letters) in [("b-to-a", "b", "a"), ("a-to-table", "a", "table")] {
        let definition = |name: &str| {
            let policy = v1::DeadLetterPolicy { topic: letters.to_owned(), max_delivery_attempts: Some(3) };
            let topic = topic.to_owned();
            Some(v1::Subscription {
                name: name.to_owned(),
                topic,
                dead_letter_policy: Some(policy),
                ..Default::default()
            })
        };
        let update = v1::UpdateSubscriptionRequest { subscription: definition(name), ..Default::default() };
        subscriptions.update_subscription(update).await.unwrap();

        for (name, reason) in [(name, "SUBSCRIPTION_EXISTS"), ("new", "INVALID_ARGUMENT")] {
            let creation = v1::CreateSubscriptionRequest { subscription: definition(name), ..Default::default() };
            assert_eq!(refusal(&subscriptions.create_subscription(creation).await.unwrap_err()).1, reason);
        }
    }

    let mut topics = nodes::topics(&address).await;
    let table = v1::Topic { name: "table".to_owned(), compaction: Some(Default::default()), ..Default::default() };
    topics.update_topic(v1::UpdateTopicRequest { topic: Some(table), ..Default::default() }).await.unwrap();
    topics.compact_topic(v1::CompactTopicRequest { name: "table".to_owned() }).await.unwrap();
    cluster.stop().await;
}
