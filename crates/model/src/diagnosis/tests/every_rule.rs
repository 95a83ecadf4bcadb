//! Tests each rule with the facts of a healthy cluster, to which only the rule's own cause is added.

use std::time::Duration;

use crate::diagnosis::{
    Facts, Finding, GroupFacts, MetricsSample, NodeFacts, NodeMetrics, PendingFacts, Rule, SubscriptionFacts, Symptom,
    TierFacts, UncommittedFacts, stopped,
};
use crate::forecast::Forecast;
use crate::ids::NodeId;
use crate::partition::subscription::deliver::DeliveryLimit;

const NODE: NodeId = NodeId::new(1);
const OLD: Duration = Duration::from_secs(100);
const SOON: Forecast = Forecast { time: Some(OLD), window: OLD, warning: true };

fn healthy() -> Facts {
    let node = |id| {
        let id = NodeId::new(id);
        let address = String::new();
        let disk_bytes = 1 << 40;
        NodeFacts { id, address, answers: true, draining: false, leads: 1, disk_bytes, disk_free_bytes: disk_bytes }
    };
    Facts { nodes: vec![node(1), node(2)], stuck_after: OLD, ..Facts::default() }
}

fn with<T>(change: impl FnOnce(&mut Facts) -> T) -> Facts {
    let mut facts = healthy();
    change(&mut facts);
    facts
}

/// Facts in which one node exports these series. They are separated by semicolons, and lack the prefix `quorate_` or
/// `process_`.
fn metrics(series: &str) -> Facts {
    let text = &series.split("; ").map(|it| format!("quorate_{it}\nprocess_{it}\n")).collect::<String>();
    with(|it| it.metrics.insert(NODE, NodeMetrics::new(None, MetricsSample { text, uptime: OLD }, 1)))
}

fn backlog(change: impl FnOnce(&mut SubscriptionFacts)) -> Facts {
    let mut subscription = SubscriptionFacts { subscribers: 1, oldest: Some(OLD), ..super::old_backlog() };
    change(&mut subscription);
    with(|it| it.subscriptions.push(subscription))
}

fn group(members: u32, stalled_for: Duration) -> Facts {
    with(|it| it.groups.push(GroupFacts { members, stalled_for, lag: 1, oldest: Some(OLD), ..GroupFacts::default() }))
}

fn pending(handle: Option<String>) -> Facts {
    with(|it| it.pending.push(PendingFacts { handle, to: Vec::new(), messages: 1, age: OLD }))
}

fn found(facts: &Facts) -> Vec<Finding> {
    Symptom::ALL.into_iter().flat_map(|symptom| symptom.causes(facts)).collect()
}

