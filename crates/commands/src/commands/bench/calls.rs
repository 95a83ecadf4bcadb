//! `quorate bench calls`: one RPC per message, as programs without an SDK make them.

use super::options::{Load, SIZE_MAX, Target};
use super::payload::Payload;
use super::publish::{TopicRow, check_any_succeeded, stop_on_ctrl_c};
use super::report::{ErrorRow, LatencyRow, ThroughputRow, cpu_seconds, outcomes};
use super::tally::{Sent, SharedTally};
use super::topic::{BenchTopic, unique_name};
use crate::commands::publish::Codec;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Output, split_lines};
use crate::values::size_up_to;
use bytes::Bytes;
use clap::Args;
use quorate_client::{Client, ClientError, SubscriptionSpec, Topic, Unary};
use quorate_model::period::parse_duration;
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// How long one `Pull` waits for a message.
const PULL_WAIT: Duration = Duration::from_millis(500);

/// Payloads are slices at random offsets of one buffer, so that creating them costs nothing. The buffer is this many
/// bytes longer than a payload.
const TEXT_MARGIN: usize = 4 << 20;

/// Measure single calls: one Publish for each message, without batching or retries
///
/// The connections are spread over the nodes, which forward the calls to the leaders.
#[derive(Debug, Args)]
pub(crate) struct CallsBench {
    #[command(flatten)]
    target: Target,
    /// After each Publish, pull one message and acknowledge it, with a call for each
    #[arg(long)]
    pull: bool,
    /// Payload size of a message, such as 1KiB
    #[arg(long, value_name = "SIZE", default_value = "1024", value_parser = size_up_to::<u32>(SIZE_MAX))]
    size: u32,
    /// Number of calls in flight, on all connections together
    #[arg(long, value_name = "COUNT", default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    in_flight: u32,
    /// Number of connections
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    connections: u32,
    /// Duration of the measurement after the warm-up
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_duration)]
    duration: Duration,
    /// Duration of the warm-up: its messages aren't measured
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_duration)]
    warm_up: Duration,
}

#[derive(Serialize)]
struct Summary {
    bench: &'static str,
    #[serde(flatten)]
    topic: TopicRow,
    messages: u64,
    warm_up_messages: u64,
    #[serde(flatten)]
    throughput: ThroughputRow,
    latency_ms: Option<LatencyRow>,
    errors: Vec<ErrorRow>,
    client_cpu_seconds: f64,
}

/// The settings and state that all callers of a run share.
struct Run {
    topic: String,
    subscription: Option<String>,
    text: Bytes,
    size: usize,
    /// The end of the warm-up.
    from: Instant,
    duration: Duration,
    stop: Arc<AtomicBool>,
    tally: SharedTally,
}

impl CallsBench {
    pub(super) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let client = connect.client()?;
        let load = Load::filling(1, self.size, Payload::Random, Codec::Auto);
        let topic = BenchTopic::prepare(&client, &self.target, &load).await?;
        let measured = self.with_subscription(connect, &client, &topic.topic, output).await;
        // Delete the topic even after a failure, but report the first error.
        measured.and(topic.remove(&client).await)
    }

    async fn with_subscription(
        &self,
        connect: &Connect,
        client: &Client,
        topic: &Topic,
        output: Output,
    ) -> Result<(), Failure> {
        if !self.pull {
            return self.measure(connect, client, topic, None, output).await;
        }
        let name = unique_name();
        client.subscriptions().create(SubscriptionSpec::named(&name, &topic.name)).await?;
        let measured = self.measure(connect, client, topic, Some(name.clone()), output).await;
        measured.and(super::consume::Consumers::remove(name, client).await)
    }

    async fn measure(
        &self,
        connect: &Connect,
        client: &Client,
        topic: &Topic,
        subscription: Option<String>,
        output: Output,
    ) -> Result<(), Failure> {
        let view = client.cluster().get().await?;
        let nodes = view.nodes.values().filter(|node| node.reachable).cycle().take(self.connections as usize);
        let connections = nodes.map(|node| Ok(connect.client()?.unary(&node.address)));
        let connections = connections.collect::<Result<Vec<_>, Failure>>()?;
        let size = self.size as usize;
        let cpu = cpu_seconds();
        let run = Arc::new(Run {
            topic: topic.name.clone(),
            subscription,
            text: Payload::Random.text(size + TEXT_MARGIN),
            size,
            from: Instant::now() + self.warm_up,
            duration: self.duration,
            stop: stop_on_ctrl_c(),
            tally: SharedTally::new(),
        });
        let callers = connections.into_iter().cycle().take(self.in_flight as usize);
        callers.map(|unary| Arc::clone(&run).repeat(unary)).collect::<JoinSet<()>>().join_all().await;

        let tally = run.tally.lock();
        let summary = Summary {
            bench: "calls",
            topic: TopicRow::of(topic),
            messages: tally.messages,
            warm_up_messages: tally.warm_up,
            throughput: ThroughputRow::of(&tally, run.from),
            latency_ms: LatencyRow::of(&tally.latency),
            errors: ErrorRow::of(&tally),
            client_cpu_seconds: cpu_seconds() - cpu,
        };
        output.lines(&summary, || {
            let outcome = if self.pull { "acknowledged" } else { "published" };
            let table = outcomes(&[(outcome, &tally, run.from)], &summary.errors);
            split_lines(&format!(
                "{}\n\n{table}\n\nclient CPU {:.2} s",
                summary.topic.text(),
                summary.client_cpu_seconds
            ))
        })?;
        check_any_succeeded(&tally)
    }
}

impl Run {
    async fn repeat(self: Arc<Self>, unary: Unary) {
        while self.is_running() {
            let since = Instant::now();
            match self.message(&unary).await {
                Ok(false) => {}
                Ok(true) => {
                    let sent = Sent { since, bytes: self.size as u64, measured: since >= self.from };
                    self.tally.lock().arrived(sent, Instant::now());
                }
                Err(error) => self.tally.lock().call_failed(&error),
            }
        }
    }

    /// Publishes one message, and with `--pull` also pulls and acknowledges one. Returns false if the run has ended
    /// before a message arrived, or if this acknowledgement didn't settle the message.
    async fn message(&self, unary: &Unary) -> Result<bool, ClientError> {
        let offset = fastrand::usize(..TEXT_MARGIN);
        unary.publish(&self.topic, self.text.slice(offset..offset + self.size)).await?;
        let Some(subscription) = &self.subscription else { return Ok(true) };
        loop {
            match unary.pull(subscription, PULL_WAIT).await? {
                Some(ack_id) => return unary.acknowledge(subscription, ack_id).await,
                None if self.is_running() => {}
                None => return Ok(false),
            }
        }
    }

    fn is_running(&self) -> bool {
        self.from.elapsed() < self.duration && !self.stop.load(Ordering::Relaxed)
    }
}
