//! Consumers without a group. All of them read with `read_committed`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::fetch_request::{FetchPartition, FetchTopic};
use quorate_kafka_wire::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use quorate_kafka_wire::messages::{FetchRequest, ListOffsetsRequest};
use quorate_model::batch::kafka::KafkaBatch;
use tokio::time::{Instant, timeout};

use super::link::{ATTEMPT_TIMEOUT, Link, Target};
use super::producer::Progress;
use super::{ORDERS, PARTITIONS, PLAIN, pause};
use crate::history::{Action, KafkaAction, Phase, Purpose, Seen};
use crate::workload::log::Load;
use crate::workload::{RunState, Stage, transactions, until_ok};

const READ_UNCOMMITTED: i8 = 0;
const READ_COMMITTED: i8 = 1;
/// The timestamp that asks `ListOffsets` for the end of the log.
const LATEST: i64 = -1;
/// How long the last transactions may stay open after all clients have ended.
const END_TIMEOUT: Duration = Duration::from_secs(60);

/// A position in a partition.
pub(super) struct Cursor {
    pub(super) topic: &'static str,
    pub(super) partition: u32,
    pub(super) offset: i64,
}

impl Cursor {
    fn leader(&self) -> Target {
        Target::Leader(self.topic, self.partition)
    }

    /// Fetches once from the leader, and moves behind the records that it returns.
    pub(super) async fn advance(&mut self, link: &mut Link, max_wait_ms: i32) -> Result<Vec<Seen>, ErrorCode> {
        let leader = self.leader();
        self.advance_at(link, &leader, max_wait_ms).await
    }

    async fn advance_at(&mut self, link: &mut Link, to: &Target, max_wait_ms: i32) -> Result<Vec<Seen>, ErrorCode> {
        let partition = self.partition;
        let fetch_offset = self.offset;
        let asked = FetchPartition {
            partition: partition.cast_signed(),
            fetch_offset,
            partition_max_bytes: 64 << 10,
            ..Default::default()
        };
        let topics = vec![FetchTopic { topic: self.topic.to_owned(), partitions: vec![asked], ..Default::default() }];
        let request =
            FetchRequest { max_wait_ms, min_bytes: 1, isolation_level: READ_COMMITTED, topics, ..Default::default() };
        let place = || format!("Fetch of {}/{partition} at offset {fetch_offset}", self.topic);
        let outcome = link.attempt(to, 12, &request, ATTEMPT_TIMEOUT).await;
        let response = outcome.inspect_err(|code| link.check(&place(), *code, &[]))?;
        let pieces = response.responses.into_iter().flat_map(|it| it.partitions).filter_map(|it| it.records);
        let bytes: Vec<u8> = pieces.flat_map(|records| records.0.concat()).collect();
        let batches = KafkaBatch::decode_all(&bytes).map_err(|_| ErrorCode::CORRUPT_MESSAGE);
        let mut seen = Vec::new();
        for batch in batches.inspect_err(|code| link.check(&place(), *code, &[]))? {
            // A batch may begin before the offset.
            for (offset, record) in batch.numbered().filter(|(offset, _)| *offset >= fetch_offset) {
                self.offset = offset + 1;
                let message = String::from_utf8_lossy(record.value.as_deref().unwrap_or_default()).into_owned();
                seen.extend((!batch.is_control).then_some(Seen { partition, offset: offset.cast_unsigned(), message }));
            }
        }
        Ok(seen)
    }

    async fn end(&self, link: &mut Link, isolation_level: i8) -> Result<i64, ErrorCode> {
        let asked = ListOffsetsPartition {
            partition_index: self.partition.cast_signed(),
            timestamp: LATEST,
            ..Default::default()
        };
        let topics = vec![ListOffsetsTopic { name: self.topic.to_owned(), partitions: vec![asked] }];
        let request = ListOffsetsRequest { replica_id: -1, isolation_level, topics };
        let response = link.retry(&self.leader(), 7, &request).await;
        Ok(response.inspect_err(|code| link.check("ListOffsets", *code, &[]))?.topics[0].partitions[0].offset)
    }
}

fn cursors(topic: &'static str) -> impl Iterator<Item = Cursor> {
    (0..PARTITIONS).map(move |partition| Cursor { topic, partition, offset: 0 })
}

fn read_action(purpose: Purpose, seen: Vec<Seen>) -> Action {
    Action::Read { purpose, seen, why: String::new() }
}

/// Reads a topic from its beginning to its end. `None` if a request has failed.
async fn read_all(link: &mut Link, topic: &'static str) -> Option<Vec<Seen>> {
    let mut seen = Vec::new();
    for mut cursor in cursors(topic) {
        let end = cursor.end(link, READ_COMMITTED).await.ok()?;
        while cursor.offset < end {
            seen.extend(cursor.advance(link, 500).await.ok()?);
        }
    }
    Some(seen)
}