/// The facts in which only this rule has a finding. `None` for [`Rule::Stopped`], whose finding isn't built from facts.
#[expect(clippy::too_many_lines, reason = "a flat table of rules")]
fn provoke(rule: Rule) -> Option<Facts> {
    let name = || "orders".to_owned();
    Some(match rule {
        Rule::NoLeader => with(|it| it.leaderless.push((None, 0))),
        Rule::NodeDown => with(|it| it.nodes[0].answers = false),
        Rule::DiskFull => with(|it| it.nodes[0].disk_free_bytes = 1),
        Rule::DiskFilling => with(|it| it.disk_full_in.insert(NODE, SOON)),
        Rule::DiskStalled => metrics("disk_slow 1"),
        Rule::CertificateProblem => with(|it| it.certificate_problems.insert(NODE, name())),
        Rule::CertificateExpiring => with(|it| it.certificates_expire_in.insert(NODE, OLD)),
        Rule::ImportUnfinished => with(|it| it.copies.insert(name(), None)),
        Rule::PublishFailed => metrics(r#"published_total{outcome="OVERLOADED"} 1"#),
        Rule::TwoReplicas => with(|it| it.two_replicas.push(name())),
        Rule::ReplicaBehind => with(|it| it.lagging_replicas.insert(NODE, 1)),
        Rule::VersionsDiffer => metrics(r#"build_info{level="3",version="1"} 1; build_info{version="2"} 1"#),
        Rule::SlowDisk => metrics("wal_sync_seconds_count 1"),
        Rule::SlowQuorum => metrics("append_seconds_count 1"),
        Rule::MessagesLost => backlog(|it| (it.backlog, it.recently_lost) = (0, 1)),
        Rule::LossExpected => backlog(|it| (it.backlog, it.forecast.loses_messages_in) = (0, Some(SOON))),
        Rule::Stopped => return None,
        Rule::BreakerOpen => backlog(|it| it.open_breakers = 1),
        Rule::Paused => backlog(|it| it.is_paused = true),
        Rule::NoSubscriber => backlog(|it| it.subscribers = 0),
        Rule::Retrying => backlog(|it| it.failing = it.backlog),
        Rule::RateLimited => backlog(|it| it.rate_limit = Some(1)),
        Rule::QuotaLimit => backlog(|it| it.is_throttled = true),
        Rule::UnsettledLimit => backlog(|it| it.reached_limit = Some((DeliveryLimit::Unsettled, 1))),
        Rule::GapLimit => backlog(|it| it.reached_limit = Some((DeliveryLimit::Gaps, 1))),
        Rule::DeadLetterLimit => backlog(|it| it.reached_limit = Some((DeliveryLimit::DeadLetters, 1))),
        Rule::MemoryLimit => backlog(|it| it.reached_limit = Some((DeliveryLimit::Memory, 0))),
        Rule::SlowEndpoint => backlog(|it| it.is_push = true),
        Rule::LongRunning => backlog(|subscription| {
            subscription.in_flight = subscription.backlog;
            subscription.longest_in_flight = OLD;
        }),
        Rule::SlowSubscribers => backlog(|_| {}),
        Rule::FilterFailed => backlog(|it| it.filter_failed_message = Some(name())),
        Rule::DeadLetters => with(|it| it.dead_letters.insert(name(), 1)),
        Rule::GroupStalled => group(1, OLD),
        Rule::GroupBehind => group(1, Duration::ZERO),
        Rule::GroupWithoutMembers => group(0, OLD),
        Rule::GroupWithoutCommit => with(|it| it.uncommitted.push(UncommittedFacts { age: OLD, ..Default::default() })),
        Rule::MirrorBehind => with(|it| it.copies.insert(name(), Some(OLD))),
        Rule::QueueFull => {
            with(|it| it.cleanups.push(crate::diagnosis::CleanupFacts { is_full: true, ..Default::default() }))
        }
        Rule::MessagesUnhandled => {
            with(|it| it.cleanups.push(crate::diagnosis::CleanupFacts { unhandled: 1, ..Default::default() }))
        }
        Rule::QueueSpaceHeld => {
            with(|it| it.cleanups.push(crate::diagnosis::CleanupFacts { held_bytes: 1, ..Default::default() }))
        }
        Rule::RewriteFailed => {
            with(|it| it.cleanups.push(crate::diagnosis::CleanupFacts { has_failed: true, ..Default::default() }))
        }
        Rule::CleanupBlocked => with(|it| {
            let blocked_by = "disk".to_owned();
            let blocked_for = it.stuck_after;
            it.cleanups.push(crate::diagnosis::CleanupFacts {
                is_requested: true,
                blocked_by,
                blocked_for,
                ..Default::default()
            });
        }),
        Rule::ZoneMajority => with(|it| it.zone_majorities.insert(name(), vec![name()])),
        Rule::TierBlocked => with(|it| {
            it.tiers.push(TierFacts { blocked_by: "store".to_owned(), blocked_for: OLD, ..Default::default() })
        }),
        Rule::TierDamaged => with(|it| it.tiers.push(TierFacts { damage: vec![name()], ..Default::default() })),
        Rule::NotCompacted => with(|it| it.uncompacted_bytes.insert(name(), 1 << 30)),
        Rule::SettingIneffective => with(|it| it.ineffective_settings.insert(name(), [(name(), name())].into())),
        Rule::RetentionWillChange => with(|it| it.converting_topics.insert(name(), true)),
        Rule::TimeZonesDiffer => {
            with(|it| it.time_zone_versions.extend([(NODE, "2026f".to_owned()), (NodeId::new(2), "2027a".to_owned())]))
        }
        Rule::ScheduleFailing => with(|it| it.schedules.push(crate::diagnosis::ScheduleFacts::default())),
        Rule::NoOwner => with(|it| {
            let kind = crate::meta::owned::OwnedKind::Schedule;
            it.ownerless.push(crate::diagnosis::OwnerlessFacts { kind, name: name(), topic: name() });
        }),
        Rule::SchemaDeleted => with(|it| it.deleted_schemas.push(name())),
        Rule::SeriesOmitted => with(|it| it.omitted_series.insert(NODE, 1)),
        Rule::LeasesExpired => metrics(r#"leases_lost_total{cause="expired",subscription="a"} 1"#),
        Rule::SubscribersDisconnected => metrics(r#"leases_lost_total{cause="disconnected",subscription="a"} 1"#),
        Rule::CommitUnknown => metrics(r#"published_total{outcome="COMMIT_UNKNOWN"} 1"#),
        Rule::Undecided => pending(Some(name())),
        Rule::DestinationUnavailable => pending(None),
        Rule::KafkaTransactionOpen => metrics("kafka_transactions_oldest_seconds 100"),
        Rule::StuckSagas => with(|it| it.stuck_sagas.insert(name(), 1)),
        Rule::LimitReached => metrics(r#"refused_total{limit="limits.readers"} 1"#),
        Rule::HotPartition => with(|it| it.growth.insert(name(), vec![1_000, 0])),
        Rule::BusyProcessors => metrics("cpu_seconds_total 100"),
        Rule::BusyDisk => metrics("wal_sync_seconds_sum 99; wal_batch_bytes_sum 1000000"),
        Rule::UnbalancedLeaders => with(|it| it.nodes[0].leads = 10),
        Rule::ReplicasDiffer => metrics("differing_replicas 1"),
        Rule::DivergedCopies => metrics("diverged_copies 1"),
        Rule::UnrepairedDamage => metrics("unreadable_entries 1"),
        Rule::DiskDamage => metrics("repaired_entries_total 1"),
        Rule::ScrubLate => metrics("scrub_age_seconds 3; scrub_interval_seconds 1"),
        Rule::ClockOffset => metrics("clock_offset_seconds 11"),
        Rule::BackupIncomplete => {
            metrics("backup_age_seconds 1; backup_alert_after_seconds 2; backup_incomplete_partitions 1")
        }
        Rule::TaskFailing | Rule::TaskPanicked => with(|it| {
            it.tasks.push(crate::diagnosis::TaskFacts {
                node: it.nodes[0].id,
                task: "retention".to_owned(),
                subject: "orders/0".to_owned(),
                subject_count: 2,
                cause: "the disk fails".to_owned(),
                age: Duration::from_secs(20),
                panicked: rule == Rule::TaskPanicked,
            });
        }),
        Rule::OneReplica => with(|it| it.one_replica.push("jobs".to_owned())),
        Rule::DeadLettersAtRisk => with(|it| it.circulating_dead_letters.push("workers".to_owned())),
        Rule::ShareReached => with(|it| it.reached_shares.insert(("key:a".into(), "limits.readers".into()))),
        Rule::CallerRefused => with(|it| it.refused_callers.push(Default::default())),
        Rule::KafkaClientRefused => with(|it| {
            it.refused_clients.push(crate::diagnosis::RefusedClientFacts {
                address: "192.0.2.7".to_owned(),
                client_id: "ingester".to_owned(),
                request: "Fetch version 3".to_owned(),
                refusal: crate::diagnosis::ClientRefusal::TooOld,
                count: 1,
            });
        }),
        Rule::GroupReadsDeadLetters => with(|it| it.dead_letter_readers.push(Default::default())),
        Rule::UpgradeHeld => with(|it| it.held_level = Some(4)),
        Rule::BackupLate => metrics("backup_age_seconds 3; backup_alert_after_seconds 2"),
    })
}

#[test]
fn each_rule_is_found_alone_and_a_healthy_cluster_has_no_finding() {
    assert_eq!(found(&healthy()), []);
    for &rule in Rule::ALL {
        let findings = provoke(rule).map_or_else(|| vec![stopped("a", "revoked")], |facts| found(&facts));
        let mut rules: Vec<Rule> = findings.iter().map(|it| it.rule).collect();
        rules.dedup();
        rules.retain(|other| (rule, *other) != (Rule::CommitUnknown, Rule::PublishFailed));
        assert_eq!(rules, [rule]);
    }
}

#[test]
fn no_remedy_deletes_or_changes_what_the_broker_has_created() {
    for (name, topic) in [("quorate.redrive.dead", "dead"), ("shop.do.pay", "shop.sagas")] {
        for mut facts in Rule::ALL.iter().filter_map(|rule| provoke(*rule)) {
            let Some(subscription) = facts.subscriptions.first_mut() else { continue };
            subscription.name = name.to_owned();
            subscription.topic = topic.to_owned();
            for Finding { remedy, .. } in found(&facts) {
                assert!(!remedy.contains("delete") && !remedy.contains("update"), "{remedy}");
            }
        }
    }
}
