//! `cluster.hold_upgrade` keeps the cluster at its old feature level, so that nodes can go back to the older version
//! until the upgrade is finished. A node that reports an older level stands for the older version.

#![allow(clippy::unwrap_used)]

use quorate_model::FEATURE_LEVEL;
use quorate_proto::v1;
use quorate_proto::v1::schedule_service_client::ScheduleServiceClient;
use quorate_proto::v1::schema_service_client::SchemaServiceClient;

use crate::access::access;
use crate::nodes::{self, Cluster, clusters, refusal};

/// The level of 0.3.0. It lacks the features that these tests expect a held upgrade to refuse.
const OLDER: u32 = 4;
const HOLD: &[&str] = &["cluster.hold_upgrade=true"];

async fn restart(cluster: &mut Cluster, id: u64, level: u32) {
    if cluster.nodes.contains_key(&id) {
        cluster.stop_node(id).await;
    }
    cluster.start_node_of_level_with(id, level, if level == OLDER { &[] } else { HOLD }).await;
    nodes::ready(&cluster.place(id).client).await;
}

/// The cluster's level, and whether it is held.
async fn level(address: &str) -> (u32, bool) {
    let status = clusters(address).await.get_status(v1::GetStatusRequest {}).await.unwrap().into_inner();
    (status.feature_level, status.upgrade_held)
}

