//! Tests imports of partitions and topics, including their pending transactions.

use quorate_model::access::Caller;
use quorate_model::level::command_level;
use quorate_model::meta::import::{ImportChange, ImportCommand, Origin};
use quorate_model::meta::schedules::{Definition, Missed, Schedule, ScheduleChange, ScheduleCommand, Template, Timing};
use quorate_model::meta::{ExportedOwner, Owner, encode_owners};
use quorate_model::partition::import::{ImportStep, ImportedBatch, Positions};
use quorate_model::{
    AppendRejected, ClusterId, ClusterMap, GroupId, Machine, MetaCommand, MetaMachine, NewTopic, NodeCommand, NodeInfo,
    Offset, PartitionCommand, Reason, Reply, Retention, SubscriptionId, TopicId, TopicUse,
};

use super::{PRIMARY, Partition, THERE, batch};

fn batch_at(offset: u64) -> PartitionCommand {
    let base_offset = Offset::new(offset);
    let batch = batch(PRIMARY, "", "input").bytes().clone();
    PartitionCommand::ImportBatch(ImportedBatch { time_ms: 1, base_offset, appended_ms: 2, released_ms: 3, batch })
}

fn step(step: ImportStep) -> PartitionCommand {
    PartitionCommand::ImportStep(step)
}

/// Applies a command and restarts from a checkpoint. Returns the end of the log.
fn import(copy: &mut Partition, command: &PartitionCommand) -> Result<u64, AppendRejected> {
    let Reply::Partition(outcome) = copy.apply(command) else { panic!("no answer to {command:?}") };
    assert_eq!(Machine::restore(copy.machine.kind(), &copy.machine.checkpoint()).unwrap(), copy.machine);
    outcome.map(|_| positions(copy).end.get())
}

fn positions(of: &Partition) -> Positions {
    of.machine.as_partition().unwrap().positions()
}

#[test]
fn an_import_writes_each_offset_once_and_blocks_client_appends() {
    assert_eq!(import(&mut Partition::primary(), &batch_at(10)), Err(AppendRejected::NotImporting));
    let mut copy = Partition::new(PRIMARY);
    for (command, end) in [
        (step(ImportStep::StartAt(Offset::new(7))), 7),
        (batch_at(7), 8),
        (batch_at(7), 8),
        (step(ImportStep::StartAt(Offset::new(8))), 8),
    ] {
        assert_eq!(import(&mut copy, &command), Ok(end));
    }
    assert_eq!(copy.machine.as_partition().unwrap().log_start(), Offset::new(7));
    for early in [batch_at(9), step(ImportStep::Positions(positions(&Partition::primary())))] {
        assert!(matches!(import(&mut copy, &early), Err(AppendRejected::ImportGap { .. })));
    }
    assert_eq!(copy.append(&batch(PRIMARY, "", "new")), Err(AppendRejected::Importing));
    import(&mut copy, &step(ImportStep::Finish { series: 1, time_ms: 6 })).unwrap();
    for late in
        [batch_at(8), step(ImportStep::StartAt(Offset::new(99))), step(ImportStep::Positions(Positions::default()))]
    {
        assert_eq!(import(&mut copy, &late), Err(AppendRejected::NotImporting));
    }
    assert_eq!(copy.append(&batch(PRIMARY, "", "new")), Ok(Offset::new(8)));
}

#[test]
fn a_destination_accepts_outbox_entries_from_a_partition_and_its_imported_copy() {
    let mut primary = Partition::primary();
    let mut copy = Partition::new(PRIMARY);
    let mut there = Partition::new(THERE);
    primary.commit(1, &[0], &["pending"]).unwrap();
    for command in (0..10)
        .map(batch_at)
        .chain([ImportStep::Positions(positions(&primary)), ImportStep::Finish { series: 0, time_ms: 6 }].map(step))
    {
        import(&mut copy, &command).unwrap();
    }
    primary.commit(2, &[1], &["after", "the backup"]).unwrap();
    assert!(copy.commit(3, &[0], &["twice"]).is_err(), "the acknowledgement was imported");
    copy.commit(4, &[1], &["new"]).unwrap();
    for (sender, end) in [(primary, 3), (copy, 5)] {
        let outbox_batch = sender
            .machine
            .as_partition()
            .unwrap()
            .outgoing()
            .outbox_batch(positions(&sender).staged.into_keys())
            .unwrap();
        assert_eq!(import(&mut there, &outbox_batch.command(PRIMARY, 0).unwrap().0), Ok(end));
    }
}

const ID: TopicId = TopicId::new(1 << 16 | 5);

fn topic(name: &str) -> NewTopic {
    let name = name.parse().unwrap();
    let request_id = String::new();
    let retention = Retention::default();
    let labels = [].into();
    NewTopic {
        time_ms: 1,
        request_id,
        name,
        partitions: 1,
        replication_factor: None,
        retention,
        max_message_bytes: 9,
        labels,
    }
}

fn begin(name: &str) -> MetaCommand {
    let origin = Origin { cluster: ClusterId::new(7), group: GroupId::new(8), until_ms: Some(9) };
    MetaCommand::Import(Box::new(ImportCommand::Begin { topic: topic(name), id: ID, keeps_id: true, origin }))
}

