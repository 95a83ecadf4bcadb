//! Dead-letter policies that are refused, and the list of dead letters.

use crate::support::{Cluster, eventually};

#[test]
fn a_compacted_dead_letter_topic_is_refused_in_either_order_of_changes() {
    let cluster = Cluster::start(1);
    for topic in ["jobs", "plain", "table --compact"] {
        cluster.line(&format!("topic create {topic}")).ok();
    }
    let compacted = ["INVALID_ARGUMENT", "topic table is compacted"];
    cluster.line("subscription create mail --topic jobs --dead-letter-topic table").fails(1, &compacted);
    cluster.line("subscription create mail --topic jobs --dead-letter-topic plain").ok();
    cluster.line("subscription update mail --dead-letter-topic table").fails(1, &compacted);

    let in_use = ["INVALID_ARGUMENT", "subscription mail sends its dead letters to topic plain"];
    cluster.line("topic update plain --compact").fails(1, &in_use);
    cluster.line("topic update jobs --compact").ok();
}

#[test]
fn a_cycle_of_dead_letter_policies_is_refused() {
    let cluster = Cluster::start(1);
    for topic in ["a", "b", "c", "outside"] {
        cluster.line(&format!("topic create {topic}")).ok();
    }
    let create = |from: &str, to: &str| {
        cluster.line(&format!("subscription create of-{from} --topic {from} --dead-letter-topic {to}"))
    };
    create("a", "b").ok();
    create("b", "c").ok();
    create("outside", "a").ok();
    create("c", "a").fails(1, &["topic a would close a cycle", "subscription of-b sends dead letters back"]);

    let update = cluster.line("subscription update of-b --dead-letter-topic outside");
    update.fails(1, &["topic outside would close a cycle", "subscription of-a sends dead letters back"]);
}

#[test]
fn a_dead_letter_topic_whose_name_leaves_no_room_for_its_holder_is_refused() {
    let cluster = Cluster::start(1);
    let long = "d".repeat(234);
    for topic in ["jobs", &long] {
        cluster.line(&format!("topic create {topic} --partitions 1")).ok();
    }
    let created = cluster.line(&format!("subscription create workers --topic jobs --dead-letter-topic {long}"));
    created.fails(1, &["234 characters", "is 233"]);
}

#[test]
fn dlq_ls_does_not_count_a_shared_dead_letter_topic_for_each_of_its_subscriptions() {
    let cluster = Cluster::start(1);
    for topic in ["jobs", "dead"] {
        cluster.line(&format!("topic create {topic} --partitions 1")).ok();
    }
    for name in ["failing", "healthy"] {
        let policy = "--dead-letter-topic dead --max-attempts 1";
        cluster.line(&format!("subscription create {name} --topic jobs {policy}")).ok();
    }
    cluster.line("pub jobs one").ok();
    cluster.line("sub failing --count 1 --nack broken").ok();

    let lines = eventually("the dead letter is in its topic", || {
        let text = cluster.line("dlq ls").ok().text();
        let lines = Vec::from_iter(text.lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" ")));
        lines.iter().any(|line| line == "dead 1 1").then_some(lines)
    });
    assert!(lines.iter().any(|line| line == "healthy jobs dead 0 0 shared shared"), "{lines:?}");
    assert_eq!(cluster.line("dlq ls -o json").ok().objects().len(), 2);
}
