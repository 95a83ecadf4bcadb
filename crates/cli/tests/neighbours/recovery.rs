//! The owner of a topic or a schema can always remove its data, whatever other teams have attached to it, and even when
//! a limit is reached.

use serde_json::{Value, json};

use crate::support::eventually;
use crate::teams::Teams;

#[test]
fn a_revoked_teams_snapshot_no_longer_retains_jobs_and_the_queues_owner_can_delete_it() {
    let teams = Teams::start(1);
    teams.by("a.lead", "topic create a.jobs --queue --retention-messages 3").ok();
    teams.by("a.lead", "subscription create a.workers --topic a.jobs").ok();
    teams.by("a.lead", "access grant key:b.lead reader --on a.jobs").ok();
    teams.call("b", "PUT", "projects/b/subscriptions/peek", &json!({"topic": "projects/a/topics/jobs"}));
    let snapshot = "projects/b/snapshots/before";
    let from = json!({"subscription": "projects/b/subscriptions/peek"});
    assert_eq!(teams.call("b", "PUT", snapshot, &from)["name"], snapshot);
    teams.by("a.lead", "subscription delete b.peek").ok();
    teams.by("admin", "access grant key:b.lead subscriber --on *").ok();
    teams.by("a.lead", "pub a.jobs 1 2 3").ok();
    teams.by("a.lead", "sub a.workers --count 3").ok();
    let cleanup = || teams.call("a", "GET", "topics/a.jobs", &Value::Null).to_string();
    eventually("the owner sees what holds its jobs", || cleanup().contains("b.before").then_some(()));

    teams.by("admin", "access revoke key:b.lead subscriber").ok();
    teams.by("a.lead", "access revoke key:b.lead reader").ok();
    teams.by("a.lead", "pub a.jobs 4 5 --timeout 60s").ok();
    eventually("the snapshot holds nothing", || (!cleanup().contains("b.before")).then_some(()));
    let listed = || teams.call("a", "GET", "projects/a/topics/jobs/snapshots", &Value::Null).to_string();
    assert!(listed().contains("before"), "{}", listed());
    assert_eq!(teams.call("a", "DELETE", snapshot, &Value::Null), json!({}));
    assert!(!listed().contains("before"));
}

#[test]
fn a_team_that_loses_access_to_a_schema_keeps_enforcing_its_old_revisions_and_cannot_block_its_deletion() {
    let teams = Teams::start(1);
    let put = |field: &str| {
        let file = teams.0.user().home().join("order.json");
        std::fs::write(&file, json!({"type": "object", "required": [field]}).to_string()).unwrap();
        teams.by("a.lead", &format!("schema put a.order {} --force", file.display())).ok();
    };
    put("total");
    teams.by("a.lead", "access grant key:b.lead reader --on a.order").ok();
    for (key, topic) in [("a.lead", "a.orders"), ("b.lead", "b.orders"), ("b.lead", "b.later"), ("admin", "b.told")] {
        teams.by(key, &format!("topic create {topic} --partitions 1")).ok();
        teams.by(key, &format!("schema attach a.order {topic}")).ok();
    }
    teams.by("a.lead", "access revoke key:b.lead reader").ok();
    let encoding = json!({"topic": {"schemaSettings": {"encoding": "JSON"}}, "updateMask": "schemaSettings.encoding"});
    let renewed = teams.call("b", "PATCH", "projects/b/topics/orders", &encoding);
    assert_eq!(renewed["error"]["code"], 403, "{renewed}");
    put("secret");
    teams.by("a.lead", "pub a.orders {}").fails(1, &["secret"]);
    teams.by("b.lead", "pub b.told {}").fails(1, &["secret"]);
    assert!(!teams.by("b.lead", "pub b.orders {}").fails(1, &["total"]).err.contains("secret"));

    teams.by("a.lead", "schema detach a.orders").ok();
    teams.by("a.lead", "schema delete a.order").fails(1, &["enforces"]);
    teams.by("admin", "schema detach b.told").ok();
    teams.by("a.lead", "schema delete a.order").ok();
    teams.by("b.lead", r#"pub b.later {"total":1}"#).ok();
    teams.by("b.lead", "pub b.later {}").fails(1, &["SCHEMA_VIOLATION"]);
}

#[test]
fn a_team_at_its_storage_quota_can_delete_keys_and_drain_its_queue() {
    let teams = Teams::start(1);
    teams.by("a.lead", "kv create a.store").ok();
    teams.by("a.lead", "topic create a.jobs --queue").ok();
    teams.by("a.lead", "subscription create a.workers --topic a.jobs").ok();
    teams.by("a.lead", "pub a.jobs 1 2").ok();
    teams.by("a.lead", "kv put a.store key value").ok();
    teams.by("admin", "access quota set a.* --storage 1").ok();
    eventually("the quota is used up", || {
        teams.by("a.lead", "kv put a.store other value --timeout 1s").err.contains("RATE_LIMITED").then_some(())
    });
    teams.by("a.lead", "kv delete a.store key").ok();
    assert_ne!(teams.by("a.lead", "kv get a.store key").code, Some(0));
    let stored = || teams.by("a.lead", "read a.store --from earliest --exit -o json").ok().text();
    let before = stored();
    teams.by("a.lead", "kv delete a.store absent").ok();
    assert_eq!(stored(), before, "a deletion that frees nothing stores nothing");
    assert_eq!(teams.by("a.lead", "sub a.workers --count 2 -o raw").ok().text(), "1\n2\n");
}
