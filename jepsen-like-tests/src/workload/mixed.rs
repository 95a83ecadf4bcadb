//! The `mixed` workload: a queue with a random combination of [`Feature`]s. Its subscriptions are created late and
//! without a start, and it frees what it may within seconds.

mod consumers;
mod copies;
mod results;
mod table;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_client::{
    Client, ClientError, Compaction, Message, PublishError, Publisher, Reason, Retention, TopicSpec, Unhandled,
};
use tokio::time::sleep;

use super::log::{Load, REPLICAS};
use super::transactions::pause;
use super::{PUBLISH_DEADLINE, RunState, Stage, administrator, until_ok};
use crate::history::{Action, Feature, JobAction, JobTopic, Op, Phase};
use crate::world::World;

/// The metadata group, two partitions of the first queue, and one of each other topic.
pub const GROUPS: usize = 6;

/// The jobs per partition with [`Feature::Limit`].
const LIMIT: u64 = 150;

/// The kinds of jobs: for the first subscription, for the second, and for the route.
const KINDS: [char; 3] = ['a', 'b', 'r'];

/// A run with its features. Cheap to clone.
#[derive(Clone)]
struct Mix {
    course: RunState,
    features: Arc<BTreeSet<Feature>>,
}

fn name_of(topic: JobTopic) -> &'static str {
    match topic {
        JobTopic::First => "jobs",
        JobTopic::Next => "next",
        JobTopic::Failed => "failed",
    }
}

/// Adds the processes.
pub fn start(world: &mut dyn World, course: &RunState, load: &Load) {
    let features = Feature::ALL.into_iter().filter(|_| fastrand::u8(..5) < 3).collect();
    let mix = Mix { course: course.clone(), features: Arc::new(features) };
    world.client("setup", mix.clone().set_up().boxed());
    for process in ["p1", "p2"] {
        world.client(process, mix.clone().publish(process, load.clone()).boxed());
    }
    consumers::start(world, &mix);
    copies::start(world, &mix);
    world.client("table", mix.clone().change_table().boxed());
    world.client("eraser", mix.clone().erase().boxed());
    world.client("f1", results::read_finally(mix).boxed());
}

impl Mix {
    fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// Whether the run has a feature, and uses it this time: once in so many.
    fn picks(&self, feature: Feature, one_in: u32) -> bool {
        self.has(feature) && fastrand::u32(..one_in) == 0
    }

    fn remark(&self, job: JobAction) {
        self.course.recorder().remark("mixed", Action::Job { job });
    }

    fn invoke(&self, process: &str, job: JobAction) -> (Op, Action) {
        (self.course.recorder().invoke(process, Action::Job { job: job.clone() }), Action::Job { job })
    }

    /// Records an operation, which returns its outcome.
    async fn record(&self, process: &str, job: JobAction, operation: impl Future<Output = Phase>) -> Phase {
        let (op, action) = self.invoke(process, job);
        let phase = operation.await;
        self.course.recorder().end(&op, phase, action);
        phase
    }

    async fn set_up(self) {
        administrator::close(&self.course).await;
        let kept = Duration::from_secs([0, 0, 3, 20][fastrand::usize(..4)]);
        until_ok(|| self.create_topics(kept)).await;
        [Feature::Keep, Feature::Limit].into_iter().filter(|it| self.has(*it)).for_each(|it| self.used(it));
        self.course.enter(Stage::Faults);
    }

    fn used(&self, feature: Feature) {
        self.remark(JobAction::Used(feature));
    }

    async fn create_topics(&self, kept: Duration) -> Result<(), ClientError> {
        let spec = |topic, partitions| TopicSpec {
            partitions: Some(partitions),
            replication_factor: Some(REPLICAS),
            ..TopicSpec::named(name_of(topic))
        };
        let topics = self.course.client()?.topics();
        topics.create_if_missing(spec(JobTopic::Failed, 1)).await?;
        let table = TopicSpec { name: table::TOPIC.to_owned(), ..spec(JobTopic::Failed, 1) };
        topics.clone().with_compaction(Some(Compaction::default())).create_if_missing(table).await?;
        let queues = topics.with_queue(true).with_acknowledged_retention(Some(kept));
        queues.create_if_missing(spec(JobTopic::Next, 1)).await?;
        let queues = if self.has(Feature::Keep) { queues.with_unhandled(Unhandled::Keep) } else { queues };
        let retention = Retention { messages: self.has(Feature::Limit).then_some(LIMIT), ..Retention::default() };
        queues.create_if_missing(TopicSpec { retention: Some(retention), ..spec(JobTopic::First, 2) }).await.map(drop)
    }

