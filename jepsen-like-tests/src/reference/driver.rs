//! [`Driver`]: the client of a sequence. It turns each step into calls, and reads the cluster for comparisons.
//!
//! It uses plain gRPC, because an SDK would check, batch and retry on its own. It asks the model only for names,
//! places and settings, and makes no judgement.

mod cluster;
mod connection;
mod consuming;
mod kafka;
mod publishing;
mod push;
mod reading;
mod resources;
mod stream;

pub(super) use self::cluster::simulate;
pub(super) use self::reading::{Log, ms_of};
pub(super) use self::resources::{expected_subscription, expected_topic};

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use self::cluster::WorldHandle;
use self::connection::{Connection, Refusal};
use self::kafka::ShareSession;
use self::push::{Endpoint, OpenPost};
use self::stream::Stream;
use super::mismatch::Mismatch;
use super::model::{Answer, Delivery, Model, Outcome, Place};
use super::operations::{Name, Step, TopicName};
use crate::world::sim::wall_clock_ms;

/// The broker's response to a step.
#[derive(Debug)]
pub(super) enum Reply {
    Answer(Answer),
    Deliveries(Vec<Delivery>),
    /// A restore or a promotion has succeeded. `names` is the command's whole result and its warnings, as text.
    Copied {
        names: String,
    },
    Refused {
        reason: String,
        #[expect(dead_code, reason = "a mismatch prints it")]
        message: String,
    },
}

const DONE: Reply = Reply::Answer(Answer::Done);

pub(super) struct Driver {
    world: WorldHandle,
    /// The connection to the cluster in which the sequence currently runs.
    connection: Connection,
    /// By how much the clocks have been moved forward.
    clock_offset_ms: u64,
    /// The id of each message that a read has shown.
    message_ids: BTreeMap<(TopicName, Place), String>,
    /// The id of each message's latest delivery.
    ack_ids: BTreeMap<(Name, Place), String>,
    snapshots: BTreeMap<Name, Bytes>,
    /// The handle of each half message, by its transaction id.
    handles: BTreeMap<String, String>,
    endpoint: Arc<Endpoint>,
    open_posts: BTreeMap<(Name, Place), OpenPost>,
    /// The session of each share group at each node.
    share_sessions: BTreeMap<(Name, u64), ShareSession>,
    streams: BTreeMap<Name, Stream>,
}

impl Driver {
    fn new(world: WorldHandle, connection: Connection, endpoint: Arc<Endpoint>) -> Self {
        Self {
            world,
            connection,
            clock_offset_ms: 0,
            message_ids: BTreeMap::new(),
            ack_ids: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            handles: BTreeMap::new(),
            endpoint,
            open_posts: BTreeMap::new(),
            share_sessions: BTreeMap::new(),
            streams: BTreeMap::new(),
        }
    }

    /// The wall clock of the nodes.
    pub(super) fn now_ms(&self) -> u64 {
        wall_clock_ms() + self.clock_offset_ms
    }

    /// The RPCs, input fields, enum values and Kafka requests that have occurred in accepted calls.
    pub(super) fn surface(&self) -> BTreeSet<String> {
        self.connection.surface()
    }

    /// Sends a step. `model` is the state before the step, and `expected` tells how long to wait for messages or room.
    pub(super) async fn execute(&mut self, step: Step, model: &Model, expected: Outcome) -> Result<Reply, Mismatch> {
        // A stream ends when its subscription stops or is deleted. The next pull opens a new one.
        self.streams.retain(|name, _| model.subscriptions.get(name).is_some_and(|it| model.is_permitted(it)));

        let result = match step {
            Step::CreateTopic { topic, keyed, change } => self.create_topic(topic, keyed, change, model).await,
            Step::UpdateTopic { topic, change } => self.update_topic(topic, change, model).await,
            Step::Compact { topic } => self.compact(topic).await,
            Step::DeleteTopic { topic } => self.delete_topic(topic).await,

            Step::CreateSubscription { name, topic, options, change } => {
                self.create_subscription(name, topic, options, change, model).await
            }
            Step::UpdateSubscription { name, change } => self.update_subscription(name, change).await,
            Step::Pause { name } => self.pause(name).await,
            Step::Resume { name } => self.resume(name).await,
            Step::Adopt { name } => self.adopt(name).await,
            Step::Seek { name, to } => self.seek_to_end(name, to).await,
            Step::SeekToTime { name, minutes_ago, force } => self.seek_to_time(name, minutes_ago, force).await,
            Step::SeekToMessage { name, message } => self.seek_to_message(name, message, model).await,
            Step::Snapshot { name } => self.take_snapshot(name).await,
            Step::SeekToSnapshot { name } => self.seek_to_snapshot(name).await,
            Step::Redrive { name } => self.redrive(name).await,
            Step::DeleteSubscription { name, force } => self.delete_subscription(name, force).await,

            Step::Publish { .. } | Step::PublishOnce { .. } | Step::Hold { .. } | Step::RunSchedule { .. } => {
                self.publish_when_there_is_room(step, model, expected).await
            }
            Step::Decide { publish } => self.decide(publish, model).await,
            Step::Cancel { name, message, even_if_running } => self.cancel(name, message, even_if_running, model).await,
            Step::DeleteMessage { topic, message } => self.delete_message(topic, message, model).await,
            Step::Purge { topic } => self.purge(topic).await,

            Step::Pull { name, count } => self.pull(name, count, model, expected).await,
            Step::Settle { name, action, only } => self.settle(name, action, only, model).await,

            Step::PutSchedule { name, topic, by, start } => self.put_schedule(name, topic, by, start, model).await,
            Step::PauseSchedule { name } => self.pause_schedule(name).await,
            Step::ResumeSchedule { name } => self.resume_schedule(name).await,
            Step::DeleteSchedule { name } => self.delete_schedule(name).await,

            Step::SetGroupOffsets { name, topic } => self.set_group_offsets(name, topic).await,
            Step::DeleteGroup { name } => self.delete_group(name, model).await,

            Step::SetMode { closed } => self.set_mode(closed).await,
            Step::Grant { topic, role } => self.grant(topic, role).await,
            Step::Revoke { topic, role } => self.revoke(topic, role).await,
            Step::SetQuota { of, limit } => self.set_quota(of, limit).await,

            Step::Restart {} => return self.restart().await,
            Step::Kill {} => return self.kill().await,
            Step::TransferLeaders { topic } => return self.transfer_leaders(topic).await,
            Step::Copy { method, paused } => return self.continue_in_copy(method, paused).await,

            // The run does these itself, because each needs several comparisons.
            Step::Erase {} | Step::Wait {} | Step::Advance { .. } | Step::Audit {} => Ok(DONE),
        };
        Ok(result.unwrap_or_else(|Refusal { reason, message }| Reply::Refused { reason, message }))
    }

    /// Ends the streams and the share sessions, before a step that may break them.
    fn disconnect_consumers(&mut self) {
        self.share_sessions.clear();
        self.streams.clear();
    }

    fn message_id(&self, topic: TopicName, place: Place) -> String {
        self.message_ids.get(&(topic, place)).cloned().unwrap_or_default()
    }

    fn place_of(&self, message_id: &str) -> Option<(TopicName, Place)> {
        self.message_ids.iter().find(|(_, id)| *id == message_id).map(|(place, _)| *place)
    }
}
