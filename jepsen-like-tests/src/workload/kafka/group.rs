//! The members of a classic consumer group. They rebalance often, and go on committing in the generation that they
//! have left.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join;
use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::join_group_request::JoinGroupRequestProtocol;
use quorate_kafka_wire::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use quorate_kafka_wire::messages::offset_fetch_request::OffsetFetchRequestTopic;
use quorate_kafka_wire::messages::sync_group_request::SyncGroupRequestAssignment;
use quorate_kafka_wire::messages::{
    HeartbeatRequest, JoinGroupRequest, OffsetCommitRequest, OffsetFetchRequest, SyncGroupRequest,
};
use tokio::time::{Instant, sleep};

use super::link::{ATTEMPT_TIMEOUT, Link, Target, is_transient, is_uncertain};
use super::reader::Cursor;
use super::{PARTITIONS, PLAIN, pause};
use crate::history::{KafkaAction, Phase};
use crate::workload::log::Load;
use crate::workload::{RunState, Stage, transactions};

const GROUP: &str = "readers";
/// The coordinator doesn't read the metadata and assignments of this protocol type. An assignment has one byte per
/// partition.
const PROTOCOL: &str = "bytes";
const SESSION_TIMEOUT_MS: i32 = 6_000;
const REBALANCE_TIMEOUT_MS: i32 = 1_500;
/// How long a member waits for the others to join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The errors of a member that must join again.
const FENCED: [ErrorCode; 3] =
    [ErrorCode::REBALANCE_IN_PROGRESS, ErrorCode::ILLEGAL_GENERATION, ErrorCode::UNKNOWN_MEMBER_ID];

fn coordinator() -> Target {
    Target::Group(GROUP.to_owned())
}

/// A member in one generation.
#[derive(Clone, Default)]
struct Member {
    id: String,
    generation: i32,
}

/// The group's progress since the faults ended. The members go on until both steps are done, so a group that doesn't
/// recover fails the run.
#[derive(Default)]
pub(super) struct Recovery {
    has_committed: AtomicBool,
    has_fenced: AtomicBool,
}

/// The commits of one process.
struct Commits {
    count: u64,
    recovery: Arc<Recovery>,
}

impl Recovery {
    fn is_complete(&self) -> bool {
        self.has_committed.load(Ordering::Relaxed) && self.has_fenced.load(Ordering::Relaxed)
    }
}

pub(super) async fn run(course: RunState, process: &'static str, load: Load, recovery: Arc<Recovery>) {
    let _work = course.begin_work(process);
    course.reached(Stage::Faults).await;
    let mut link = Link::new(&course, process);
    let mut late_link = Link::new(&course, process);
    let mut member = Member::default();
    let mut cursors = Vec::new();
    let mut commits = Commits { count: 0, recovery };

    while course.stage() <= Stage::Calm || !commits.recovery.is_complete() {
        let former = member.clone();
        let cursor = cursors.pop();
        let has_joined = AtomicBool::new(false);
        let joining = async {
            let joined = member.join(&mut link, cursor.as_ref()).await;
            has_joined.store(true, Ordering::Relaxed);
            joined
        };
        // The member commits in its former generation while it joins, so that the commits race with the next one.
        let committing = async {
            while let Some(cursor) = cursor.as_ref().filter(|_| !has_joined.load(Ordering::Relaxed))
                && former.commit(&mut late_link, cursor, &mut commits).await.is_ok()
            {}
        };
        let (joined, ()) = join(joining, committing).await;
        if let Some(cursor) = cursor.filter(|_| member.generation > former.generation) {
            let _ = former.commit(&mut late_link, &cursor, &mut commits).await;
        }

        cursors.clear();
        let outcome = match joined {
            Ok(partitions) => member.consume(&mut link, &partitions, &mut cursors, &mut commits, &load).await,
            Err(code) => Err(code),
        };
        if let Err(code) = outcome {
            link.check("a request of a group", code, &FENCED);
            if code == ErrorCode::UNKNOWN_MEMBER_ID {
                member.id.clear();
            }
            pause(20..100).await;
        }
    }
}

impl Member {
    /// Joins the next generation, and returns the member's partitions. The offset of the `former` partition must be
    /// final from the response on, so it is read at once.
    async fn join(&mut self, link: &mut Link, former: Option<&Cursor>) -> Result<Bytes, ErrorCode> {
        // New metadata makes the coordinator rebalance.
        let metadata = Bytes::copy_from_slice(&fastrand::u32(..).to_be_bytes());
        let request = JoinGroupRequest {
            group_id: GROUP.to_owned(),
            session_timeout_ms: SESSION_TIMEOUT_MS,
            rebalance_timeout_ms: REBALANCE_TIMEOUT_MS,
            member_id: self.id.clone(),
            protocol_type: PROTOCOL.to_owned(),
            protocols: vec![JoinGroupRequestProtocol { name: PROTOCOL.to_owned(), metadata }],
            ..Default::default()
        };
        let joined = link.attempt(&coordinator(), 3, &request, JOIN_TIMEOUT).await?;
        *self = Self { id: joined.member_id, generation: joined.generation_id };
        link.course.recorder().remark(link.process, KafkaAction::Joined { generation: self.generation }.into());
        if let Some(former) = former {
            fetch_offset(link, former.partition).await?;
        }

        // Only the leader gets the list of members.
        let mut shares = vec![Vec::new(); joined.members.len()];
        for partition in (0..=u8::MAX).take(PARTITIONS as usize).filter(|_| !joined.members.is_empty()) {
            shares[fastrand::usize(..joined.members.len())].push(partition);
        }
        let assignments = joined.members.into_iter().zip(shares);
        let assignments = assignments
            .map(|(it, share)| SyncGroupRequestAssignment { member_id: it.member_id, assignment: share.into() });
        let request = SyncGroupRequest {
            group_id: GROUP.to_owned(),
            generation_id: self.generation,
            member_id: self.id.clone(),
            assignments: assignments.collect(),
            ..Default::default()
        };
        Ok(link.attempt(&coordinator(), 3, &request, JOIN_TIMEOUT).await?.assignment)
    }

