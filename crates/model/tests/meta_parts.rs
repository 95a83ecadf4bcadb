//! The parts of the metadata: their format, and what the replay of older feature levels does to them.

use quorate_model::access::{KeyHash, Password};
use quorate_model::level::command_level;
use quorate_model::meta::cleanup::{CleanupChange, CleanupCommand};
use quorate_model::meta::deduplication::TopicCommand;
use quorate_model::meta::hints::{HintCommand, StepSet};
use quorate_model::meta::import::{ImportChange, ImportCommand};
use quorate_model::meta::schedules::{
    Definition, EndedPeriod, Missed, Schedule, ScheduleChange, ScheduleCommand, Template, Timing,
};
use quorate_model::meta::share_groups::{ShareChange, ShareCommand};
use quorate_model::meta::topic_options::TopicOptions;
use quorate_model::meta::zones::ZonesChange;
use quorate_model::meta::{LaterSettings, Level5Settings};
use quorate_model::{
    AccessChange, AccessCommand, ClusterMap, GroupId, MapSupplement, MetaCommand, MetaMachine, MetaRejected,
    NewSubscription, NewTopic, NodeCommand, NodeId, NodeInfo, Offset, PartitionId, Reply, Retention, RetryPolicy,
    SubscriptionId, TopicChange, TopicId,
};

const JOBS: TopicId = TopicId::new(1);

fn apply(machine: &mut MetaMachine, command: MetaCommand) {
    let reply = machine.apply(command).reply;
    assert!(matches!(reply, Reply::Meta(Ok(_))), "{reply:?}");
}

fn register(machine: &mut MetaMachine, node: u64, zone: &str, level: u32) {
    let client_address = "a:1".to_owned();
    let peer_address = "a:2".to_owned();
    let info = NodeInfo { client_address, peer_address, store_id: node, zone: zone.to_owned(), level };
    apply(machine, MetaCommand::Node(NodeCommand::Register { node: NodeId::new(node), info }));
}

fn register_both(machine: &mut MetaMachine, level: u32) {
    register(machine, 1, "east", level);
    register(machine, 2, "west", level);
}

/// Two nodes of level 4, with a queue, a pin, a saga's step, an erasure, a preferred zone and a password.
fn cluster_with_parts() -> MetaMachine {
    let mut machine = MetaMachine::new();
    register_both(&mut machine, 4);
    let jobs = TopicCommand::Create(NewTopic {
        time_ms: 0,
        request_id: String::new(),
        name: "jobs".parse().unwrap(),
        partitions: 1,
        replication_factor: Some(1),
        retention: Retention::UNLIMITED,
        max_message_bytes: 1,
        labels: [].into(),
    });
    let cleanup = Some(CleanupChange { is_queue: Some(true), ..CleanupChange::default() });
    apply(&mut machine, jobs.with_options(TopicOptions { cleanup, ..TopicOptions::default() }));

    let group = GroupId::new(1);
    let from = machine.cluster_map().group(group).unwrap().replicas[0].node;
    let mut steps = Box::<StepSet>::default();
    steps.insert("do:ship");
    let password = Box::new(Password {
        key: "app".parse().unwrap(),
        secret: KeyHash::new([1; 32]),
        salt: [2; 32],
        iterations: 4_096,
        sha256: [[3; 32]; 2],
        sha512: [[4; 32]; 4],
    });
    let change = AccessChange::SetPassword { user: "u".to_owned(), password, created_ms: 9 };

    let zones = ZonesChange { leader_zone: Some("west".to_owned()), kafka_reads_in_zone: Some(true) };
    for command in [
        MetaCommand::Hint(HintCommand::PinnedMove {
            group,
            join: Some(NodeId::new(3 - from.get())),
            leave: Some(from),
        }),
        MetaCommand::Hint(HintCommand::SagaSteps { topic: JOBS, steps, end: Offset::new(7) }),
        MetaCommand::Hint(HintCommand::Zones(zones)),
        MetaCommand::Cleanup(Box::new(CleanupCommand::Erase { time_ms: 1, every_ms: Some(60_000), after: None })),
        MetaCommand::Access(AccessCommand { by: Vec::new(), change }),
    ] {
        apply(&mut machine, command);
    }
    machine
}

