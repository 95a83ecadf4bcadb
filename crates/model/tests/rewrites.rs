//! The commands of rewrites, and their formats.

#[path = "rewrites/ends.rs"]
mod ends;
#[path = "rewrites/jobs.rs"]
mod jobs;
#[path = "rewrites/kinds.rs"]
mod kinds;
#[path = "rewrites/schedules.rs"]
mod schedules;
#[path = "rewrites/tier.rs"]
mod tier;
#[path = "rewrites/trimmed_deletions.rs"]
mod trimmed_deletions;
#[path = "rewrites/unpromised.rs"]
mod unpromised;

use std::ops::Range;

use quorate_model::level::command_level;
use quorate_model::meta::cleanup::{self, Cleanup, CleanupChange, CleanupCommand};
use quorate_model::meta::deduplication::TopicCommand;
use quorate_model::meta::topic_options::TopicOptions;
use quorate_model::partition::Payload;
use quorate_model::partition::block::{Block, BlockSummary, CopiedBatch};
use quorate_model::partition::import::ImportStep;
use quorate_model::partition::rewrite::{CleanupStep, Purpose, Requests, SourceMarks, Tombstones};
use quorate_model::partition::streams::StreamKey;
use quorate_model::{
    ClusterMap, Command, MetaCommand, MetaMachine, NewTopic, NodeCommand, NodeId, NodeInfo, Offset, PartitionCommand,
    PartitionId, PartitionMachine, Record, RecordBatch, Reply, Retention, TopicChange, TopicId, TopicName,
};

const PARTITION: PartitionId = PartitionId::new(TopicId::new(1), 0);

/// The index of the first entry after the appends of [`Log::new`].
const GENERATION: u64 = 3;

struct Log(PartitionMachine);

impl Log {
    /// A log with three records.
    fn new() -> Self {
        let mut log = Self(PartitionMachine::new(PARTITION));
        for _ in 0..3 {
            log.apply(&PartitionCommand::Append { time_ms: 1, batch: record().0 });
        }
        log
    }

    /// Applies an encoded command, and restarts from a checkpoint.
    fn apply(&mut self, command: &PartitionCommand) -> Reply {
        let command = PartitionCommand::decode(&command.encode()).unwrap();
        let applied = self.0.apply(self.0.last_index().map_or(0, |last| last + 1), command);
        self.0.check_invariants().unwrap();
        assert_eq!(PartitionMachine::restore(PARTITION, &self.0.checkpoint()).as_ref(), Ok(&self.0));
        applied.reply
    }

    fn accepts(&mut self, step: CleanupStep) -> bool {
        self.apply(&PartitionCommand::Cleanup(step)) == Reply::CleanedUp(true)
    }
}

fn record() -> Payload {
    Payload::of(PARTITION, [Record::new(0, "key", [], "data")]).unwrap()
}

/// A block in which only the last offset has a record.
fn block(offsets: Range<u64>) -> Block {
    let batch = RecordBatch::decode(record().0, PARTITION).unwrap();
    let copy = CopiedBatch { base_offset: Offset::new(offsets.end - 1), appended_ms: 1, released_ms: 0, batch };
    Block::of(PARTITION, Offset::new(offsets.start)..Offset::new(offsets.end), &[copy], &[]).unwrap()
}

fn begin() -> CleanupStep {
    let requests = Requests { erasure: 1, compaction: 2, erasure_without_compaction: 0 };
    CleanupStep::Begin(Purpose { time_ms: 5, compacts: true, tombstones_before: Offset::new(1), requests })
}

fn copy(generation: u64, offsets: Range<u64>) -> CleanupStep {
    CleanupStep::Copy { generation, block: block(offsets) }
}

fn finish(generation: u64) -> CleanupStep {
    let tombstones = Tombstones { removed_end: Offset::new(1), first_kept: Some(Offset::new(2)) };
    CleanupStep::Finish { generation, time_ms: 6, tombstones, lost: Vec::new() }
}

#[test]
fn copies_are_accepted_only_at_the_cursor_of_their_generation() {
    let mut log = Log::new();
    assert!(log.accepts(begin()) && !log.accepts(begin()));
    for wrong in [copy(GENERATION, 1..2), copy(GENERATION, 0..4), copy(GENERATION + 1, 0..2), finish(GENERATION)] {
        assert!(!log.accepts(wrong.clone()), "a wrong step is accepted: {wrong:?}");
    }
    assert!(log.accepts(copy(GENERATION, 0..2)));
    assert!(!log.accepts(copy(GENERATION, 0..2)), "a wrong step is accepted: a former leader's copies");
    log.apply(&PartitionCommand::Append { time_ms: 7, batch: record().0 });
    assert!(log.accepts(copy(GENERATION, 2..3)) && !log.accepts(finish(GENERATION + 1)));
    assert!(log.accepts(finish(GENERATION)) && !log.accepts(finish(GENERATION)));
    let start = log.0.log_start();
    let end = log.0.next_offset();
    let compacted = log.0.rewrites().compacted_offset();
    assert_eq!([start, compacted, end].map(Offset::get), [0, 3, 4]);
    assert_eq!(log.0.bytes(), 3 * record().0.len() as u64);
}

#[test]
fn an_aborted_rewrite_changes_no_offset_and_after_two_failures_only_a_new_request_starts_another() {
    let mut log = Log::new();
    let requests = Requests { erasure: 1, compaction: 2, erasure_without_compaction: 0 };
    let bytes = log.0.bytes();
    for _ in 0..2 {
        assert!(!log.0.has_given_up(requests) && log.accepts(begin()));
        let generation = log.0.last_index().unwrap();
        assert!(
            log.accepts(copy(generation, 0..3)) && log.accepts(CleanupStep::Abort { generation, has_failed: true })
        );
        assert!(!log.accepts(finish(generation)));
    }
    assert_eq!((log.0.bytes(), log.0.rewrites().compacted_offset()), (bytes, Offset::ZERO));
    assert!(log.0.has_given_up(requests) && !log.0.has_given_up(Requests { compaction: 3, ..requests }));
}

