//! The subscriptions and the route of the `mixed` workload. One process creates, uses and deletes each.

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use quorate_client::{
    Client, ClientError, DeadLetterPolicy, Delivery, Executed, Message, Reason, RetryPolicy, Route, Settled, Start,
    SubscriptionSpec,
};
use tokio::time::{Instant, sleep};

use super::{KINDS, Mix, name_of, or_repeated};
use crate::history::{Feature, JobAction, JobTopic, Phase};
use crate::workload::transactions::text;
use crate::workload::{Stage, until_ok};
use crate::world::World;

const SECOND: Duration = Duration::from_secs(1);

/// A process that takes the jobs of one kind, or all.
struct Consumer {
    mix: Mix,
    process: &'static str,
    topic: JobTopic,
    kind: Option<char>,
}

const ROUTE: &str = "route";

pub(super) fn start(world: &mut dyn World, mix: &Mix) {
    let all = [
        ("first", JobTopic::First, mix.has(Feature::Filter).then_some(KINDS[0]), true),
        ("second", JobTopic::First, Some(KINDS[1]), mix.has(Feature::SecondSubscription)),
        (ROUTE, JobTopic::First, Some(KINDS[2]), mix.has(Feature::Route)),
        ("last", JobTopic::Next, None, true),
    ];
    for (process, topic, kind, _) in all.into_iter().filter(|(.., is_wanted)| *is_wanted) {
        world.client(process, Consumer { mix: mix.clone(), process, topic, kind }.run().boxed());
    }
}

/// Deletes a subscription or a route of the first queue, or the one subscription of the next.
pub(super) async fn unsubscribe(mix: &Mix, client: &Client, topic: JobTopic, name: &str) {
    let deletion = until_ok(|| async {
        let is_route = name.starts_with(ROUTE);
        let deleted =
            if is_route { client.routes().delete(name).await } else { client.subscriptions().delete(name).await };
        or_repeated(deleted, Reason::SubscriptionNotFound)
    });
    match topic {
        JobTopic::First => {
            _ = mix.record(name, JobAction::Unsubscribe(name.into()), deletion.map(|()| Phase::Ok)).await
        }
        _ => deletion.await,
    }
}

impl Consumer {
    async fn run(self) {
        let course = &self.mix.course;
        let _work = course.begin_work(self.process);
        course.reached(Stage::Faults).await;
        let Ok(client) = course.client() else { return };
        // A job that is handled at the source may be missing in a copy, so this worker would hide a lost one.
        if self.topic == JobTopic::Next && (self.mix.picks(Feature::Backup, 2) || self.mix.picks(Feature::Mirror, 2)) {
            course.reached(Stage::Calm).await;
        }
        // A new name each time, so that a request that arrives late changes nothing.
        for name in (1..).map(|number: u32| format!("{}-{number}", self.process)) {
            sleep(Duration::from_millis(fastrand::u64(..4_000))).await;
            self.subscribe(&client, &name).await;
            loop {
                self.work(&client, &name).await;
                if course.stage() >= Stage::Drain {
                    return self.work(&client, &name).await;
                }
                if self.mix.picks(Feature::Recreate, 3) {
                    break;
                }
                if self.topic == JobTopic::First && self.process != ROUTE {
                    self.reposition(&client, &name).await;
                }
            }
            unsubscribe(&self.mix, &client, self.topic, &name).await;
            self.mix.used(Feature::Recreate);
        }
    }

