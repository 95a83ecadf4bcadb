//! Every setting of a topic, through a restart, a restore and a mirror.

#![allow(clippy::unwrap_used)]

use serde_json::{Map, Value};

use crate::kafka_topics;
use crate::support::{Cluster, eventually, shell};

const NO_SETTINGS: [&str; 6] = ["name", "topic_id", "etag", "create_time", "update_time", "partition_status"];

/// All settings that `topic get` shows, so that this test notices a new one. `None` if the topic doesn't exist.
fn settings(cluster: &Cluster, topic: &str) -> Option<Map<String, Value>> {
    let mut fields = cluster.line(&format!("topic get {topic} -o json")).objects().pop()?.as_object()?.clone();
    fields.retain(|name, _| !NO_SETTINGS.contains(&name.as_str()));
    Some(fields)
}

#[test]
fn every_topic_setting_survives_a_restart_a_restore_and_a_mirror() {
    let source = Cluster::start(2);
    let target = Cluster::start(2);
    let changeable = |number: u32| {
        format!(
            "--retention {number}d --retention-bytes {number}GiB --retention-messages {number}000 \
             --max-message-bytes {number}KiB --deduplication-window {number}h --label round={number} \
             --retention-acknowledged {number}h"
        )
    };
    let fixed = "--keyed --partitioner murmur2 --partitions 2 --replication-factor 2";
    source.line(&format!("topic create all {fixed} {}", changeable(2))).ok();
    kafka_topics::set(&source, "all", "message.timestamp.type", "LogAppendTime");
    source.line("topic create plain").ok();
    let created = settings(&source, "all").unwrap();
    assert!(created.contains_key("partitioner") && created.contains_key("kafka_settings"), "{created:?}");
    for (name, default) in settings(&source, "plain").unwrap() {
        assert_ne!(created[&name], default, "this test must set {name}");
    }
    let has = |cluster, topic, expected| (settings(cluster, topic).as_ref() == Some(expected)).then_some(());

    source.line("dev kill all").ok();
    source.line("dev restart all").ok();
    source.wait_healthy();
    eventually("the settings are recovered", || has(&source, "all", &created));
    shell(&source, source.user().home(), "quorate backup create b; quorate restore b --topic all --as restored");
    eventually("the settings are restored", || has(&source, "restored", &created));
    let _mirror =
        target.background(&format!("mirror run --sync-every 1s --from {}", source.servers().join(",")), "log");
    eventually("the settings are mirrored", || has(&target, "all", &created));

    source.line(&format!("topic update all {}", changeable(3))).ok();
    kafka_topics::set(&source, "all", "message.timestamp.type", "CreateTime");
    let updated = settings(&source, "all").unwrap();
    assert_eq!(updated.iter().filter(|(name, value)| created[*name] != **value).count(), 6, "{updated:?}");
    eventually("the changes are mirrored", || has(&target, "all", &updated));
}