/// Checks that the checkpoint, the map and a difference of maps each decode to the same state.
fn assert_round_trips(machine: &MetaMachine) {
    let map = machine.cluster_map();
    let checkpoint = machine.checkpoint();
    assert_eq!(MetaMachine::restore(&checkpoint).as_ref(), Ok(machine));
    assert_eq!(ClusterMap::decode(&map.encode()).as_ref(), Ok(&map));
    let empty = ClusterMap::default();
    assert_eq!(empty.with_difference(&map.encode_difference(&empty)).as_ref(), Ok(&map));
}

#[test]
fn the_bytes_of_the_parts_never_change() {
    let mut machine = cluster_with_parts();
    register_both(&mut machine, 5);
    assert_round_trips(&machine);

    let map = machine.cluster_map();
    assert!(map.cleanup(JOBS).is_queue && map.is_pinned(PartitionId::new(JOBS, 0)) && map.kafka_reads_in_zone());
    assert_eq!((map.erasure().every_ms, map.leader_zone()), (Some(60_000), Some("west")));
    assert_eq!(["do:ship", "do:pack"].map(|step| map.first_possible_use(JOBS, step).get()), [0, 7]);
    insta::assert_snapshot!(format!("{:x}\n{:x}", map.encode(), machine.checkpoint()));
}

#[test]
fn the_preferred_zone_keeps_its_name_while_no_node_is_in_it() {
    let mut machine = cluster_with_parts();
    register(&mut machine, 2, "east", 4);
    let mut restored = MetaMachine::restore(&machine.checkpoint()).unwrap();
    for machine in [&mut machine, &mut restored] {
        register_both(machine, 5);
        register(machine, 2, "east", 5);
        let map = machine.cluster_map();
        assert_eq!((map.leader_zone(), map.configured_leader_zone()), (None, Some("west")));
    }
    assert_eq!(machine.checkpoint(), restored.checkpoint());
}

#[test]
fn deleting_a_topic_removes_its_entries_from_the_parts_of_the_metadata() {
    let mut machine = cluster_with_parts();
    apply(&mut machine, MetaCommand::DeleteTopic { request_id: String::new(), name: "jobs".parse().unwrap() });
    let map = machine.cluster_map();
    assert!(!map.cleanup(JOBS).is_queue && !map.is_pinned(PartitionId::new(JOBS, 0)));
    assert_eq!((map.saga_steps_end(JOBS), map.erasure().number), (Offset::ZERO, 1));
}

#[test]
fn from_level_5_on_only_adding_partitions_changes_the_recorded_time_of_the_partition_count() {
    use quorate_model::{Attribution, AuditedCommand};

    let mut machine = cluster_with_parts();
    let update = |machine: &mut MetaMachine, time_ms: u64, partitions: u32| {
        let partitions = Some(partitions);
        let max_message_bytes = Some(time_ms);
        let change = TopicChange { partitions, max_message_bytes, ..TopicChange::new("jobs".parse().unwrap()) };
        let command = TopicCommand::Update(change).with_options(TopicOptions::default());
        let audited = AuditedCommand::new(String::new(), String::new(), time_ms, &command);
        apply(machine, MetaCommand::Attributed(audited, Attribution::default()));
        let map = machine.cluster_map();
        map.partitions_since_ms(map.topic_by_id(JOBS).unwrap())
    };
    assert_eq!(update(&mut machine, 10, 1), 10);
    register_both(&mut machine, 5);
    assert_eq!([(20, 1), (30, 2), (40, 2)].map(|(ms, count)| update(&mut machine, ms, count)), [10, 30, 30]);
    // The checkpoint ends with the part `partitions_since_ms`: its length, its tag, and one topic id with its time.
    assert!(machine.checkpoint().ends_with(&[4, 16, 1, 1, 30]));
    assert_round_trips(&machine);
}

#[test]
fn the_formats_about_push_secrets_never_change() {
    use quorate_model::controls::DeliveryControls;

    let unseen = ImportChange::ControlsWithUnseenSecret("b".parse().unwrap(), DeliveryControls::NONE);
    let commands =
        [MetaCommand::RestrictPushSecrets, MetaCommand::Import(Box::new(ImportCommand::Change(JOBS, unseen)))];
    for command in &commands {
        assert_eq!(command_level(&command.encode()), 5);
        assert_eq!(MetaCommand::decode(&command.encode()).as_ref(), Ok(command));
    }
    assert_eq!(commands.map(|it| format!("{:x}", it.encode())), ["a51a", "a51101010a0162000000"]);

    let mut machine = MetaMachine::new();
    register_both(&mut machine, 3);
    register_both(&mut machine, 5);
    assert_round_trips(&machine);
    assert!(machine.checkpoint().ends_with(&[1, 2, 10, 1]));
}

