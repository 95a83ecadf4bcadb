//! Arbitrary commands for a partition.

use quorate_model::partition::OffsetFilter;
use quorate_model::partition::block::{Block, CopiedBatch};
use quorate_model::partition::commit::GroupCommit;
use quorate_model::partition::import::{ImportStep, ImportedBatch};
use quorate_model::partition::jobs::JobsStep;
use quorate_model::partition::rewrite::{CleanupStep, Replaced, RewriteKindStep};
use quorate_model::partition::schedules::ScheduleStep;
use quorate_model::partition::subscription::deliver::{
    Credits, DeliverySettings, DispatchLimits, Dispatcher, LeaseId, SessionId,
};
use quorate_model::partition::subscription::{EndsStep, Snapshot};
use quorate_model::{
    Command, MachineKind, PartitionCommand, PartitionId, PartitionMachine, Retention, RetryPolicy, SubscriptionId,
    TopicId,
};
use quorate_model::{Offset, RecordBatch};
use std::ops::Range;

use super::generator::Generator;
use super::{Group, Run};

const STEPS: usize = 80;
const IMPORT_STEPS: usize = 10;
const RESTORE_WITH_SKIPS_TAG: u8 = 77;

type Make = fn(&mut Generator) -> PartitionCommand;

/// One generator per kind of command. Appends occur more often, because most other commands need messages.
const COMMANDS: &[Make] = &[
    append,
    append,
    append,
    |g| PartitionCommand::AppendScoped { time_ms: g.value("time_ms"), scope: g.pick(&[0, 1]), batch: g.batch() },
    merged_append,
    super::kafka::append,
    super::kafka::append,
    |g| PartitionCommand::EndKafkaTransaction(g.value("")),
    |g| PartitionCommand::TrimTo { offset: g.value("offset") },
    |_| PartitionCommand::CloseSegment,
    |g| PartitionCommand::BeginSubscription {
        subscription: g.value("subscription"),
        start: g.value("start"),
        counts_removed: g.one_in(2),
    },
    |g| PartitionCommand::EndSubscription { subscription: g.value("ended") },
    |g| PartitionCommand::Settle(g.value("")),
    |g| PartitionCommand::SettleNoted(g.value(""), g.value("")),
    |g| PartitionCommand::DeadLettersSent { subscription: g.value("subscription"), next: g.value("next") },
    |g| PartitionCommand::Seek { subscription: g.value("subscription"), request: g.value(""), to: g.value("offset") },
    |g| PartitionCommand::Release { time_ms: g.value("time_ms") },
    |g| PartitionCommand::Restore {
        subscription: g.value("subscription"),
        request: g.value(""),
        snapshot: g.value(""),
    },
    restore_with_skips,
    |g| PartitionCommand::Rewind(g.value("")),
    |g| PartitionCommand::Delete { ranges: g.value("") },
    |g| PartitionCommand::DeleteTracked { ranges: g.value("") },
    |g| PartitionCommand::Transact(g.value("")),
    |g| PartitionCommand::TransactRoute(g.value("")),
    |g| PartitionCommand::Account(g.value("")),
    |g| PartitionCommand::Redrive(g.value("")),
    coordinate,
    |g| PartitionCommand::OutboxEntriesSent { numbers: g.value("numbers") },
    |g| PartitionCommand::GroupCommit(g.value("")),
    |g| PartitionCommand::GroupCommit(GroupCommit { unchanged: Some(g.value("")), ..g.value("") }),
    |g| PartitionCommand::GroupCommit(GroupCommit { window_ms: Some(g.value("")), ..g.value("") }),
    |g| PartitionCommand::GroupCommit(GroupCommit { outputs: vec![g.value("")], ..g.value("") }),
    |g| PartitionCommand::AppendOutboxBatch { time_ms: g.value("time_ms"), first_epoch: g.value(""), batch: g.batch() },
    |g| PartitionCommand::AppendLetters { time_ms: g.value("time_ms"), first_epoch: g.value(""), batch: g.batch() },
    import_batch,
    |g| PartitionCommand::ImportStep(g.value("")),
    |g| PartitionCommand::Cleanup(g.value("")),
    |g| PartitionCommand::Cleanup(CleanupStep::Begin(g.value(""))),
    copy,
    finish_rewrite,
    change_rewrite_kind,
    |g| PartitionCommand::Cleanup(CleanupStep::Begin(g.value(""))),
    |_| PartitionCommand::Cleanup(CleanupStep::TrackStaged),
    |g| PartitionCommand::BeginRecorded(g.value("")),
    |g| PartitionCommand::Cleanup(CleanupStep::Jobs(g.value(""))),
    |g| PartitionCommand::Cleanup(CleanupStep::Ends(g.value(""))),
    note_filter,
    finish_freeing,
    |g| PartitionCommand::SkipUnmatched(g.value("")),
    |g| PartitionCommand::Schedules(g.value("")),
    |g| PartitionCommand::Schedules(ScheduleStep { details: g.value(""), ..g.value("") }),
    |g| PartitionCommand::ExpireProducers { time_ms: g.value("time_ms"), idle_ms: g.pick(&[0, 1, u64::MAX]) },
];

