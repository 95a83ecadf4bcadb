//! Dead-letter policies that are accepted with a warning, and the list of dead letters.

use crate::support::{Cluster, eventually};

#[test]
fn a_compacted_dead_letter_topic_is_accepted_with_a_warning() {
    let cluster = Cluster::start(1);
    let warnings = |line: &str| cluster.line(line).ok().err;
    for topic in ["jobs", "plain", "table --compact"] {
        cluster.line(&format!("topic create {topic}")).ok();
    }
    let of_first = "topic table is compacted, so it keeps only the last dead letter of first per key";
    assert!(warnings("subscription create first --topic jobs --dead-letter-topic table").contains(of_first));
    assert!(!warnings("subscription create second --topic jobs --dead-letter-topic plain").contains("compacted"));

    let printed = warnings("topic update plain --compact");
    assert!(printed.contains("dead letter of second") && !printed.contains("of first"), "{printed}");
    assert!(warnings("subscription update second --dead-letter-topic table").contains("topic table is compacted"));
    assert!(cluster.line("diagnose").ok().err.contains(of_first));
}

#[test]
fn a_cycle_of_dead_letter_policies_is_accepted_with_a_warning() {
    let cluster = Cluster::start(1);
    for topic in ["a", "b", "c", "outside"] {
        cluster.line(&format!("topic create {topic}")).ok();
    }
    let warnings = |from: &str, to: &str| {
        cluster.line(&format!("subscription create of-{from} --topic {from} --dead-letter-topic {to}")).ok().err
    };
    assert!(!warnings("a", "b").contains("circulate"));
    assert!(!warnings("b", "c").contains("circulate"));
    let printed = warnings("c", "a");
    assert!(printed.contains("subscription of-b sends dead letters back to topic c"), "{printed}");
    assert!(!warnings("outside", "a").contains("circulate"), "this policy is no part of the cycle");
    let found = cluster.line("diagnose").ok().err;
    assert!(found.contains("dead letters of of-a can return") && !found.contains("of of-outside can"), "{found}");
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
