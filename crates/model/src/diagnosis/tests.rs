mod every_rule;

use std::time::Duration;

use super::{Facts, MetricsSample, NodeMetrics, SubscriptionFacts, Symptom};
use crate::ids::NodeId;

fn kinds(symptom: Symptom, facts: &Facts) -> Vec<&'static str> {
    symptom.causes(facts).iter().map(|finding| finding.rule.info().kind).collect()
}

fn backlog(subscription: SubscriptionFacts) -> Vec<&'static str> {
    let stuck_after = Duration::from_secs(60);
    kinds(Symptom::Backlog, &Facts { subscriptions: vec![subscription], stuck_after, ..Facts::default() })
}

fn old_backlog() -> SubscriptionFacts {
    SubscriptionFacts { backlog: 10, oldest: Some(Duration::from_secs(60)), ..SubscriptionFacts::default() }
}

#[test]
fn a_backlog_is_explained_by_what_its_consumers_do() {
    assert_eq!(backlog(old_backlog()), ["no_subscriber"]);
    assert_eq!(backlog(SubscriptionFacts { is_active: true, ..old_backlog() }), ["slow_subscribers"]);
    assert_eq!(backlog(SubscriptionFacts { subscribers: 1, failing: 5, ..old_backlog() }), ["retrying"]);
    assert!(backlog(SubscriptionFacts { scheduled: 10, ..old_backlog() }).is_empty());
    assert!(backlog(SubscriptionFacts { oldest: Some(Duration::from_secs(59)), ..old_backlog() }).is_empty());
    assert_eq!(backlog(SubscriptionFacts { is_push: true, ..old_backlog() }), ["slow_endpoint"]);
    assert_eq!(backlog(SubscriptionFacts { subscribers: 1, rate_limit: Some(5), ..old_backlog() }), ["rate_limited"]);
    assert_eq!(backlog(SubscriptionFacts { open_breakers: 1, ..SubscriptionFacts::default() }), ["breaker_open"]);
    assert_eq!(backlog(SubscriptionFacts { open_breakers: 1, is_paused: true, ..old_backlog() }), ["paused"]);
    // The age of a backlog isn't always known.
    assert_eq!(backlog(SubscriptionFacts { oldest: None, ..old_backlog() }), ["no_subscriber"]);
    assert!(backlog(SubscriptionFacts { oldest: None, is_active: true, ..old_backlog() }).is_empty());
}

#[test]
fn a_handler_that_runs_long_is_named_if_no_other_message_lacks_a_worker() {
    let longest_in_flight = Duration::from_secs(45);
    let running = || SubscriptionFacts { backlog: 1, in_flight: 1, longest_in_flight, subscribers: 1, ..old_backlog() };
    assert_eq!(backlog(running()), ["long_running"]);
    assert_eq!(backlog(SubscriptionFacts { failing: 1, ..running() }), ["long_running"], "in its second attempt");
    assert_eq!(backlog(SubscriptionFacts { backlog: 2, failing: 1, delayed: 1, ..running() }), ["long_running"]);
    assert_eq!(backlog(SubscriptionFacts { backlog: 9, waiting_for_key: 8, ..running() }), ["long_running"]);
    assert_eq!(backlog(SubscriptionFacts { backlog: 9, ..running() }), ["slow_subscribers"]);

    let failing = || SubscriptionFacts { failing: 1, longest_in_flight: Duration::ZERO, ..running() };
    assert_eq!(backlog(failing()), ["retrying"]);
    assert_eq!(backlog(SubscriptionFacts { backlog: 9, waiting_for_key: 8, ..failing() }), ["retrying"]);
    assert_eq!(backlog(SubscriptionFacts { backlog: 9, ..failing() }), ["slow_subscribers"], "it blocks no key");
}

#[test]
fn busy_processors_are_reported_only_if_both_samples_have_the_processor_time() {
    let sample = |text, seconds| MetricsSample { text, uptime: Duration::from_secs(seconds) };
    let found = |earlier| {
        let metrics = NodeMetrics::new(Some(sample(earlier, 970)), sample("process_cpu_seconds_total 130", 1_000), 1);
        kinds(Symptom::Bottleneck, &Facts { metrics: [(NodeId::new(1), metrics)].into(), ..Facts::default() })
    };
    assert_eq!(found("process_cpu_seconds_total 100"), ["busy_processors"]);
    assert!(found("process_cpu_seconds_total 120").is_empty());
    assert!(found("quorate_access_open 1").is_empty());
}