    async fn subscribe(&self, client: &Client, name: &str) {
        let filter = self.kind.map(|kind| format!("attributes.kind == '{kind}'")).unwrap_or_default();
        let (topic, failed) = (name_of(self.topic), name_of(JobTopic::Failed).to_owned());
        let route = Route { filter: filter.clone(), ..Route::new(name, topic, [name_of(JobTopic::Next)]) };
        let spec = SubscriptionSpec {
            ack_deadline: Some(2 * SECOND),
            retry_policy: Some(RetryPolicy::Immediate),
            dead_letter_policy: self
                .gives_up()
                .then_some(DeadLetterPolicy { topic: failed, max_delivery_attempts: None }),
            filter,
            ..SubscriptionSpec::named(name, topic)
        };
        let creation = until_ok(|| async {
            match self.process {
                ROUTE => or_repeated(client.routes().create(route.clone(), None).await, Reason::SubscriptionExists),
                _ => or_repeated(client.subscriptions().create(spec.clone()).await, Reason::SubscriptionExists),
            }
        });
        if self.topic != JobTopic::First {
            return creation.await;
        }
        self.mix.record(self.process, JobAction::Subscribe(name.into(), self.kind), creation.map(|()| Phase::Ok)).await;
        match self.process {
            ROUTE => self.mix.used(Feature::Route),
            "second" => self.mix.used(Feature::SecondSubscription),
            _ if self.kind.is_some() => self.mix.used(Feature::Filter),
            _ => {}
        }
    }

    fn gives_up(&self) -> bool {
        self.topic == JobTopic::First && self.mix.has(Feature::DeadLetter)
    }

    /// Seeks or redrives, now and then.
    async fn reposition(&self, client: &Client, name: &str) {
        let subscriptions = client.subscriptions();
        let phase_of = |is_ok: bool| if is_ok { Phase::Ok } else { Phase::Unknown };
        if self.mix.picks(Feature::Seek, 3) {
            let seek = |to| subscriptions.seek(name, to).map(|result| phase_of(result.is_ok()));
            let phase = match fastrand::bool() {
                true => self.mix.record(self.process, JobAction::Skip, seek(Start::Latest)).await,
                false => seek(Start::Earliest).await,
            };
            if phase == Phase::Ok {
                self.mix.used(Feature::Seek);
            }
        } else if self.mix.picks(Feature::DeadLetter, 6) {
            let mut redrive = subscriptions.redrive(name);
            self.mix.record(self.process, JobAction::Redrive, redrive.step(0).map(|it| phase_of(it.is_ok()))).await;
        }
    }

    /// Handles jobs for a few seconds.
    async fn work(&self, client: &Client, name: &str) {
        let until = Instant::now() + Duration::from_millis(fastrand::u64(1_000..4_000));
        let work = async {
            let mut subscriber = client.subscriber(name).outstanding_messages(50).build().await?;
            while Instant::now() < until {
                let deliveries = subscriber.fetch(50, SECOND).await?;
                join_all(deliveries.into_iter().map(|delivery| self.handle(client, delivery))).await;
            }
            Ok::<(), ClientError>(())
        };
        if self.process == ROUTE || work.await.is_err() {
            sleep(until.saturating_duration_since(Instant::now())).await;
        }
    }

    async fn handle(&self, client: &Client, delivery: Delivery) {
        let (job, topic) = (text(&delivery.message), self.topic);
        self.mix.remark(JobAction::Delivered(topic, job.clone()));
        let (feature, successor) = match fastrand::u8(..20) {
            0 => return drop(delivery),
            1 if self.gives_up() => (Some(Feature::DeadLetter), Some(JobTopic::Failed)),
            2..6 if topic == JobTopic::First && self.mix.has(Feature::Transaction) => {
                (Some(Feature::Transaction), Some(JobTopic::Next))
            }
            _ => (None, None),
        };
        let action = JobAction::Handle { topic, job: job.clone(), successor };
        let settled = async {
            match successor {
                None => delivery.ack().await,
                Some(JobTopic::Failed) => delivery.dead_letter("given up").await,
                Some(next) => {
                    let mut transaction = client.transaction();
                    transaction.publish(name_of(next), Message::new(job));
                    transaction.ack(delivery);
                    transaction.commit().await.map(|_| Settled::Done)
                }
            }
        };
        let phase = settled.map(|settled| match settled {
            Ok(Settled::Done) => Phase::Ok,
            Err(error) if error.executed() == Executed::No => Phase::Fail,
            // An earlier attempt of the request may have had the effect.
            _ => Phase::Unknown,
        });
        if self.mix.record(self.process, action, phase).await == Phase::Ok {
            feature.into_iter().for_each(|feature| self.mix.used(feature));
        }
    }
}
