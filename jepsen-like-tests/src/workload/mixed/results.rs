//! The last reads of the `mixed` workload.

use std::time::Duration;

use quorate_client::{Client, ClientError, Delivery, Message, Reason, SubscriptionSpec};
use tokio::time::sleep;

use super::consumers::unsubscribe;
use super::{LIMIT, Mix, name_of, or_repeated, phase_of_publish};
use crate::history::{JobAction, JobTopic};
use crate::workload::transactions::{read, text};
use crate::workload::{Stage, until_ok};

/// Without faults, the cleanup and the outboxes have done their work within this time.
const QUIET: Duration = Duration::from_secs(5);

const LAST_SUBSCRIPTION: &str = "recovery";

pub(super) async fn read_finally(mix: Mix) {
    mix.course.reached(Stage::Final).await;
    let Ok(client) = mix.course.client() else { return };
    let subscriptions = client.subscriptions();
    // A queue without a subscription removes nothing, so its content and its counter stay as they are.
    for topic in [JobTopic::First, JobTopic::Next] {
        sleep(QUIET).await;
        let mut names =
            Vec::from_iter(until_ok(|| subscriptions.list_of(name_of(topic))).await.into_iter().map(|it| it.name));
        if topic == JobTopic::First {
            names.extend(until_ok(|| async { client.routes().list().await }).await.into_iter().map(|it| it.name));
        }
        for name in names {
            unsubscribe(&mix, &client, topic, &name).await;
        }
    }
    sleep(QUIET).await;
    probe(&mix).await;
    for topic in [JobTopic::First, JobTopic::Next, JobTopic::Failed] {
        mix.remark(until_ok(|| stored(&client, topic)).await);
    }
    let spec = SubscriptionSpec::named(LAST_SUBSCRIPTION, name_of(JobTopic::First));
    until_ok(|| async { or_repeated(subscriptions.create(spec.clone()).await, Reason::SubscriptionExists) }).await;
    let mut recovered = Vec::new();
    while recover(&client, &mut recovered).await.is_err() {
        sleep(QUIET).await;
    }
    mix.remark(JobAction::Recovered(recovered));
}

/// Publishes one more job, to see whether the queue is full.
async fn probe(mix: &Mix) {
    let job = "a-last".to_owned();
    let (op, action) = mix.invoke("f1", JobAction::Publish { job: job.clone(), is_due: true, expires: false });
    let outcome = mix.publisher().await.publish(Message::new(job)).await;
    mix.course.recorder().end(&op, phase_of_publish(&outcome), action);
    if outcome.is_err_and(|error| error.error().is(Reason::QueueFull)) {
        mix.remark(JobAction::Refused(LIMIT));
    }
}

async fn stored(client: &Client, topic: JobTopic) -> Result<JobAction, ClientError> {
    let jobs = read(client, name_of(topic)).await?.iter().map(text).collect();
    let cleanup = client.topics().describe(name_of(topic)).await?.cleanup;
    let counted = cleanup.values().filter_map(|it| it.unhandled).map(|it| it.removed_messages).sum();
    Ok(JobAction::Stored { topic, jobs, counted })
}

async fn recover(client: &Client, recovered: &mut Vec<String>) -> Result<(), ClientError> {
    let mut subscriber = client.subscriber(LAST_SUBSCRIPTION).build().await?;
    loop {
        let deliveries = subscriber.fetch(1_000, QUIET).await?;
        if deliveries.is_empty() {
            return Ok(());
        }
        recovered.extend(deliveries.iter().map(|it| text(&it.message)));
        Delivery::ack_all(deliveries).await?;
    }
}