    async fn publisher(&self) -> Publisher {
        let topic = name_of(JobTopic::First);
        until_ok(|| async { self.course.client()?.publisher(topic).delivery_timeout(PUBLISH_DEADLINE).build().await })
            .await
    }

    /// A job, and the operation that publishes it. Its padding makes a rewrite worth while.
    fn job(&self, process: &str, number: u64) -> (Message, JobAction) {
        let kind = KINDS[fastrand::usize(..KINDS.len())];
        let job = format!("{kind}-{process}-{number}");
        let padding: String = std::iter::repeat_with(fastrand::alphanumeric).take(700).collect();
        let mut message = Message::new(job.clone()).attribute("kind", kind).attribute("padding", padding);
        let (is_due, expires) = (!self.picks(Feature::Delay, 60), self.picks(Feature::Expiry, 20));
        if !is_due {
            message = message.deliver_after(Duration::from_secs(30 * 24 * 3_600));
        } else if expires {
            message = message.expire_after(Duration::from_millis(fastrand::u64(100..3_000)));
            self.used(Feature::Expiry);
        } else if self.picks(Feature::Delay, 5) {
            message = message.priority(fastrand::u8(..3)).deliver_after(Duration::from_secs(fastrand::u64(..3)));
            self.used(Feature::Delay);
        }
        (message, JobAction::Publish { job, is_due, expires: is_due && expires })
    }

    async fn publish(self, process: &'static str, load: Load) {
        let _work = self.course.begin_work(process);
        self.course.reached(Stage::Faults).await;
        let Ok(client) = self.course.client() else { return };
        let (publisher, mut numbers) = (self.publisher().await, 1_u64..);
        while self.course.stage() <= Stage::Calm {
            let burst = numbers.by_ref().take(fastrand::usize(1..=8));
            let (messages, actions): (Vec<_>, Vec<_>) = burst.map(|number| self.job(process, number)).unzip();
            let begun: Vec<_> = actions.iter().map(|action| self.invoke(process, action.clone())).collect();
            let outcomes = publisher.publish_all(messages).await;
            for ((op, action), outcome) in begun.into_iter().zip(&outcomes) {
                self.course.recorder().end(&op, phase_of_publish(outcome), action);
            }
            if let (Some(JobAction::Publish { job, .. }), Some(Ok(published))) = (actions.first(), outcomes.first())
                && self.picks(Feature::Delete, 5)
            {
                self.delete(&client, process, job, published.message_id.to_string()).await;
            }
            sleep(pause(&self.course, &load).clamp(Duration::from_millis(100), Duration::from_millis(500))).await;
        }
    }

    async fn delete(&self, client: &Client, process: &str, job: &str, id: String) {
        let deletion = client.messages();
        let deletion = async {
            let is_deleted = deletion.delete(&[id]).await.is_ok_and(|it| it.deleted == 1);
            if is_deleted { Phase::Ok } else { Phase::Unknown }
        };
        if self.record(process, JobAction::Delete(job.to_owned()), deletion).await == Phase::Ok {
            self.used(Feature::Delete);
        }
    }

    async fn erase(self) {
        self.course.reached(Stage::Faults).await;
        let Ok(client) = self.course.client() else { return };
        while self.has(Feature::Erase) && self.course.stage() == Stage::Faults {
            sleep(Duration::from_millis(fastrand::u64(2_000..15_000))).await;
            if client.cluster().erase(None).await.is_ok() {
                self.used(Feature::Erase);
            }
        }
    }
}

fn phase_of_publish<T>(outcome: &Result<T, PublishError>) -> Phase {
    match outcome {
        Ok(_) => Phase::Ok,
        Err(error) if error.is_unknown() => Phase::Unknown,
        Err(_) => Phase::Fail,
    }
}

/// Treats an error for this reason as success, since an earlier attempt has had the effect.
fn or_repeated<T>(result: Result<T, ClientError>, reason: Reason) -> Result<(), ClientError> {
    match result {
        Err(error) if !error.is(reason) => Err(error),
        _ => Ok(()),
    }
}