#[test]
fn the_format_of_a_catalog_change_with_a_detail_never_changes() {
    use quorate_model::meta::catalog::{CatalogCommand, Kind};

    let bytes = Some(vec![7]);
    let change =
        CatalogCommand { kind: Kind::Schema, name: "s".to_owned(), expected: None, bytes, owner: None, change: None };
    let command = MetaCommand::CatalogWithDetail(Box::new(change), "d".to_owned());
    assert_eq!(command_level(&command.encode()), 5);
    assert_eq!(MetaCommand::decode(&command.encode()).as_ref(), Ok(&command));
    assert_eq!(format!("{:x}", command.encode()), "a61b0301730001010700000164");
}

fn subscribe(machine: &mut MetaMachine, name: &str) {
    let new = NewSubscription {
        time_ms: 0,
        request_id: String::new(),
        name: name.parse().unwrap(),
        topic: JOBS,
        start: Vec::new(),
        ack_deadline_ms: 1_000,
        retry: RetryPolicy::Immediate,
        dead_letter: None,
        ordered: false,
        filter: String::new(),
        labels: [].into(),
    };
    apply(machine, MetaCommand::CreateSubscription(new));
}

/// Replicas of 0.4.0 raise the version twice, and all replicas must agree on it during an upgrade.
#[test]
fn a_subscriptions_deletion_with_its_document_takes_two_versions_below_level_6_and_then_one() {
    use quorate_model::meta::catalog::{CatalogCommand, Kind, ResourceChange};

    let versions_taken = |level| {
        let mut machine = cluster_with_parts();
        register_both(&mut machine, level);
        subscribe(&mut machine, "workers");
        let before = machine.cluster_map().version;

        let deletion = CatalogCommand {
            kind: Kind::Subscription,
            name: "workers".to_owned(),
            expected: None,
            bytes: None,
            owner: None,
            change: Some(ResourceChange::DeleteSubscription("workers".parse().unwrap())),
        };
        apply(&mut machine, MetaCommand::Catalog(Box::new(deletion)));
        machine.cluster_map().version - before
    };
    assert_eq!([5, 6].map(versions_taken), [2, 1]);
}

fn share(group: &str, change: ShareChange) -> MetaCommand {
    MetaCommand::ShareGroup(Box::new(ShareCommand { group: group.to_owned(), change }))
}

fn setting(value: Option<String>) -> ShareChange {
    ShareChange::Configure([("a".to_owned(), value)].into())
}

#[test]
fn a_subscription_belongs_to_one_share_group_until_it_is_deleted() {
    let mut machine = cluster_with_parts();
    register_both(&mut machine, 5);
    subscribe(&mut machine, "a.jobs");
    for group in ["a", "a.jobs"] {
        apply(&mut machine, share(group, ShareChange::Link(SubscriptionId::new(1))));
    }
    apply(&mut machine, share("later", setting(Some("1".to_owned()))));
    let map = machine.cluster_map();
    assert_eq!(["a", "a.jobs", "later"].map(|group| map.has_share_group(group)), [true, false, false]);
    let exported = ClusterMap::decode(&map.encode_for_export(false)).unwrap();
    assert!(exported.share_groups().is_empty());
    assert_eq!(exported.with_supplement(map.supplement()).share_groups(), map.share_groups());

    apply(&mut machine, MetaCommand::DeleteSubscription { request_id: String::new(), name: "a.jobs".parse().unwrap() });
    apply(&mut machine, share("later", setting(None)));
    assert!(machine.cluster_map().share_groups().is_empty());
}

#[test]
fn share_groups_stop_growing_at_their_limit_and_can_still_shrink() {
    let mut machine = cluster_with_parts();
    register_both(&mut machine, 5);
    let large = || setting(Some("x".repeat(1_000_000)));
    (0..4).for_each(|number| apply(&mut machine, share(&number.to_string(), large())));
    let refused = machine.apply(share("4", large())).reply;
    assert!(matches!(refused, Reply::Meta(Err(MetaRejected::ShareGroupsFull { .. }))), "{refused:?}");
    apply(&mut machine, share("0", setting(None)));
    apply(&mut machine, share("4", large()));
}