/// The commands of an import that isn't finished yet.
const IMPORT_COMMANDS: &[Make] = &[
    import_batch,
    |g| PartitionCommand::ImportStep(ImportStep::StartAt(g.value("offset"))),
    |g| PartitionCommand::ImportStep(ImportStep::Positions(g.value(""))),
    |g| PartitionCommand::ImportStep(ImportStep::PositionsWithJobs(g.value(""), g.value(""))),
    |g| PartitionCommand::ImportStep(ImportStep::PositionsWithDetails(g.value(""), g.value(""), g.value(""))),
    |g| PartitionCommand::ImportStep(ImportStep::Gap(g.value("offset")..g.value("offset"))),
    |g| PartitionCommand::ImportStep(ImportStep::SkipTo(g.value("offset"))),
    |g| PartitionCommand::ImportStep(ImportStep::RemoveBefore(g.value("offset"))),
    change_rewrite_kind,
    change_rewrite_kind,
];

const PARTITION: PartitionId = PartitionId::new(TopicId::new(1), 0);

fn append(g: &mut Generator) -> PartitionCommand {
    PartitionCommand::Append { time_ms: g.value("time_ms"), batch: g.batch() }
}

/// A snapshot's own serialisation leaves out its skipped messages, so this builds the command from its encoding.
fn restore_with_skips(g: &mut Generator) -> PartitionCommand {
    let fields: (SubscriptionId, u64, Snapshot, OffsetFilter) =
        (g.value("subscription"), g.value(""), g.value(""), g.value(""));
    let mut encoded = vec![RESTORE_WITH_SKIPS_TAG];
    encoded.extend(bincode::serde::encode_to_vec(fields, bincode::config::standard()).unwrap());
    PartitionCommand::decode(&encoded.into()).unwrap()
}

fn coordinate(g: &mut Generator) -> PartitionCommand {
    PartitionCommand::Coordinate(g.value(""))
}

fn merged_append(g: &mut Generator) -> PartitionCommand {
    let part = |g: &mut Generator| quorate_model::partition::MergedPart {
        scope: g.pick(&[0, 1]),
        stamp: g.value(""),
        position: g.pick(&[0, 1, u32::MAX]),
        count: g.pick(&[0, 1, 1, u32::MAX]),
        crc: g.value(""),
    };
    let parts = (0..g.pick(&[0, 1, 2])).map(|_| part(g)).collect();
    let time_ms = g.value("time_ms");
    let batch = g.batch();
    PartitionCommand::AppendMerged(quorate_model::partition::MergedAppend { time_ms, parts, batch })
}

fn copy(g: &mut Generator) -> PartitionCommand {
    PartitionCommand::Cleanup(CleanupStep::Copy { generation: g.value("rewrite"), block: block(g) })
}

fn change_rewrite_kind(g: &mut Generator) -> PartitionCommand {
    let generation = g.value("rewrite");
    let step = match g.pick(&[0, 1, 2, 3, 4]) {
        0 => RewriteKindStep::CompactBefore { generation, before: g.value("offset"), counts_lost: g.one_in(2) },
        1 => RewriteKindStep::BeginReplacement { time_ms: g.value("time_ms") },
        2 => RewriteKindStep::Replace { generation, block: block(g) },
        3 => RewriteKindStep::FinishReplacement(Replaced { generation, ..g.value("") }),
        _ => g.value(""),
    };
    PartitionCommand::Cleanup(CleanupStep::Kind(step))
}

/// A block of copies. It usually covers the offsets that the running rewrite has yet to copy.
fn block(g: &mut Generator) -> Block {
    let offsets: Range<Offset> = g.value("cursor")..g.value("rewrite_end");
    let batch = RecordBatch::decode(g.batch(), PARTITION).ok();
    let copies = batch.map(|batch| CopiedBatch {
        base_offset: offsets.start,
        appended_ms: g.value("time_ms"),
        released_ms: 0,
        batch,
    });
    let copies = copies.filter(|it| it.base_offset.get() < 1 << 62 && !offsets.is_empty());
    Block::of(PARTITION, offsets, copies.as_slice(), &[]).unwrap_or_else(|_| g.value(""))
}

fn finish_rewrite(g: &mut Generator) -> PartitionCommand {
    let generation = g.value("rewrite");
    let time_ms = g.value("time_ms");
    PartitionCommand::Cleanup(CleanupStep::Finish { generation, time_ms, tombstones: g.value(""), lost: g.value("") })
}

/// Other commands write to a subscription's record of ends only once this command has begun it.
fn note_filter(g: &mut Generator) -> PartitionCommand {
    let step = EndsStep::NoteFilter { subscription: g.value("subscription"), filter: g.value("") };
    PartitionCommand::Cleanup(CleanupStep::Ends(step))
}

