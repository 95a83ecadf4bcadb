//! The record of handled messages, the rewrites that free a queue, and their formats.

use std::ops::Range;

use quorate_model::level::command_level;
use quorate_model::meta::Level5Settings;
use quorate_model::meta::cleanup::CleanupChange;
use quorate_model::meta::deduplication::TopicCommand;
use quorate_model::meta::import::{ImportChange, ImportCommand};
use quorate_model::meta::topic_options::TopicOptions;
use quorate_model::meta::unhandled::Unhandled;
use quorate_model::partition::OffsetSet;
use quorate_model::partition::import::{ImportStep, JobPositions, Positions};
use quorate_model::partition::jobs::{BeginRecorded, JobsStep};
use quorate_model::partition::rewrite::{CleanupStep, Purpose};
use quorate_model::{
    ClusterMap, Command, MetaCommand, MetaMachine, NewTopic, NodeCommand, NodeId, NodeInfo, Offset, PartitionCommand,
    Retention, SubscriptionId, TopicId, TopicName,
};

use super::{Log, copy};

const WORKERS: SubscriptionId = SubscriptionId::new(7);

fn set(offsets: Range<u64>) -> OffsetSet {
    std::iter::once(Offset::new(offsets.start)..Offset::new(offsets.end)).collect()
}

fn begin(subscription: SubscriptionId, takes_unhandled: Option<Vec<SubscriptionId>>) -> PartitionCommand {
    PartitionCommand::BeginRecorded(BeginRecorded { subscription, start: Offset::new(3), takes_unhandled })
}

fn announce(offsets: Range<u64>) -> JobsStep {
    JobsStep::Announce { time_ms: 5, added: set(offsets), withdrawn: OffsetSet::default() }
}

fn finish(generation: u64, seeks: u64, subscriptions: &[SubscriptionId]) -> CleanupStep {
    CleanupStep::Jobs(JobsStep::FinishFreeing { generation, time_ms: 6, seeks, subscriptions: subscriptions.to_vec() })
}

/// A log whose subscription has skipped its three messages, with the copies of a rewrite that frees the first two.
fn freeing() -> (Log, u64) {
    let mut log = Log::new();
    log.apply(&begin(WORKERS, None));
    for step in [announce(0..3), JobsStep::BeginFreeing(Purpose::default(), set(0..2))] {
        assert!(log.accepts(CleanupStep::Jobs(step)));
    }
    let generation = log.0.last_index().unwrap();
    assert!(log.accepts(copy(generation, 0..3)));
    (log, generation)
}

#[test]
fn freeing_jobs_is_refused_after_a_seek_or_with_an_unknown_subscription() {
    let (mut log, generation) = freeing();
    assert!(!log.accepts(super::finish(generation)) && !log.accepts(finish(generation, 0, &[])));
    log.apply(&PartitionCommand::Seek { subscription: WORKERS, request: 1, to: Offset::ZERO });
    assert!(!log.accepts(finish(generation, 0, &[WORKERS])), "a rewrite ignores a seek");
    assert!(log.accepts(finish(generation, 1, &[WORKERS])));
    assert_eq!(log.0.rewrites().compacted_offset(), Offset::ZERO);
}

#[test]
fn unhandled_job_is_counted_once_whether_a_trim_or_a_rewrite_removes_it() {
    let (mut log, generation) = freeing();
    let removed = |log: &Log| log.0.jobs().handled.as_ref().unwrap().removed;
    assert!(log.accepts(finish(generation, 0, &[WORKERS])));
    assert_eq!(removed(&log), 2);
    log.apply(&PartitionCommand::CloseSegment);
    assert!(log.accepts(CleanupStep::TrimSettled { offset: Offset::new(3), seeks: 0 }));
    assert!(log.accepts(CleanupStep::Jobs(JobsStep::Forget(Offset::new(3)))));
    assert_eq!(removed(&log), 3);
}

#[test]
fn the_formats_of_handled_messages_never_change() {
    let mut log = Log::new();
    let mut lines = Vec::new();
    let step = |step| PartitionCommand::Cleanup(CleanupStep::Jobs(step));
    for command in [
        step(JobsStep::Record(true)),
        begin(WORKERS, None),
        step(JobsStep::Announce { time_ms: 5, added: set(0..1), withdrawn: set(1..2) }),
        step(announce(2..3)),
        begin(SubscriptionId::new(8), Some(vec![WORKERS])),
        step(JobsStep::BeginFreeing(Purpose::default(), set(1..2))),
        PartitionCommand::Cleanup(finish(1, 2, &[WORKERS])),
        step(JobsStep::Forget(Offset::ZERO)),
        step(JobsStep::Confirm(set(1..2))),
        step(JobsStep::Record(false)),
    ] {
        assert_eq!(command_level(&command.encode()), 5);
        log.apply(&command);
        lines.push(command.encode());
    }
    let mut positions = log.0.positions();
    assert_eq!(Positions::decode(&positions.encode()).as_ref(), Ok(&positions));
    lines.extend([log.0.checkpoint(), positions.encode()]);
    let jobs = positions.take_jobs().unwrap();
    assert_eq!((JobPositions::decode(&jobs.encode()).as_ref(), positions.encode()[0]), (Ok(&jobs), 1));
    lines.extend([
        jobs.encode(),
        PartitionCommand::ImportStep(ImportStep::PositionsWithJobs(positions, jobs.into())).encode(),
    ]);
    insta::assert_snapshot!(lines.iter().map(|bytes| format!("{bytes:x}")).collect::<Vec<_>>().join("\n"));
}

#[test]
fn the_formats_of_the_setting_for_unhandled_jobs_never_change() {
    let client_address = "a:1".to_owned();
    let peer_address = "a:2".to_owned();
    let zone = String::new();
    let info = NodeInfo { client_address, peer_address, store_id: 1, zone, level: 5 };
    let queue = TopicCommand::Create(NewTopic {
        time_ms: 0,
        request_id: String::new(),
        name: TopicName::parse("jobs").unwrap(),
        partitions: 1,
        replication_factor: None,
        retention: Retention::UNLIMITED,
        max_message_bytes: 1,
        labels: [].into(),
    });
    let change = CleanupChange { is_queue: Some(true), unhandled: Some(Unhandled::Keep), ..CleanupChange::default() };
    let create = queue.with_options(TopicOptions { cleanup: Some(change), ..TopicOptions::default() });
    let import =
        ImportCommand::Change(TopicId::new(1), ImportChange::CleanupWithUnhandled(change, None, Unhandled::Drop));
    let mut lines =
        Vec::from([create.clone(), MetaCommand::Import(Box::new(import))].map(|it| Command::Meta(it).encode()));
    assert!(lines.iter().all(|command| command_level(command) == 5));

    let mut machine = MetaMachine::new();
    machine.apply(MetaCommand::Node(NodeCommand::Register { node: NodeId::new(1), info }));
    machine.apply(create);
    let map = machine.cluster_map();
    let settings = machine.cluster_map().supplement().level_5;
    assert_eq!(map.cleanup(TopicId::new(1)).unhandled, Unhandled::Keep);
    assert_eq!(ClusterMap::decode(&map.encode()).as_ref(), Ok(&map));
    assert_eq!(MetaMachine::restore(&machine.checkpoint()).as_ref(), Ok(&machine));
    assert_eq!(Level5Settings::decode(&settings.encode()).as_ref(), Ok(&settings));
    lines.extend([map.encode(), machine.checkpoint(), settings.encode()]);
    insta::assert_snapshot!(lines.iter().map(|bytes| format!("{bytes:x}")).collect::<Vec<_>>().join("\n"));
}