#[test]
fn the_formats_of_share_groups_and_assignments_have_level_5_and_never_change() {
    let mut machine = cluster_with_parts();
    register_both(&mut machine, 5);
    subscribe(&mut machine, "s");
    let grown = TopicChange { partitions: Some(2), ..TopicChange::new("jobs".parse().unwrap()) };
    let imported = ImportChange::ShareGroup("s".parse().unwrap(), "g".to_owned(), Some([].into()));
    let commands = [
        share("g", ShareChange::Link(SubscriptionId::new(1))),
        share("g", setting(Some("b".to_owned()))),
        share("g", ShareChange::Keep(true)),
        TopicCommand::Update(grown).with_assignment(TopicOptions::default(), vec![vec![NodeId::new(2)]]),
        MetaCommand::Import(Box::new(ImportCommand::Change(JOBS, imported))),
        MetaCommand::Import(Box::new(ImportCommand::Change(JOBS, ImportChange::ShareSettings("h".into(), [].into())))),
    ];
    let mut lines = Vec::from_iter(commands.iter().map(MetaCommand::encode));
    for (command, encoded) in commands.into_iter().zip(&lines) {
        assert_eq!((command_level(encoded), MetaCommand::decode(encoded).as_ref()), (5, Ok(&command)));
        machine.apply(command);
    }
    let map = machine.cluster_map();
    assert!(map.is_pinned(PartitionId::new(JOBS, 1)));
    assert_eq!(ClusterMap::decode(&map.encode()).as_ref(), Ok(&map));
    assert_eq!(MetaMachine::restore(&machine.checkpoint()).as_ref(), Ok(&machine));
    lines.extend([map.encode(), map.supplement().level_5.encode()]);
    insta::assert_snapshot!(lines.iter().map(|bytes| format!("{bytes:x}")).collect::<Vec<_>>().join("\n"));
}

fn schedule(timing: Timing, missed: Missed) -> Schedule {
    let attributes = [("a".to_owned(), "b".to_owned())].into();
    let message = Template { data: vec![7], attributes, ordering_key: "k".to_owned(), priority: 3 };
    let definition = Definition { topic: JOBS, timing, missed, message };
    Schedule { definition, partition: 0, created_ms: 1, since_ms: 2, is_paused: false, owner: None }
}

fn change_schedule(name: &str, change: ScheduleChange) -> MetaCommand {
    MetaCommand::Schedule(Box::new(ScheduleCommand { name: name.parse().unwrap(), change }))
}

fn put_timing(name: &str, timing: Timing, since_ms: u64) -> MetaCommand {
    let new = Box::new(Schedule { since_ms, ..schedule(timing, Missed::Latest) });
    change_schedule(name, ScheduleChange::Put { new, create_only: false })
}

#[test]
fn the_formats_of_schedules_have_level_5_and_never_change() {
    let put = |name, new| change_schedule(name, ScheduleChange::Put { new: Box::new(new), create_only: true });
    let cron = Timing::Cron { expression: "@daily".to_owned(), zone: "UTC".to_owned() };
    let mut machine = cluster_with_parts();
    let mut lines = Vec::new();
    register_both(&mut machine, 5);
    for command in [
        put("a", schedule(cron, Missed::Latest)),
        put("b", schedule(Timing::Interval(1_000), Missed::All(9))),
        put("c", schedule(Timing::Interval(2_000), Missed::Skip)),
        change_schedule("a", ScheduleChange::Pause),
        change_schedule("b", ScheduleChange::Resume(3)),
        change_schedule("c", ScheduleChange::Delete),
    ] {
        lines.push(command.encode());
        apply(&mut machine, MetaCommand::decode(&command.encode()).unwrap());
    }
    let imported = ImportChange::Schedules(vec![("a".parse().unwrap(), None)]);
    lines.push(MetaCommand::Import(Box::new(ImportCommand::Change(JOBS, imported))).encode());
    assert!(lines.iter().all(|command| command_level(command) == 5));
    assert_round_trips(&machine);
    lines.extend([machine.cluster_map().encode(), machine.checkpoint()]);
    insta::assert_snapshot!(lines.iter().map(|bytes| format!("{bytes:x}")).collect::<Vec<_>>().join("\n"));

    apply(&mut machine, MetaCommand::DeleteTopic { request_id: String::new(), name: "jobs".parse().unwrap() });
    assert!(machine.cluster_map().schedules().is_empty());
}

const STARTED: Timing = Timing::IntervalFrom { interval_ms: 2_000, start_ms: 7_000 };