fn finish_freeing(g: &mut Generator) -> PartitionCommand {
    let generation = g.value("rewrite");
    let time_ms = g.value("time_ms");
    let seeks = g.value("seeks");
    let subscriptions = [0, 1, 2].map(SubscriptionId::new).into();
    PartitionCommand::Cleanup(CleanupStep::Jobs(JobsStep::FinishFreeing { generation, time_ms, seeks, subscriptions }))
}

fn import_batch(g: &mut Generator) -> PartitionCommand {
    PartitionCommand::ImportBatch(ImportedBatch {
        time_ms: g.value("time_ms"),
        base_offset: g.value("offset"),
        appended_ms: g.value("time_ms"),
        released_ms: g.value("time_ms"),
        batch: if g.one_in(3) { super::kafka::batch(g, false) } else { g.batch() },
    })
}

/// Applies commands to a new partition. Half of the partitions start with an import, which sets arbitrary state.
pub(super) fn history(run: &mut Run) {
    let topic = run.generator.pick(&[TopicId::new(1), TopicId::new(1).keyed()]);
    let mut group = Group::new(MachineKind::Partition(PartitionId::new(topic, 0)));
    if run.generator.one_in(4) {
        // Only a partition without records can be a coordinator.
        return (0..STEPS).for_each(|_| step(run, &mut group, &[coordinate]));
    }
    if run.generator.one_in(2) {
        (0..IMPORT_STEPS).for_each(|_| step(run, &mut group, IMPORT_COMMANDS));
        let finish: Make =
            |g| PartitionCommand::ImportStep(ImportStep::Finish { series: g.value(""), time_ms: g.value("time_ms") });
        step(run, &mut group, &[finish]);
    } else {
        step(run, &mut group, &[append]);
    }
    (0..STEPS).for_each(|_| step(run, &mut group, COMMANDS));
}

fn step(run: &mut Run, group: &mut Group, commands: &[Make]) {
    let g = &mut run.generator;
    let machine = group.machine.as_partition().unwrap();
    let start = machine.log_start().get();
    let end = machine.next_offset().get();
    let subscriptions = machine.subscriptions();
    let offsets = [0, start, start + 1, start.midpoint(end), end.saturating_sub(1), end, end, end + 2];
    g.hint(&["offset", "start", "end", "since", "first", "StartAt"], offsets);
    g.hint(&["subscription", "subscriptions"], [1, 2]);
    g.hint(&["generation"], subscriptions.ids().map(|id| subscriptions.get(id).unwrap().generation().into()));
    let rewrite = machine.rewrites().running.as_ref();
    g.hint(&["rewrite"], rewrite.map(|it| it.generation));
    g.hint(&["cursor"], rewrite.map(|it| it.cursor.get()));
    g.hint(&["rewrite_end"], rewrite.map(|it| it.end.get()));
    g.hint(&["seeks"], [subscriptions.seeks()]);
    g.hint(&["seen"], [machine.commits().count(), machine.schedules().steps]);
    g.hint(&["numbers"], machine.outgoing().staged().map(|(number, _)| number));
    g.hint(&["priority", "due_ms", "base_sequence", "expire_at_ms"], [0, 0, 0, 1, 2]);
    g.hint(&["revision"], [0, 0, 1, 2]);
    g.begin_command();
    let command = g.pick(commands)(g);
    run.apply(group, &Command::Partition(command));
}

/// Uses the state as a leader would: runs retention and statistics, and delivers each due retry twice.
pub(super) fn read(machine: &PartitionMachine) {
    machine.retained().due(&Retention { age_ms: Some(1), bytes: Some(1), messages: Some(1) }, 2);
    machine.stalled(2);
    for id in machine.subscriptions().ids() {
        let state = machine.subscriptions().get(id).unwrap();
        state.standing(machine.log_start()..machine.next_offset(), machine.deleted(), 2);
        let mut dispatcher = dispatcher(machine, id);
        dispatcher.trim_to(machine.log_start());
        for now_ms in [3, u64::MAX] {
            dispatcher.wants();
            dispatcher.take(now_ms, &mut Unlimited, |offset| machine.deleted().contains(offset));
            dispatcher.expire(now_ms.saturating_add(1), || 0);
            dispatcher.settlement(true);
            dispatcher.confirmed();
        }
    }
}

/// A dispatcher with one session. Leases last 1 ms, and the third failed attempt makes a dead letter.
pub(super) fn dispatcher(machine: &PartitionMachine, id: SubscriptionId) -> Dispatcher {
    let ordered = id.get().is_multiple_of(2);
    let rules = DeliverySettings { ack_deadline_ms: 1, retry: RetryPolicy::Immediate, max_attempts: Some(3), ordered };
    let state = machine.subscriptions().get(id).unwrap();
    let mut dispatcher = Dispatcher::new(id, rules, DispatchLimits::among(1), state, LeaseId(1));
    machine.lanes().ends().for_each(|(lane, end)| dispatcher.set_end(lane, end));
    dispatcher.join(SessionId(1));
    dispatcher
}

pub(super) struct Unlimited;

impl Credits for Unlimited {
    fn spend(&mut self, _: SessionId, _: u32) -> bool {
        true
    }
}
