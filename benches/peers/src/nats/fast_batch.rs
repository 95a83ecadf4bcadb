//! Fast batch publishing of NATS 2.14, in which one acknowledgement covers many messages. async-nats has no API for it.
//!
//! The reply subject of each message has the form `INBOX.BATCH.FLOW.fail.SEQUENCE.OPERATION.$FI`. The server then
//! acknowledges every `FLOW` messages, and `fail` makes it end the batch rather than skip a message.

use crate::workload::Publish;
use async_nats::Client;
use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use serde_json::Value;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

const START: u8 = 0;
const APPEND: u8 = 1;
/// Ends the batch without a message. Its answer acknowledges all messages.
const COMMIT: u8 = 3;

/// A batch is committed after this long without traffic, or its last messages would never be acknowledged.
const IDLE: Duration = Duration::from_millis(100);

const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);

type Ack = oneshot::Sender<Result<(), String>>;

/// A lane that publishes to `subject` with `in_flight` unacknowledged messages.
pub(super) fn lane(client: Client, subject: String, in_flight: usize) -> Publish {
    let (queue, mut messages) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Some(first) = messages.recv().await {
            let mut unacknowledged = VecDeque::new();
            // Four acknowledgements per window keep the pipeline full.
            let outcome = batch(&client, &subject, in_flight / 4, first, &mut messages, &mut unacknowledged).await;
            unacknowledged.into_iter().for_each(|(_, ack)| _ = ack.send(outcome.clone()));
        }
    });
    std::sync::Arc::new(move |payload| {
        let (ack, acknowledged) = oneshot::channel();
        // If the task has ended, the acknowledgement fails.
        _ = queue.send((payload, ack));
        acknowledged.map(|outcome| outcome.map_err(|error| error.to_string())?).boxed()
    })
}

/// Publishes one batch until the lane is idle. Returns the outcome of the messages that remain in `unacknowledged`.
async fn batch(
    client: &Client,
    subject: &str,
    flow: usize,
    first: (Bytes, Ack),
    messages: &mut mpsc::UnboundedReceiver<(Bytes, Ack)>,
    unacknowledged: &mut VecDeque<(u64, Ack)>,
) -> Result<(), String> {
    // The last part of the inbox is unique, and serves as the batch's id.
    let inbox = client.new_inbox();
    let subject = async_nats::Subject::from(subject);
    let send = async |sequence: u64, operation: u8, payload: Bytes| {
        let reply = format!("{inbox}.{flow}.fail.{sequence}.{operation}.$FI");
        client.publish_with_reply(subject.clone(), reply, payload).await.map_err(|error| error.to_string())
    };

    unacknowledged.push_back((1, first.1));
    let mut answers = client.subscribe(format!("{inbox}.>")).await.map_err(|error| error.to_string())?;
    send(1, START, first.0).await?;

    let mut sequence = 1;
    let mut is_active = true;
    let mut checks = tokio::time::interval(IDLE);
    checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            answer = answers.next() => {
                let acknowledged = acknowledged(answer)?.ok_or("the server ended the batch")?;
                let count = unacknowledged.partition_point(|(sequence, _)| *sequence <= acknowledged);
                unacknowledged.drain(..count).for_each(|(_, ack)| _ = ack.send(Ok(())));
            }
            Some((payload, ack)) = messages.recv() => {
                sequence += 1;
                is_active = true;
                unacknowledged.push_back((sequence, ack));
                send(sequence, APPEND, payload).await?;
            }
            _ = checks.tick() => if !std::mem::take(&mut is_active) { break },
        }
    }

    send(sequence + 1, COMMIT, Bytes::new()).await?;
    let committed = async {
        while acknowledged(answers.next().await)?.is_some() {}
        Ok(())
    };
    tokio::time::timeout(COMMIT_TIMEOUT, committed).await.map_err(|error| error.to_string())?
}

/// The sequence up to which an answer acknowledges messages; `None` for the answer that ends the batch.
fn acknowledged(answer: Option<async_nats::Message>) -> Result<Option<u64>, String> {
    let answer = answer.ok_or("the connection is closed")?;
    let json: Value = serde_json::from_slice(&answer.payload).map_err(|_| format!("status {:?}", answer.status))?;
    match json["type"].as_str() {
        Some("ack") => Ok(Some(json["seq"].as_u64().unwrap_or(0))),
        None if json["error"].is_null() => Ok(None),
        kind => Err(json["error"]["description"].as_str().or(kind).unwrap_or("unknown answer").to_owned()),
    }
}