    /// Reads from the committed offsets on, and commits, until it is time for the next rebalance.
    async fn consume(
        &self,
        link: &mut Link,
        partitions: &[u8],
        cursors: &mut Vec<Cursor>,
        commits: &mut Commits,
        load: &Load,
    ) -> Result<(), ErrorCode> {
        for partition in partitions.iter().copied().map(u32::from) {
            cursors.push(Cursor { topic: PLAIN, partition, offset: fetch_offset(link, partition).await?.max(0) });
        }
        let until = Instant::now() + Duration::from_millis(fastrand::u64(300..3_000));
        let heartbeat = HeartbeatRequest {
            group_id: GROUP.to_owned(),
            generation_id: self.generation,
            member_id: self.id.clone(),
            ..Default::default()
        };
        while Instant::now() < until {
            for cursor in &mut *cursors {
                // A failed fetch is reported, and repeated in the next round.
                let _ = cursor.advance(link, 0).await;
                self.commit(link, cursor, commits)
                    .await
                    .or_else(|code| if is_transient(code) { Ok(()) } else { Err(code) })?;
            }
            link.retry(&coordinator(), 3, &heartbeat).await?;
            sleep((2 * transactions::pause(&link.course, load)).min(Duration::from_millis(500))).await;
        }
        Ok(())
    }

    /// Commits a position, with a note that identifies the commit.
    async fn commit(&self, link: &mut Link, cursor: &Cursor, commits: &mut Commits) -> Result<(), ErrorCode> {
        commits.count += 1;
        let generation = self.generation;
        let partition = cursor.partition;
        let note = format!("{}-{} of generation {generation}", link.process, commits.count);
        let offset = OffsetCommitRequestPartition {
            partition_index: partition.cast_signed(),
            committed_offset: cursor.offset,
            committed_metadata: Some(note.clone()),
            ..Default::default()
        };
        let request = OffsetCommitRequest {
            group_id: GROUP.to_owned(),
            generation_id_or_member_epoch: generation,
            member_id: self.id.clone(),
            topics: vec![OffsetCommitRequestTopic { name: PLAIN.to_owned(), partitions: vec![offset] }],
            ..Default::default()
        };

        let action = KafkaAction::CommitOffset { generation, partition, note };
        let op = link.course.recorder().invoke(link.process, action.clone().into());
        let outcome = link.attempt(&coordinator(), 8, &request, ATTEMPT_TIMEOUT).await.map(drop);
        let phase = match outcome {
            Ok(()) => Phase::Ok,
            Err(code) if is_uncertain(code) => Phase::Unknown,
            Err(_) => Phase::Fail,
        };
        link.course.recorder().end(&op, phase, action.into());

        if link.course.stage() >= Stage::Calm {
            commits.recovery.has_committed.fetch_or(phase == Phase::Ok, Ordering::Relaxed);
            commits.recovery.has_fenced.fetch_or(phase == Phase::Fail, Ordering::Relaxed);
        }
        outcome
    }
}

/// A group's offset in a partition of the plain topic, and its note. Waits for transactions that have committed one.
pub(super) async fn committed(link: &mut Link, group: &str, partition: u32) -> Result<(i64, String), ErrorCode> {
    let topic = OffsetFetchRequestTopic { name: PLAIN.to_owned(), partition_indexes: vec![partition.cast_signed()] };
    let request = OffsetFetchRequest {
        group_id: group.to_owned(),
        topics: Some(vec![topic]),
        require_stable: true,
        ..Default::default()
    };
    let found = link.retry(&Target::Group(group.to_owned()), 7, &request).await?.topics.remove(0).partitions.remove(0);
    Ok((found.committed_offset, found.metadata.unwrap_or_default()))
}

async fn fetch_offset(link: &mut Link, partition: u32) -> Result<i64, ErrorCode> {
    let action = |note| KafkaAction::FetchOffset { partition, note }.into();
    let op = link.course.recorder().invoke(link.process, action(String::new()));
    let outcome = committed(link, GROUP, partition).await;
    let (phase, note) = outcome.as_ref().map_or((Phase::Fail, ""), |(_, note)| (Phase::Ok, note));
    link.course.recorder().end(&op, phase, action(note.to_owned()));
    outcome.map(|(offset, _)| offset)
}

pub(super) async fn read_finally(course: RunState) {
    course.reached(Stage::Final).await;
    let mut link = Link::new(&course, "f2");
    for partition in 0..PARTITIONS {
        while fetch_offset(&mut link, partition).await.is_err() {
            pause(100..200).await;
        }
    }
}
