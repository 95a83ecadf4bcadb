//! Two teams share a closed cluster: neither reaches the other's data, nor uses up what both need.

#![allow(clippy::unwrap_used)]

use std::fs;

use crate::support::{Cluster, CommandOutput, eventually};

/// A closed cluster with the keys `admin`, `a.lead` and `b.lead`. The last two own `a.*` and `b.*`.
pub(crate) struct Teams(pub(crate) Cluster);

impl Teams {
    pub(crate) fn start(nodes: usize) -> Self {
        Self::close(Cluster::start(nodes))
    }

    /// Creates the keys in an open cluster, and closes it.
    pub(crate) fn close(cluster: Cluster) -> Self {
        let teams = Self(cluster);
        for (name, role, names) in [("admin", "admin", "*"), ("a.lead", "owner", "a.*"), ("b.lead", "owner", "b.*")] {
            let file = teams.file(name);
            teams.0.line(&format!("access key create {name} --role {role} --on {names} --file {file}")).ok();
        }
        teams.by("admin", "access mode closed").ok();
        teams
    }

    pub(crate) fn file(&self, key: &str) -> String {
        self.0.user().home().join(format!("{key}.key")).display().to_string()
    }

    pub(crate) fn key(&self, name: &str) -> String {
        fs::read_to_string(self.file(name)).unwrap().trim().to_owned()
    }

    pub(crate) fn by(&self, key: &str, line: &str) -> CommandOutput {
        self.0.line(&format!("--key-file {} {line}", self.file(key)))
    }

    fn messages(&self, topic: &str) -> String {
        self.by("admin", &format!("read {topic} --from earliest --exit -o raw")).ok().text()
    }

    pub(crate) fn wait_for(&self, topic: &str, text: &str) -> String {
        eventually(&format!("{text} is in {topic}"), || Some(self.messages(topic)).filter(|all| all.contains(text)))
    }
}

#[test]
fn revoking_a_grant_stops_subscriptions_and_routes_without_losing_messages() {
    let teams = Teams::start(3);
    for (key, topic) in [("a", "a.copy"), ("a", "a.out"), ("b", "b.orders"), ("b", "b.inbox"), ("b", "b.control")] {
        teams.by(&format!("{key}.lead"), &format!("topic create {topic} --partitions 1")).ok();
    }
    let grants = ["key:a.lead reader --on b.orders", "key:a.lead publisher --on b.inbox"];
    grants.iter().for_each(|grant| _ = teams.by("b.lead", &format!("access grant {grant}")).ok());
    teams.by("a.lead", "subscription create a.tap --topic b.orders").ok();
    teams.by("a.lead", "route create a.from-b --from b.orders --to a.copy").ok();
    teams.by("a.lead", "route create a.to-b --from a.out --to b.inbox").ok();
    teams.by("admin", "route create control --from b.orders --to b.control").ok();
    teams.by("b.lead", "pub b.orders shared").ok();
    let mut subscriber = teams.0.background(&format!("--key-file {} sub a.tap", teams.file("a.lead")), "tap.log");
    teams.wait_for("a.copy", "shared");
    eventually("the subscriber is connected", || {
        let status = teams.by("a.lead", "subscription get a.tap -o json").ok().object();
        (status["acknowledged_total"] == 1).then_some(())
    });

    grants.iter().for_each(|grant| _ = teams.by("b.lead", &format!("access revoke {grant}")).ok());
    assert_eq!(eventually("the open stream ends", || subscriber.0.try_wait().unwrap()).code(), Some(1));
    let stopped = "its owner key:a.lead lacks topics.read on b.orders";
    teams.by("a.lead", "sub a.tap --exit").fails(1, &[stopped, "quorate subscription adopt a.tap"]);
    teams.by("a.lead", "subscription adopt a.tap").fails(1, &["PERMISSION_DENIED"]);
    teams.by("a.lead", "pub a.out unwanted").ok();
    teams.by("b.lead", "pub b.orders secret").ok();
    teams.wait_for("b.control", "secret");
    assert!(teams.by("a.lead", "route get a.from-b").ok().text().contains(stopped));
    let diagnosis = teams.by("admin", "diagnose --watch 1s");
    assert_eq!(diagnosis.text().matches(" is stopped: ").count(), 3, "{}", diagnosis.text());
    assert_eq!((teams.messages("a.copy"), teams.messages("b.inbox")), ("shared\n".to_owned(), String::new()));

    // The owner of a topic sees and removes what is attached to it, and nothing else.
    let listed = teams.by("b.lead", "subscription ls").ok().text();
    assert!(listed.contains("a.tap") && teams.by("b.lead", "route ls").ok().text().contains("a.to-b"), "{listed}");
    teams.by("a.lead", "subscription create a.own --topic a.out").ok();
    teams.by("b.lead", "subscription delete a.own").fails(1, &["PERMISSION_DENIED"]);
    teams.by("b.lead", "subscription delete a.tap").ok();

    teams.by("b.lead", &format!("access grant {}", grants[0])).ok();
    assert_eq!(teams.wait_for("a.copy", "secret"), "shared\nsecret\n");
    assert!(teams.by("admin", "subscription adopt a.to-b").ok().text().contains("key:admin"));
    assert_eq!(teams.wait_for("b.inbox", "unwanted"), "unwanted\n");
    assert!(teams.wait_for("_audit", "adopted").contains("route; reads b.orders; publishes to a.copy"));
}