#[test]
fn a_rewrite_that_does_not_compact_leaves_the_compacted_offset() {
    let mut log = Log::new();
    let requests = Requests::default();
    let begin = CleanupStep::Begin(Purpose { time_ms: 5, compacts: false, tombstones_before: Offset::ZERO, requests });
    assert!(log.accepts(begin) && log.accepts(copy(GENERATION, 0..3)) && log.accepts(finish(GENERATION)));
    assert_eq!(log.0.rewrites().compacted_offset(), Offset::ZERO, "a plain copy counts as compacted");
}

#[test]
fn a_trim_of_settled_messages_is_refused_unless_it_names_the_current_seek_count() {
    let mut log = Log::new();
    log.apply(&PartitionCommand::CloseSegment);
    let trim = |seeks| CleanupStep::TrimSettled { offset: Offset::new(3), seeks };
    assert!(!log.accepts(trim(1)), "a trim ignores a seek");
    assert!(log.accepts(trim(0)));
    assert_eq!(log.0.log_start(), Offset::new(3));
}

#[test]
fn the_formats_of_rewrites_never_change() {
    let mut log = Log::new();
    let mut lines = Vec::new();
    let steps = [
        begin(),
        copy(GENERATION, 0..3),
        finish(GENERATION),
        begin(),
        CleanupStep::Abort { generation: 6, has_failed: true },
        CleanupStep::Skip(Requests { erasure: 3, compaction: 4, erasure_without_compaction: 2 }),
        CleanupStep::TrimSettled { offset: Offset::new(3), seeks: 0 },
    ];
    for command in steps.map(PartitionCommand::Cleanup) {
        assert_eq!(command_level(&command.encode()), 4);
        log.apply(&command);
        lines.extend([command.encode(), log.0.checkpoint()]);
    }
    let mut block = block(3..6);
    block.versions.push((StreamKey(7), Offset::new(4)));
    lines.extend([block.encode(), block.summary.encode_row(9)]);
    assert_eq!(Block::decode(&block.encode()).as_ref(), Ok(&block));
    assert_eq!(BlockSummary::decode_row(&block.summary.encode_row(9)), Ok((9, block.summary.clone())));
    let marks = SourceMarks { compacted_offset: Offset::new(8), freeing_rounds: 2 };
    lines.push(PartitionCommand::ImportStep(ImportStep::Source(marks)).encode());
    insta::assert_snapshot!(lines.iter().map(|bytes| format!("{bytes:x}")).collect::<Vec<_>>().join("\n"));
}

#[test]
fn the_formats_of_cleanup_settings_never_change() {
    let change = CleanupChange {
        acknowledged_ms: Some(Some(5)),
        is_queue: Some(true),
        compacts: None,
        compacts_now: true,
        unhandled: None,
    };
    let update = TopicCommand::Update(TopicChange::new(TopicName::parse("jobs").unwrap()));
    let erase =
        MetaCommand::Cleanup(Box::new(CleanupCommand::Erase { time_ms: 1, every_ms: Some(60_000), after: Some(2) }));
    let commands = [update.with_options(TopicOptions { cleanup: Some(change), ..TopicOptions::default() }), erase];
    let encoded = commands.map(|command| Command::Meta(command).encode());
    assert!(encoded.iter().all(|command| command_level(command) == 4));
    let settings = [(
        TopicId::new(1),
        Cleanup { acknowledged_ms: Some(5), is_queue: true, compacts: false, ..Cleanup::default() },
    )]
    .into_iter()
    .collect();
    let exported = cleanup::export(&settings);
    assert_eq!(cleanup::import(&exported), Ok(settings));
    insta::assert_snapshot!(format!("{:x}\n{:x}\n{exported:x}", encoded[0], encoded[1]));
}

#[test]
fn the_format_of_an_imported_block_never_changes() {
    let command = PartitionCommand::ImportStep(ImportStep::Block { time_ms: 4, block: block(3..6) });
    assert_eq!(command_level(&command.encode()), 4);
    assert_eq!(PartitionCommand::decode(&command.encode()).as_ref(), Ok(&command));
    insta::assert_snapshot!(format!("{:x}", command.encode()));
}

#[test]
fn the_map_and_the_checkpoint_with_cleanup_settings_never_change() {
    let client_address = "a:1".to_owned();
    let peer_address = "a:2".to_owned();
    let zone = String::new();
    let info = NodeInfo { client_address, peer_address, store_id: 1, zone, level: 4 };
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
    let cleanup = Some(CleanupChange { is_queue: Some(true), ..CleanupChange::default() });
    let mut machine = MetaMachine::new();
    for command in [
        MetaCommand::Node(NodeCommand::Register { node: NodeId::new(1), info }),
        queue.with_options(TopicOptions { cleanup, ..TopicOptions::default() }),
        MetaCommand::Cleanup(Box::new(CleanupCommand::Erase { time_ms: 1, every_ms: Some(60_000), after: None })),
    ] {
        machine.apply(command);
    }
    let map = machine.cluster_map();
    assert!(map.cleanup(TopicId::new(1)).is_queue && map.erasure().number == 1);
    assert_eq!(ClusterMap::decode(&map.encode()).as_ref(), Ok(&map));
    assert_eq!(MetaMachine::restore(&machine.checkpoint()).as_ref(), Ok(&machine));
    insta::assert_snapshot!(format!("{:x}\n{:x}", map.encode(), machine.checkpoint()));
}