/// Finishes the upgrade. Returns the new feature level, or the message of the refusal.
async fn finish(address: &str) -> Result<u32, String> {
    nodes::eventually("the metadata has a leader", async || {
        match clusters(address).await.finish_upgrade(v1::FinishUpgradeRequest {}).await {
            Ok(finished) => Some(Ok(finished.into_inner().feature_level)),
            Err(status) => (refusal(&status).1 == "NOT_YET_SUPPORTED").then(|| Err(status.message().to_owned())),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_can_return_to_the_older_version_until_a_held_upgrade_is_finished() {
    let mut cluster = Cluster::prepare(3);
    for id in 1..=3 {
        cluster.start_node_of_level(id, OLDER).await;
    }
    let address = cluster.place(1).client;
    nodes::watch_until(&address, |map| map.nodes.len() == 3 && !map.cluster_id.is_empty()).await;
    for id in 1..=3 {
        restart(&mut cluster, id, FEATURE_LEVEL).await;
    }
    assert_eq!(level(&address).await, (OLDER, true));
    let of_new_level = async || access(&address).await.restrict_push_secrets(v1::RestrictPushSecretsRequest {}).await;
    assert!(of_new_level().await.unwrap_err().message().contains("`quorate cluster finish-upgrade`"));
    let schedule = v1::Schedule { name: "s".into(), topic: "t".into(), cron: "@daily".into(), ..Default::default() };
    let mut schedules = ScheduleServiceClient::new(nodes::channel(&address).await);
    let refused = schedules.put_schedule(v1::PutScheduleRequest { schedule: Some(schedule), ..Default::default() });
    assert_eq!(refusal(&refused.await.unwrap_err()).1, "NOT_YET_SUPPORTED");

    cluster.stop_node(3).await;
    assert!(finish(&address).await.unwrap_err().contains("nodes 3 don't answer"));
    restart(&mut cluster, 3, OLDER).await;
    let is_older = async || finish(&address).await.unwrap_err().contains("nodes 3 run an older version").then_some(());
    nodes::eventually("node 3 is named as older", is_older).await;
    assert_eq!(level(&address).await, (OLDER, true));

    restart(&mut cluster, 3, FEATURE_LEVEL).await;
    let finished = nodes::eventually("all nodes answer", async || finish(&address).await.ok()).await;
    assert_eq!((finished, level(&address).await), (FEATURE_LEVEL, (FEATURE_LEVEL, false)));
    of_new_level().await.unwrap();

    // The setting can stay, and finishing again changes nothing.
    restart(&mut cluster, 2, FEATURE_LEVEL).await;
    assert_eq!((finish(&address).await, level(&address).await), (Ok(FEATURE_LEVEL), (FEATURE_LEVEL, false)));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_has_no_upgrade_to_hold() {
    let cluster = Cluster::start_one_with(HOLD).await;
    assert_eq!(level(&cluster.place(1).client).await, (FEATURE_LEVEL, false));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_has_the_feature_level_of_its_oldest_initial_voter() {
    for older in 1..=3 {
        let mut cluster = Cluster::prepare(3);
        for id in 1..=3 {
            cluster.start_node_of_level(id, if id == older { OLDER } else { FEATURE_LEVEL }).await;
        }
        let address = cluster.place(1).client;
        nodes::watch_until(&address, |map| map.nodes.len() == 3 && !map.cluster_id.is_empty()).await;
        assert_eq!(level(&address).await, (OLDER, false), "node {older} is older");
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hold_upgrade_on_a_single_joined_node_holds_the_upgrade_of_the_whole_cluster() {
    let mut cluster = Cluster::prepare(1);
    cluster.start_node_of_level(1, OLDER).await;
    let address = cluster.place(1).client;
    nodes::watch_until(&address, |map| !map.cluster_id.is_empty()).await;
    cluster.join().await;
    restart(&mut cluster, 2, OLDER).await;
    cluster.stop_node(1).await;
    cluster.start_node(1).await;
    nodes::ready(&address).await;

    restart(&mut cluster, 2, FEATURE_LEVEL).await;
    let is_held = async || (level(&address).await == (OLDER, true)).then_some(());
    nodes::eventually("the upgrade is held", is_held).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schema_that_an_older_node_cannot_compile_waits_for_the_upgrade() {
    let mut cluster = Cluster::prepare(3);
    for id in 1..=3 {
        cluster.start_node_of_level(id, OLDER).await;
    }
    let address = cluster.place(1).client;
    nodes::watch_until(&address, |map| map.nodes.len() == 3 && !map.cluster_id.is_empty()).await;
    restart(&mut cluster, 1, FEATURE_LEVEL).await;
    let put = async |definition: &str, compatibility: v1::SchemaCompatibility| {
        let name = "order".to_owned();
        let definition = definition.to_owned();
        let compatibility = compatibility.into();
        let r#type = v1::SchemaType::ProtocolBuffer.into();
        let request = v1::PutSchemaRequest { name, r#type, definition, compatibility, ..Default::default() };
        nodes::eventually("the metadata has a leader", async || {
            match SchemaServiceClient::new(nodes::channel(&address).await).put_schema(request.clone()).await {
                Ok(_) => Some(true),
                Err(status) => (refusal(&status).1 == "NOT_YET_SUPPORTED").then_some(false),
            }
        })
        .await
    };
    let basic = "message Order {}";
    let with_two = "message Order {} message Item {}";
    assert!(put(basic, v1::SchemaCompatibility::Full).await);
    assert!(!put(basic, v1::SchemaCompatibility::Backward).await);
    assert!(!put(with_two, v1::SchemaCompatibility::Full).await);

    for id in 2..=3 {
        restart(&mut cluster, id, FEATURE_LEVEL).await;
    }
    nodes::eventually("all nodes answer", async || finish(&address).await.ok()).await;
    assert!(put(with_two, v1::SchemaCompatibility::Backward).await);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schema_that_a_node_of_level_5_cannot_compile_waits_for_level_6() {
    let mut cluster = Cluster::prepare(1);
    cluster.start_node_of_level(1, 5).await;
    let address = cluster.place(1).client;
    nodes::ready(&address).await;
    nodes::eventually("the level is 5", async || (level(&address).await.0 == 5).then_some(())).await;

    let is_accepted = async |r#type: v1::SchemaType, definition: &str| {
        let request = v1::PutSchemaRequest {
            name: r#type.as_str_name().to_lowercase(),
            r#type: r#type.into(),
            definition: definition.to_owned(),
            // The field `compatibility` needs level 5. That must not lower the level that the definition needs.
            compatibility: v1::SchemaCompatibility::Backward.into(),
            ..Default::default()
        };
        nodes::eventually("the metadata has a leader", async || {
            match SchemaServiceClient::new(nodes::channel(&address).await).put_schema(request.clone()).await {
                Ok(_) => Some(true),
                Err(status) => (refusal(&status).1 == "NOT_YET_SUPPORTED").then_some(false),
            }
        })
        .await
    };
    let importing = "import 'schema.proto'; message Order {}";
    let snowplow = r#"{"type": "object",
        "$schema": "http://iglucentral.com/schemas/com.snowplowanalytics.self-desc/schema/jsonschema/1-0-0#"}"#;
    assert!(is_accepted(v1::SchemaType::ProtocolBuffer, "import 'other.proto'; message Order {}").await);
    assert!(!is_accepted(v1::SchemaType::ProtocolBuffer, importing).await);
    assert!(!is_accepted(v1::SchemaType::JsonSchema, snowplow).await);

    restart(&mut cluster, 1, FEATURE_LEVEL).await;
    nodes::eventually("the upgrade is finished", async || finish(&address).await.ok()).await;
    assert!(is_accepted(v1::SchemaType::ProtocolBuffer, importing).await);
    assert!(is_accepted(v1::SchemaType::JsonSchema, snowplow).await);
    cluster.stop().await;
}
