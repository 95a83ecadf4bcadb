//! The commands of the tier, and its formats.

use quorate_model::meta::hints::HintCommand;
use quorate_model::meta::zones::ZonesChange;
use quorate_model::partition::tier::TierStep;
use quorate_model::partition::tier::manifest::{BlockEntry, Extent, Manifest, Object, ObjectIndex, ObjectName};
use quorate_model::{ClusterId, GroupId};

use super::*;

const NAME: ObjectName = ObjectName { cluster: ClusterId::new(5), group: GroupId::new(6), version: 7, token: 8 };
const EXTENT: Extent = Extent { start: 1, end: 2, sha256: [3; 32] };

fn manifest(Range { start, end }: Range<u64>) -> Manifest {
    let offsets = Offset::new(start)..Offset::new(end);
    let key = Some("k".to_owned());
    let object = Object { name: NAME, offsets, records: 2, batch_bytes: 9, max_timestamp_ms: 4, key, index: EXTENT };
    Manifest { objects: vec![object], absent: vec![Offset::new(1)..Offset::new(2)] }
}

fn set(expected: u64, offsets: Range<u64>) -> CleanupStep {
    CleanupStep::Tier(TierStep::SetManifest { expected, manifest: manifest(offsets).pointer(NAME, EXTENT) })
}

fn purge(offset: u64) -> CleanupStep {
    CleanupStep::Tier(TierStep::Purge(Offset::new(offset)))
}

#[test]
fn tier_steps_are_refused_if_a_retained_offset_would_be_in_neither_log_nor_manifest() {
    let mut log = Log::new();
    log.apply(&PartitionCommand::CloseSegment);
    let steps = [
        (purge(3), false),
        (set(0, 0..4), false),
        (set(0, 0..2), true),
        (purge(3), false),
        (set(0, 0..3), false),
        (set(1, 0..3), true),
        (purge(3), true),
        (set(3, 0..2), false),
        (set(3, 1..3), false),
        (CleanupStep::Tier(TierStep::SetManifest { expected: 3, manifest: None }), false),
        (CleanupStep::Tier(TierStep::Fence(0)), true),
        (set(3, 0..3), false),
    ];
    for (step, is_accepted) in steps {
        assert_eq!(log.accepts(step.clone()), is_accepted, "{step:?}");
    }
    assert_eq!((log.0.log_start().get(), log.0.local_start().get(), log.0.local_bytes()), (0, 3, 0));
}

#[test]
fn rewriting_the_local_log_keeps_the_counted_size_of_the_messages_in_object_storage() {
    let mut log = Log::new();
    let one = log.0.bytes() / 3;
    log.apply(&PartitionCommand::CloseSegment);
    assert!(log.accepts(set(0, 0..3)) && log.accepts(purge(3)));
    for _ in 0..2 {
        log.apply(&PartitionCommand::Append { time_ms: 1, batch: record().0 });
    }
    assert!(log.accepts(CleanupStep::Begin(Purpose::default())));
    assert!(log.accepts(set(2, 0..5)) && !log.accepts(purge(5)));
    assert!(log.accepts(copy(8, 3..5)) && log.accepts(finish(8)));
    assert_eq!((log.0.bytes(), log.0.local_bytes()), (4 * one, one));
}

#[test]
fn retention_stays_accurate_when_many_segments_have_moved() {
    let mut log = Log::new();
    let retention = Retention { age_ms: Some(500), ..Retention::UNLIMITED };
    for end in 4..2_000 {
        log.apply(&PartitionCommand::Append { time_ms: end, batch: record().0 });
        log.apply(&PartitionCommand::CloseSegment);
        assert!(log.accepts(set(log.0.tier().version, 0..end)) && log.accepts(purge(end)));
        if let Some(trim) = log.0.retention_due(&retention, end) {
            log.apply(&trim);
        }
        assert!((end.min(500)..550).contains(&(end - log.0.log_start().get())), "{} at {end}", log.0.log_start());
    }
}

#[test]
fn the_formats_of_the_tier_and_of_zones_never_change() {
    let mut log = Log::new();
    let mut lines = Vec::new();
    log.apply(&PartitionCommand::CloseSegment);
    let others = [TierStep::Cleaned { expected: 2, generation: 3, erasure: 4 }, TierStep::Fence(9)];
    for command in
        [[set(0, 0..3), purge(3)], others.map(CleanupStep::Tier)].concat().into_iter().map(PartitionCommand::Cleanup)
    {
        assert_eq!(log.apply(&command), Reply::CleanedUp(true));
        lines.push(command.encode());
    }
    let zones = ZonesChange { leader_zone: Some("a".to_owned()), kafka_reads_in_zone: Some(true) };
    lines.push(MetaCommand::Hint(HintCommand::Zones(zones)).encode());
    assert!(lines.iter().all(|command| command_level(command) == 4));
    let entry =
        BlockEntry { offsets: Offset::ZERO..Offset::new(3), memory_bytes: 9, max_timestamp_ms: 4, extent: EXTENT };
    lines.extend([log.0.checkpoint(), manifest(0..3).encode(), ObjectIndex(vec![entry]).encode()]);
    assert_eq!(Manifest::decode(&manifest(0..3).encode()), Ok(manifest(0..3)));
    assert_eq!([format!("{NAME}#1"), "2026-notes".to_owned()].map(|it| ObjectName::version_in(&it)), [Some(7), None]);
    insta::assert_snapshot!(lines.iter().map(|bytes| format!("{bytes:x}\n")).collect::<String>() + &NAME.to_string());
}