#[test]
fn teams_are_isolated_in_transaction_ids_source_attributes_keys_and_quotas() {
    let teams = Teams::start(1);
    for (key, topic) in [("a", "a.dead"), ("a", "a.own"), ("b", "b.orders"), ("b", "b.shared")] {
        teams.by(&format!("{key}.lead"), &format!("topic create {topic} --partitions 1")).ok();
    }
    teams.by("b.lead", "access grant key:a.lead publisher --on b.shared").ok();

    for key in ["a.lead", "b.lead", "b.lead"] {
        let commit = ["--key-file", &teams.file(key), "transaction", "commit", "--id", "order-7"];
        let message = serde_json::json!({"topic": "b.shared", "data": key}).to_string();
        teams.0.user().run_with_input(&commit, message.as_bytes()).ok();
    }
    assert_eq!(teams.messages("b.shared"), "a.lead\nb.lead\n");

    // A redrive returns a message to the topic in its attribute `quorate.source_topic` only if the message's publisher
    // could have published there itself.
    teams.by("admin", "subscription create b.billing --topic b.orders --dead-letter-topic a.dead").ok();
    let origin = "-H quorate.source_topic=b.orders -H quorate.subscription=b.billing -H quorate.source_partition=0 \
                  -H quorate.source_offset=0";
    teams.by("admin", &format!("pub a.dead trusted {origin}")).ok();
    teams.by("a.lead", &format!("pub a.dead forged {origin}")).ok();
    teams.by("admin", "dlq redrive a.dead").fails(1, &["1 message not redriven"]);
    assert_eq!(teams.messages("b.orders"), "trusted\n");
    let forged = teams.by("a.lead", "read a.dead --from earliest --exit -o json").ok().objects().remove(1);
    assert_eq!(forged["attributes"]["quorate.claimed_source_topic"], "b.orders");
    teams.by("a.lead", "route create a.forge --from a.own --to a.dead --set quorate.source_topic='b.orders'").ok();
    teams.by("a.lead", "pub a.own routed").ok();
    teams.wait_for("a.dead", "routed");
    let all = teams.by("a.lead", "read a.dead --from earliest --exit -o json").ok().objects();
    assert!(all[1..].iter().all(|message| message["attributes"]["quorate.source_topic"] != "b.orders"), "{all:?}");

    teams.by("a.lead", &format!("access key create a.app --file {}", teams.file("a.app"))).ok();
    teams.by("b.lead", "access grant key:a.app reader --on b.orders").ok();
    let pasted = teams.key("a.app");
    teams.by("admin", &format!("access grant key:{pasted} reader --on *")).fails(1, &["API key"]);
    teams.by("a.lead", "access key revoke a.app").ok();
    teams.by("a.app", "access whoami").fails(1, &["UNAUTHENTICATED"]);

    teams.by("admin", "access quota set a.* --topics 3 --partitions 4").ok();
    teams.by("a.lead", "topic create a.wide --partitions 3").fails(1, &["QUOTA_EXCEEDED", "partitions to 4", "5"]);
    teams.by("a.lead", "topic create a.third --partitions 1").ok();
    teams.by("a.lead", "topic create a.fourth --partitions 1").fails(1, &["limits topics to 3"]);
    assert!(teams.by("admin", "access quota ls").ok().text().contains("3 of 3 topics, 3 of 4 partitions"));

    let handle = teams.by("b.lead", "transaction hold --to b.shared -m half -o json").ok().object()["handle"].clone();
    teams.by("a.lead", &format!("transaction discard {}", handle.as_str().unwrap())).ok();
    teams.by("admin", &format!("backup create {}", teams.0.user().home().join("backup").display())).ok();
    let events = teams.wait_for("_audit", "cluster.export");
    assert!(events.contains("transactions.discard") && !events.contains(&pasted), "{events}");
    assert!(!fs::read_to_string(&teams.0.node(1).log).unwrap().contains(&pasted));
}

