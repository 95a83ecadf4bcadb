//! A member of a Kafka share group. The group has the name of a subscription, and so shares it with its subscribers.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::BoxIo;
use quorate_kafka_wire::client::Client;
use quorate_kafka_wire::messages::share_fetch_request::{
    AcknowledgementBatch, FetchPartition, FetchTopic, ForgottenTopic,
};
use quorate_kafka_wire::messages::share_fetch_response::PartitionData;
use quorate_kafka_wire::messages::{ShareFetchRequest, ShareGroupHeartbeatRequest};
use quorate_kafka_wire::{ErrorCode, Uuid};
use quorate_model::batch::kafka::KafkaBatch;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::Role;
use crate::history::{Action, Op, Phase, Settled};
use crate::workload::kafka::link::{ATTEMPT_TIMEOUT, Link, Target};
use crate::workload::log::{TOPIC, message_in};
use crate::workload::{RunState, Stage};

const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
const RENEW: i8 = 4;

/// The epoch of a session's last request.
const CLOSE_EPOCH: i32 = -1;

/// A record that the member holds.
struct Held {
    partition: i32,
    offset: i64,
    message: String,
    /// The number of its delivery in the history.
    delivery: u64,
}

/// One share session, on a connection of its own.
struct Session<'a> {
    course: &'a RunState,
    name: String,
    role: Role,
    client: Client<BoxIo>,
    topic_id: Uuid,
    held: Vec<Held>,
}

/// Consumes through one session after another, each at the leader of a random partition, until `over` is set.
pub(super) async fn run(course: RunState, process: &'static str, role: Role, over: watch::Receiver<bool>) {
    course.reached(Stage::Faults).await;
    for number in (1_u64..).take_while(|_| !*over.borrow()) {
        sleep(Duration::from_millis(fastrand::u64(20..500))).await;
        let mut link = Link::new(&course, process);
        let Some((topic_id, partitions)) = join(&mut link, process, role).await else { continue };
        let leader = Target::Leader(TOPIC, partitions[fastrand::usize(..partitions.len())].cast_unsigned());
        let Some((_, client)) = link.reach(&leader).await else { continue };
        let name = format!("{process}/{number}");
        Session { course: &course, name, role, client, topic_id, held: Vec::new() }.consume(partitions).await;
    }
}

/// Returns the topic's id and partitions.
async fn join(link: &mut Link, process: &str, role: Role) -> Option<(Uuid, Vec<i32>)> {
    let group_id = role.subscription.to_owned();
    let member_id = process.to_owned();
    let subscribed_topic_names = Some(vec![TOPIC.to_owned()]);
    let request = ShareGroupHeartbeatRequest { group_id, member_id, subscribed_topic_names, ..Default::default() };
    let response = link.retry(&Target::Group(request.group_id.clone()), 1, &request).await;
    // A node may not know yet that the cluster is closed.
    let expected = [ErrorCode::GROUP_AUTHORIZATION_FAILED];
    let assignment = response.inspect_err(|code| link.check("ShareGroupHeartbeat", *code, &expected)).ok()?.assignment;
    assignment?.topic_partitions.pop().map(|topic| (topic.topic_id, topic.partitions))
}