#[test]
fn the_formats_of_starts_and_ended_periods_have_level_6_and_never_change() {
    let mut machine = cluster_with_parts();
    register_both(&mut machine, 6);
    let imported = ImportChange::Schedules(vec![("a".parse().unwrap(), Some(schedule(STARTED, Missed::Skip)))]);
    let commands = [
        put_timing("a", STARTED, 2),
        change_schedule("a", ScheduleChange::PauseAt(3)),
        MetaCommand::Import(Box::new(ImportCommand::Change(JOBS, imported))),
    ];
    let mut lines = Vec::from_iter(commands.iter().map(MetaCommand::encode));
    for (command, encoded) in commands.into_iter().zip(&lines) {
        assert_eq!((command_level(encoded), MetaCommand::decode(encoded).as_ref()), (6, Ok(&command)));
        machine.apply(command);
    }
    assert_eq!(MetaMachine::restore(&machine.checkpoint()).as_ref(), Ok(&machine));
    lines.extend([machine.cluster_map().encode(), machine.cluster_map().supplement().later.encode()]);
    insta::assert_snapshot!(lines.iter().map(|bytes| format!("{bytes:x}")).collect::<Vec<_>>().join("\n"));
}

#[test]
fn a_copied_schedule_keeps_its_start_time_or_is_paused_if_an_older_command_copies_it() {
    let mut machine = cluster_with_parts();
    register_both(&mut machine, 6);
    apply(&mut machine, put_timing("a", STARTED, 2));
    let map = machine.cluster_map();
    let copied = |later: LaterSettings| {
        let level_5 = Level5Settings::decode(&map.supplement().level_5.encode()).unwrap();
        let exported = ClusterMap::decode(&map.encode_for_export(false)).unwrap();
        let copy = exported.with_supplement(MapSupplement { level_5, later, ..map.supplement() });
        let schedule = &copy.schedules()["a"];
        (schedule.definition.timing.clone(), schedule.is_paused)
    };
    assert_eq!(copied(LaterSettings::decode(&map.supplement().later.encode()).unwrap()), (STARTED, false));
    assert_eq!(copied(LaterSettings::default()), (Timing::Interval(2_000), true));
}

#[test]
fn from_level_6_on_a_new_timing_or_a_pause_records_the_period_in_which_a_schedule_ran() {
    let periods = |machine: &MetaMachine| machine.cluster_map().ended_periods(&"a".parse().unwrap()).to_vec();
    let mut machine = cluster_with_parts();
    register_both(&mut machine, 5);
    apply(&mut machine, put_timing("a", Timing::Interval(5_000), 1));
    apply(&mut machine, put_timing("a", Timing::Interval(1_000), 2));
    assert!(periods(&machine).is_empty());

    register_both(&mut machine, 6);
    for command in [
        put_timing("a", Timing::Interval(1_000), 3),
        put_timing("a", STARTED, 4),
        change_schedule("a", ScheduleChange::PauseAt(5)),
        change_schedule("a", ScheduleChange::PauseAt(6)),
        put_timing("a", Timing::Interval(1_000), 7),
    ] {
        apply(&mut machine, command);
    }
    let first = EndedPeriod { timing: Timing::Interval(1_000), since_ms: 2, until_ms: 4 };
    assert_eq!(periods(&machine), [first, EndedPeriod { timing: STARTED, since_ms: 4, until_ms: 5 }]);

    apply(&mut machine, change_schedule("a", ScheduleChange::Delete));
    assert!(periods(&machine).is_empty());
}

#[test]
fn ended_periods_are_remembered_only_up_to_a_limit_per_schedule_and_a_limit_on_schedules() {
    let mut machine = cluster_with_parts();
    register_both(&mut machine, 6);
    let ends = |machine: &MetaMachine, name: &str| {
        let map = machine.cluster_map();
        Vec::from_iter(map.ended_periods(&name.parse().unwrap()).iter().map(|it| it.until_ms))
    };
    for time_ms in 1..=6 {
        apply(&mut machine, put_timing("first", Timing::Interval(time_ms * 1_000), time_ms));
    }
    for number in 0..500 {
        if number == 499 {
            assert_eq!(ends(&machine, "first"), [3, 4, 5, 6]);
        }
        let name = format!("other-{number}");
        apply(&mut machine, put_timing(&name, STARTED, 7));
        apply(&mut machine, change_schedule(&name, ScheduleChange::PauseAt(8)));
    }
    assert!(ends(&machine, "first").is_empty());
    assert_eq!(ends(&machine, "other-0"), [8]);
}