/// A cluster whose first topic would get the id [`ID`], and that has imported a topic with this id.
fn cluster() -> MetaMachine {
    let info = NodeInfo {
        client_address: "a:1".into(),
        peer_address: "a:2".into(),
        store_id: 1,
        zone: String::new(),
        level: 2,
    };
    let mut machine = MetaMachine::new();
    for command in
        [MetaCommand::Node(NodeCommand::Join { info }), MetaCommand::SetClusterId(ClusterId::new(5)), begin("copy")]
    {
        machine.apply(command);
    }
    machine
}

#[test]
fn no_two_topics_share_an_imported_id() {
    let mut machine = cluster();
    assert!(
        matches!(machine.apply(begin("other")).reply, Reply::Meta(Err(why)) if why.reason() == Reason::ImportRefused)
    );
    machine.apply(MetaCommand::CreateTopic(topic("own")));
    let map = ClusterMap::decode(&machine.cluster_map().encode()).unwrap();
    assert!(map.is_importing(ID) && !map.is_importing(map.topic("own").unwrap().id));
    assert_eq!(MetaMachine::restore(&machine.checkpoint()).unwrap(), machine);
}

#[test]
fn formats_of_imports_never_change() {
    let mut primary = Partition::primary();
    let mut copy = Partition::new(PRIMARY);
    primary.commit(1, &[3], &["pending"]).unwrap();
    primary.apply(&PartitionCommand::Delete { ranges: vec![Offset::new(5)..Offset::new(7)] });
    copy.apply(&batch_at(0));
    let steps = [
        ImportStep::StartAt(Offset::new(7)),
        ImportStep::Positions(positions(&primary)),
        ImportStep::Finish { series: 9, time_ms: 6 },
    ]
    .map(|it| step(it).encode());
    let metadata = [ImportCommand::Synced(vec![ID], 3), ImportCommand::Finish(ID, 1)]
        .map(|it| MetaCommand::Import(Box::new(it)).encode());
    let others = [
        batch_at(4).encode(),
        begin("copy").encode(),
        positions(&primary).encode(),
        copy.machine.checkpoint(),
        cluster().checkpoint(),
        cluster().cluster_map().encode(),
    ];
    let lines = steps.iter().chain(&metadata).chain(&others).map(|bytes| format!("{bytes:x}\n"));
    insta::assert_snapshot!(lines.collect::<String>());
}

#[test]
fn formats_of_owners_and_leader_epochs_never_change() {
    let owner = Owner { caller: Caller::Key("b".parse().unwrap()), group: None };
    let owners = vec![ExportedOwner { used: TopicUse::Read(ID), owner, is_revoked: true }];
    let [with_owners, higher, lower] = [
        ImportChange::Owners("tap".parse().unwrap(), owners.clone()),
        ImportChange::LeaderEpochBase(500),
        ImportChange::LeaderEpochBase(400),
    ]
    .map(|change| MetaCommand::Import(Box::new(ImportCommand::Change(ID, change))));
    let mut machine = cluster();
    [higher.clone(), lower].into_iter().for_each(|command| _ = machine.apply(command));
    let map = ClusterMap::decode(&machine.cluster_map().encode()).unwrap();
    // The stored base is 500, and the number of the topic adds 16.
    assert_eq!([map.leader_epoch(ID, 2), map.leader_epoch(ID, u64::MAX)], [518, i32::MAX]);
    assert_eq!(MetaMachine::restore(&machine.checkpoint()).unwrap(), machine);

    let commands = [with_owners.encode(), higher.encode()];
    assert_eq!(commands.each_ref().map(|command| command_level(command)), [4, 4]);
    let others = [encode_owners(&[(SubscriptionId::new(3), owners)].into()), machine.checkpoint(), map.encode()];
    insta::assert_snapshot!(commands.iter().chain(&others).map(|bytes| format!("{bytes:x}\n")).collect::<String>());
}

#[test]
fn finishing_an_import_with_paused_schedules_needs_level_6_and_ignores_a_late_sync_and_a_retry() {
    let finish = MetaCommand::Import(Box::new(ImportCommand::FinishPaused(ID, 1)));
    assert_eq!(format!("{:x}", finish.encode()), "b01104fc0500010001");
    assert_eq!((command_level(&finish.encode()), MetaCommand::decode(&finish.encode()).as_ref()), (6, Ok(&finish)));

    let definition =
        Definition { topic: ID, timing: Timing::Interval(1_000), missed: Missed::Latest, message: Template::default() };
    let running = Schedule { definition, partition: 0, created_ms: 1, since_ms: 1, is_paused: false, owner: None };
    let change = ImportChange::Schedules(vec![("tick".parse().unwrap(), Some(running))]);
    let sync = MetaCommand::Import(Box::new(ImportCommand::Change(ID, change)));
    let resume = ScheduleCommand { name: "tick".parse().unwrap(), change: ScheduleChange::Resume(2) };

    let mut machine = cluster();
    for (command, is_importing, is_paused) in [
        (sync.clone(), true, false),
        (finish.clone(), false, true),
        (sync, false, true),
        (MetaCommand::Schedule(Box::new(resume)), false, false),
        (finish, false, false),
    ] {
        machine.apply(command);
        let map = machine.cluster_map();
        assert_eq!((map.is_importing(ID), map.schedules()["tick"].is_paused), (is_importing, is_paused));
    }
}