impl Session<'_> {
    /// Fetches for a few seconds. Then it closes the session, or only its connection.
    async fn consume(mut self, mut added: Vec<i32>) {
        let until = Instant::now() + Duration::from_millis(fastrand::u64(500..6_000));
        let mut forgotten = Vec::new();
        for epoch in 0.. {
            let is_last = epoch > 0 && Instant::now() > until;
            if is_last && self.course.stage() < Stage::Final && fastrand::bool() {
                return;
            }
            let epoch = if is_last { CLOSE_EPOCH } else { epoch };
            let Some(failed) = self.exchange(epoch, std::mem::take(&mut added), forgotten).await.filter(|_| !is_last)
            else {
                return;
            };
            forgotten = failed;
            sleep(Duration::from_millis(fastrand::u64(..100))).await;
        }
    }

    /// Acknowledges and fetches in one request. Returns the partitions that the node can't serve.
    async fn exchange(&mut self, share_session_epoch: i32, added: Vec<i32>, forgotten: Vec<i32>) -> Option<Vec<i32>> {
        let mut batches = BTreeMap::from_iter(added.into_iter().map(|index| (index, Vec::new())));
        let topic_id = self.topic_id;
        let mut begun: Vec<(Op, Held, i8)> = Vec::new();
        for held in std::mem::take(&mut self.held) {
            let Some(kind) = self.reaction() else { continue };
            let batch = AcknowledgementBatch {
                first_offset: held.offset,
                last_offset: held.offset,
                acknowledge_types: vec![kind],
            };
            batches.entry(held.partition).or_default().push(batch);
            match kind {
                RENEW => self.held.push(held),
                _ => {
                    begun.push((self.course.recorder().invoke(&self.name, self.action(&held, kind, None)), held, kind))
                }
            }
        }

        let partition =
            |(partition_index, acknowledgement_batches)| FetchPartition { partition_index, acknowledgement_batches };
        let request = ShareFetchRequest {
            group_id: Some(self.role.subscription.to_owned()),
            member_id: Some(self.name.clone()),
            share_session_epoch,
            max_wait_ms: 200,
            max_records: fastrand::i32(1..50),
            topics: vec![FetchTopic { topic_id, partitions: batches.into_iter().map(partition).collect() }],
            forgotten_topics_data: vec![ForgottenTopic { topic_id, partitions: forgotten }],
            ..Default::default()
        };
        let response = timeout(ATTEMPT_TIMEOUT, self.client.call(2, &request)).await.ok().and_then(Result::ok);
        let response = response.filter(|response| !response.error_code.is_error());
        let answers = response.map(|it| Vec::from_iter(it.responses.into_iter().flat_map(|topic| topic.partitions)));

        for (op, held, kind) in begun {
            // An error of a partition doesn't say which of its acknowledgements have taken effect.
            let mut answers = answers.iter().flatten();
            let is_done =
                answers.any(|it| it.partition_index == held.partition && !it.acknowledge_error_code.is_error());
            let (phase, settled) = if is_done { (Phase::Ok, Some(Settled::Done)) } else { (Phase::Unknown, None) };
            self.course.recorder().end(&op, phase, self.action(&held, kind, settled));
        }

        let answers = answers?;
        answers.iter().for_each(|answer| self.take(answer));
        Some(answers.iter().filter(|it| it.error_code.is_error()).map(|it| it.partition_index).collect())
    }

    /// The type of a record's acknowledgement; `None`: the record is forgotten until its lock expires.
    fn reaction(&self) -> Option<i8> {
        match fastrand::u8(..100) {
            _ if self.course.stage() >= Stage::Final => Some(ACCEPT),
            0..3 => None,
            3..10 => Some(RENEW),
            percent if percent < 20 + self.role.returned_percent => Some(RELEASE),
            _ => Some(ACCEPT),
        }
    }

    fn action(&self, held: &Held, kind: i8, settled: Option<Settled>) -> Action {
        let subscription = self.role.subscription.to_owned();
        let message = held.message.clone();
        let delivery = held.delivery;
        match kind {
            ACCEPT => Action::Acknowledge { subscription, message, delivery, settled, why: String::new() },
            _ => Action::Return { subscription, message, delivery, pause_ms: None, settled, why: String::new() },
        }
    }

    /// Records the deliveries of one partition. A response must have exactly its acquired records, by offset.
    fn take(&mut self, answer: &PartitionData) {
        let batches = KafkaBatch::decode_all(&answer.records.0.concat()).unwrap_or_default();
        let ranges = answer.acquired_records.iter();
        let acquired =
            Vec::from_iter(ranges.flat_map(|it| (it.first_offset..=it.last_offset).map(|at| (at, it.delivery_count))));
        let records = Vec::from_iter(batches.iter().flat_map(KafkaBatch::numbered));
        if !records.iter().map(|it| it.0).eq(acquired.iter().map(|it| it.0)) || !acquired.is_sorted() {
            let broken = format!("a share fetch has other records than its ranges {:?}", answer.acquired_records);
            return self.course.recorder().remark(&self.name, Action::Invariant { broken });
        }
        for ((offset, record), (_, attempt)) in records.into_iter().zip(acquired) {
            let partition = answer.partition_index;
            let message = message_in(record.value.as_deref().unwrap_or_default());
            let action = Action::Deliver {
                subscription: self.role.subscription.to_owned(),
                message: message.clone(),
                partition: partition.cast_unsigned(),
                offset: offset.cast_unsigned(),
                key: String::from_utf8_lossy(record.key.as_deref().unwrap_or_default()).into_owned(),
                attempt: attempt.cast_unsigned().into(),
            };
            let delivery = self.course.recorder().occurrence(&self.name, action);
            // A record that comes again replaces the one that was renewed too late.
            self.held.retain(|held| (held.partition, held.offset) != (partition, offset));
            self.held.push(Held { partition, offset, message, delivery });
        }
    }
}