/// Team a has a viewer `a.screen`. The word `classified` is in a message and in everything that may quote one.
fn with_viewer() -> (Teams, String) {
    let teams = Teams::start(1);
    let endpoint = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/?token=classified", endpoint.local_addr().unwrap());
    for line in [
        &format!("access key create a.screen --role viewer --on a.* --file {}", teams.file("a.screen")),
        "topic create a.orders",
        "subscription create a.billing --topic a.orders",
        &format!("subscription create a.hook --topic a.orders --paused --push {url}"),
        "schedule create a.yearly --topic a.orders --cron @yearly --data classified --key classified",
        "pub a.orders classified -k classified -H note=classified",
        "sub a.billing --count 1 --nack classified",
    ] {
        teams.by("a.lead", line).ok();
    }
    for line in ["topic create b.orders", "subscription create b.billing --topic b.orders", "pub b.orders waiting"] {
        teams.by("b.lead", line).ok();
    }
    let message = teams.by("a.lead", "read a.orders --exit -o json").ok().object();
    (teams, message["message_id"].as_str().unwrap().to_owned())
}

#[test]
fn a_viewer_sees_its_resources_but_no_content_of_a_message() {
    let (teams, id) = with_viewer();
    let status = format!("message status {id} --subscription a.billing -o json");
    assert_eq!(teams.by("a.lead", &status).ok().object()["last_error"], "classified");

    for (line, expected) in [
        ("topic ls", "a.orders"),
        ("topic get a.orders -o json", "a.orders"),
        ("subscription ls", "a.billing"),
        ("subscription get a.billing -o json", r#""backlog_messages":1"#),
        ("subscription get a.hook -o json", "?hidden"),
        ("schedule get a.yearly -o json", "@yearly"),
        ("schedule ls -o json", "a.yearly"),
        (&status, "attempts"),
    ] {
        let shown = teams.by("a.screen", line).ok().text();
        assert!(shown.contains(expected) && !shown.contains("classified") && !shown.contains("b.orders"), "{shown}");
    }
    for line in [
        "read a.orders --exit",
        "sub a.billing --count 1",
        &format!("message get {id}"),
        &format!("trace {id}"),
        "topic get b.orders",
        "cluster status",
    ] {
        teams.by("a.screen", line).fails(1, &["PERMISSION_DENIED"]);
    }
}

#[test]
fn a_viewer_of_the_whole_cluster_sees_its_nodes_and_changes_nothing() {
    let (teams, id) = with_viewer();
    teams.by("admin", "access grant key:a.screen viewer --on *").ok();
    teams.by("a.screen", "cluster status").ok();

    for line in [
        "read a.orders --exit",
        &format!("backup create {}", teams.file("backup")),
        "pub a.orders more",
        "topic create a.more",
        "topic delete a.orders --yes",
        "subscription pause a.billing",
        "subscription seek a.billing --to earliest",
        &format!("message cancel {id} --subscription a.billing"),
        "schedule run a.yearly",
        "schedule resume a.yearly --catch-up",
        "access grant key:b.lead viewer --on a.*",
        "cluster erase",
    ] {
        teams.by("a.screen", line).fails(1, &["PERMISSION_DENIED"]);
    }
}

#[test]
fn diagnose_gives_a_team_its_own_findings_without_a_refused_request() {
    let (teams, _) = with_viewer();
    for key in ["a.lead", "a.screen"] {
        let found = teams.by(key, "diagnose backlog --stuck-after 0s").fails(10, &[]).text();
        assert!(
            found.contains("a.billing") && !found.contains("b.billing") && !found.contains("classified"),
            "{found}"
        );
    }
    let report = teams.by("admin", "access report").ok().text();
    assert!(!report.contains("cluster.get"), "{report}");
}
