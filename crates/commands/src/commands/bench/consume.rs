//! Subscribers that share one subscription and acknowledge each message individually.

use super::topic::unique_name;
use crate::connect::Connect;
use crate::failure::Failure;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_client::{Client, ClientError, ReceivedMessage, Settled, Start, Subscriber, SubscriptionSpec};
use roaring::RoaringTreemap;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

/// A temporary subscription and its subscribers.
pub(super) struct Consumers {
    subscription: String,
    pub(super) subscribers: Vec<Consumer>,
}

/// A subscriber, with the set of acknowledged messages that all subscribers share.
pub(super) struct Consumer {
    subscriber: Subscriber,
    settled: Arc<AckedOffsets>,
}

/// The offsets of the acknowledged messages, by partition, so that each message counts once. The broker's answer can't
/// decide that: it is `Settled::Already` both for a retry after a lost response, which counts, and for a second
/// subscriber's acknowledgement, which doesn't.
#[derive(Default)]
struct AckedOffsets(Mutex<BTreeMap<u32, RoaringTreemap>>);

impl AckedOffsets {
    /// Records an acknowledged message; returns false if it was recorded before.
    fn is_first(&self, partition: u32, offset: u64) -> bool {
        let mut partitions = self.0.lock();
        partitions.entry(partition).or_default().insert(offset)
    }
}

/// Receives the events of a subscriber.
pub(super) trait DeliveryRecorder: Send + 'static {
    /// A message was delivered or redelivered.
    fn delivered(&self, message: &ReceivedMessage, now: Instant);
    /// An acknowledgement was confirmed.
    fn settled(&self, bytes: u64, now: Instant);
    /// An acknowledgement has failed, or was for a message that had been counted already.
    fn lost(&self);
}

impl Consumers {
    /// Creates the subscription and `count` subscribers, each with its own connections.
    pub(super) async fn prepare(connect: &Connect, topic: &str, start: Start, count: u32) -> Result<Self, Failure> {
        let subscription = unique_name();
        // With few keys, order would limit the rate to what one consumer for each key can do.
        let spec =
            SubscriptionSpec { start: Some(start), ordered: false, ..SubscriptionSpec::named(&subscription, topic) };
        connect.client()?.subscriptions().create(spec).await?;
        let mut subscribers = Vec::new();
        let settled = Arc::new(AckedOffsets::default());
        for _ in 0..count {
            let subscriber = connect.client()?.subscriber(&subscription).patience(connect.timeout()).build().await?;
            subscribers.push(Consumer { subscriber, settled: Arc::clone(&settled) });
        }
        Ok(Self { subscription, subscribers })
    }

    /// Deletes the subscription.
    pub(super) async fn remove(subscription: String, client: &Client) -> Result<(), Failure> {
        client.subscriptions().force().delete(&subscription).await.map_err(|error| {
            Failure::from(error).during(format!("deleting {subscription}, which this benchmark had created"))
        })
    }

    pub(super) fn name(&self) -> String {
        self.subscription.clone()
    }
}

/// Receives and acknowledges messages until the task is aborted or the subscriber fails.
pub(super) async fn consume(consumer: Consumer, recorder: impl DeliveryRecorder) -> Result<(), ClientError> {
    let Consumer { mut subscriber, settled } = consumer;
    let mut acknowledgements = FuturesUnordered::new();
    loop {
        tokio::select! {
            delivery = subscriber.next() => {
                let Some(delivery) = delivery.transpose()? else { return Ok(()) };
                recorder.delivered(&delivery.message, Instant::now());
                let partition = delivery.message.partition;
                let offset = delivery.message.offset;
                let bytes = delivery.message.data.len() as u64;
                acknowledgements.push(async move { (partition, offset, bytes, delivery.ack().await) });
            }
            Some((partition, offset, bytes, outcome)) = acknowledgements.next() => match outcome {
                Ok(Settled::Done | Settled::Already) if settled.is_first(partition, offset) => {
                    recorder.settled(bytes, Instant::now());
                }
                // The message was counted already, or will be redelivered.
                _ => recorder.lost(),
            },
        }
    }
}