/// Reads and records the plain topic. Returns whether the read is complete.
async fn read_plain(link: &mut Link, purpose: Purpose) -> bool {
    let op = link.course.recorder().invoke(link.process, read_action(purpose, Vec::new()));
    let seen = timeout(Duration::from_secs(20), read_all(link, PLAIN)).await.ok().flatten();
    let phase = if seen.is_some() { Phase::Ok } else { Phase::Unknown };
    link.course.recorder().end(&op, phase, read_action(purpose, seen.unwrap_or_default()));
    phase == Phase::Ok
}

pub(super) async fn take_snapshots(course: RunState, load: Load) {
    let _work = course.begin_work("r1");
    course.reached(Stage::Faults).await;
    let mut link = Link::new(&course, "r1");
    while course.stage() <= Stage::Calm {
        pause(500..1_000).await;
        read_plain(&mut link, Purpose::Snapshot).await;
        tokio::select! {
            biased;
            () = pause(load.snapshot_pause_ms.clone()) => {}
            () = course.reached(Stage::Drain) => {}
        }
    }
}

/// Follows the end of a topic until the final reads begin.
pub(super) async fn follow(course: RunState, process: &'static str, topic: &'static str) {
    course.reached(Stage::Faults).await;
    let op = (topic == PLAIN).then(|| course.recorder().invoke(process, read_action(Purpose::Tail, Vec::new())));
    let course = &course;
    let partitions = cursors(topic).map(|mut cursor| async move {
        let mut link = Link::new(course, process);
        let mut seen = Vec::new();
        while course.stage() < Stage::Final {
            match cursor.advance(&mut link, 500).await {
                Ok(records) => seen.extend(records),
                Err(_) => pause(20..100).await,
            }
        }
        seen
    });
    let seen = join_all(partitions).await.concat();
    match op {
        Some(op) => course.recorder().end(&op, Phase::Ok, read_action(Purpose::Tail, seen)),
        None => course.recorder().remark(process, KafkaAction::ReadCommitted { is_final: false, seen }.into()),
    }
}

/// Asks every node for the offset after the last acknowledged record, and very often while a partition has no working
/// leader. A deposed leader, or a new one that is still applying its log, must not call that offset out of range.
pub(super) async fn seek_to_end(course: RunState, progress: Arc<Progress>) {
    course.reached(Stage::Faults).await;
    let course = &course;
    let progress = &progress;
    let nodes = course.access().servers().iter().map(|server| async move {
        let mut link = Link::new(course, "seeker");
        let to = Target::Node(server.clone());
        while course.stage() <= Stage::Calm {
            let mut pause_ms = 50..100;
            for (mut cursor, (end, retrying)) in cursors(PLAIN).zip(progress.ends.iter().zip(&progress.retrying)) {
                let is_failing = retrying.load(Ordering::Relaxed) > 0;
                if is_failing || fastrand::u8(..6) == 0 {
                    cursor.offset = end.load(Ordering::Relaxed);
                    let outcome = cursor.advance_at(&mut link, &to, 0).await;
                    if is_failing && outcome == Err(ErrorCode::NOT_LEADER_OR_FOLLOWER) {
                        pause_ms = 1..10;
                    }
                }
            }
            pause(pause_ms).await;
        }
    });
    join_all(nodes).await;
}

/// Reads both topics once all transactions have ended. That of the transactions is also read with the native SDK.
pub(super) async fn read_finally(course: RunState) {
    course.reached(Stage::Final).await;
    let mut link = Link::new(&course, "f1");
    let until = Instant::now() + END_TIMEOUT;
    while !read_plain(&mut link, Purpose::Final).await {
        pause(100..200).await;
    }
    for cursor in cursors(ORDERS) {
        loop {
            match (cursor.end(&mut link, READ_COMMITTED).await, cursor.end(&mut link, READ_UNCOMMITTED).await) {
                (Ok(stable), Ok(end)) if stable == end => break,
                (Ok(offset), Ok(_)) if Instant::now() > until => {
                    let hanging = KafkaAction::Hanging { partition: cursor.partition, offset };
                    return course.recorder().remark("f1", hanging.into());
                }
                _ => pause(200..300).await,
            }
        }
    }
    let seen = loop {
        match read_all(&mut link, ORDERS).await {
            Some(seen) => break seen,
            None => pause(100..200).await,
        }
    };
    course.recorder().remark("f1", KafkaAction::ReadCommitted { is_final: true, seen }.into());
    let native = until_ok(|| async { transactions::read(&course.client()?, ORDERS).await }).await;
    let seen =
        native.iter().map(|it| Seen { partition: it.partition, offset: it.offset, message: transactions::text(it) });
    course.recorder().remark("native", KafkaAction::ReadCommitted { is_final: true, seen: seen.collect() }.into());
}
