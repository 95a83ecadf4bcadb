//! Measures how long clients stall when a node is killed, frozen, brought back, or restarted gracefully.
//!
//! `harness failover` is its counterpart for correctness: it uses one partition, can also isolate a node, and checks
//! the history.
//!
//! Every partition has a fixed-rate publisher, with one message per batch. Two consumers get every message: the SDK's
//! subscriber, and a plain gRPC stream at a node that the event spares. For each of these three clients, a partition's
//! *gap* is the longest time between two consecutive acknowledgements or deliveries around the event, so it is at least
//! the publish interval. *Recovered* is the time from the event to the first one for a message that was due after it.

mod consumers;
mod publishers;
mod timelines;

use crate::cluster::{Cluster, build_of, wait_for_leaders};
use crate::failure::Failure;
use crate::figures::{largest, markdown, median, percentile};
use clap::Args;
use nix::sys::signal::Signal;
use publishers::Publishers;
use quorate_client::{Client, SubscriptionSpec, TopicSpec};
use serde_json::{Value, json};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use timelines::Timelines;
use tokio::task::JoinSet;
use tokio::time::sleep;

const TOPIC: &str = "bench-failover";
const DIRECT_SUBSCRIPTION: &str = "bench-failover-direct";
const FORWARDED_SUBSCRIPTION: &str = "bench-failover-forwarded";

/// The names of the measured clients.
const CLIENTS: [&str; 3] = ["publisher", "subscriber", "forwarded stream"];

/// Interval between checks whether all partitions have recovered.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An event's measurement continues for this long after all partitions have recovered.
const MEASURE_AFTER_RECOVERY: Duration = Duration::from_secs(2);

/// Pause before the next event, after the cluster is healthy again.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// Options of the measurement.
#[derive(Debug, Args)]
pub struct Failover {
    /// Number of kills with SIGKILL; the nodes take turns
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u32).range(..=1000))]
    kills: u32,
    /// Number of freezes with SIGSTOP; the nodes take turns
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u32).range(..=1000))]
    pauses: u32,
    /// Number of graceful restarts; the nodes take turns
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(..=1000))]
    restarts: u32,
    /// Partitions of three replicas each
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1000))]
    partitions: u32,
    /// Messages per second to each partition
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rate: u32,
    /// How long a node stays frozen, in seconds
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u64).range(1..=600))]
    pause_seconds: u64,
    /// Fail if a partition has not recovered this many seconds after an event
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3600))]
    patience: u64,
    /// One JSON object per line instead of tables
    #[arg(long)]
    json: bool,
}

/// The kind of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Kill,
    Return,
    Pause,
    Resume,
    Restart,
}

/// An event's effect on one client in the affected partitions, in milliseconds per partition.
#[derive(Debug)]
struct Event {
    kind: Kind,
    client: &'static str,
    node: u64,
    gaps: Vec<f64>,
    recovered: Vec<f64>,
    /// The longest gap among the unaffected partitions.
    others: f64,
}

impl Failover {
    /// Measures and prints the results.
    ///
    /// # Errors
    /// If the cluster can't be started, or a partition doesn't recover.
    pub async fn run(&self, quorate: &Path) -> Result<(), Failure> {
        let cluster = Cluster::start(quorate, 3)?;
        let client = cluster.client()?;
        let spec =
            TopicSpec { partitions: Some(self.partitions), replication_factor: Some(3), ..TopicSpec::named(TOPIC) };
        client.topics().create(spec).await?;
        wait_for_leaders(&client, TOPIC).await?;
        if !self.json {
            println!("{}; {} partitions × 3, {} messages/s to each\n", build_of(quorate)?, self.partitions, self.rate);
        }

        let clients = CLIENTS.map(|name| Arc::new(Timelines::new(name, self.partitions)));
        let [acks, direct, _] = clients.clone();
        for name in [DIRECT_SUBSCRIPTION, FORWARDED_SUBSCRIPTION] {
            client.subscriptions().create(SubscriptionSpec::named(name, TOPIC)).await?;
        }
        let subscriber = cluster.client()?.subscriber(DIRECT_SUBSCRIPTION).build().await?;
        let mut subscriber = spawn_consumer(consumers::subscribe(subscriber, direct));
        let publishers = Publishers::start(&client, TOPIC, self.partitions, self.rate, acks).await?;
        let mut run = Run { options: self, cluster, client, clients, forwarded: JoinSet::new() };
        let mut events = Vec::new();
        for turn in 0..self.kills {
            run.kill(turn, &mut events).await?;
        }
        for turn in 0..self.pauses {
            run.pause(turn, &mut events).await?;
        }
        for turn in 0..self.restarts {
            run.restart(turn, &mut events).await?;
        }
        let errors = publishers.stop().await;
        // The consumers must end before the cluster does, or they report its end as a failure.
        subscriber.shutdown().await;
        run.forwarded.shutdown().await;

        if self.json {
            events.iter().for_each(|event| println!("{}", event.json()));
            summaries(&events).for_each(|row| println!("{}", row.json()));
        } else {
            let rows: Vec<Vec<String>> = events.iter().map(Event::cells).collect();
            println!("{}", markdown(&Event::HEADER, &rows));
            let rows: Vec<Vec<String>> = summaries(&events).map(|row| row.cells()).collect();
            println!("{}", markdown(&Summary::HEADER, &rows));
            println!("messages without an acknowledgement: {}", errors.unwrap_or_else(|| "none".to_owned()));
        }
        Ok(())
    }
}

/// The state of a run.
struct Run<'a> {
    options: &'a Failover,
    cluster: Cluster,
    client: Client,
    /// The timelines of the [`CLIENTS`].
    clients: [Arc<Timelines>; 3],
    /// The forwarded stream. It moves to another node before each event.
    forwarded: JoinSet<()>,
}

/// Runs a consumer until the result is dropped.
fn spawn_consumer(consumer: impl Future<Output = Result<(), Failure>> + Send + 'static) -> JoinSet<()> {
    let mut task = JoinSet::new();
    task.spawn(async {
        if let Err(error) = consumer.await {
            eprintln!("a consumer has stopped: {error}");
        }
    });
    task
}

impl Run<'_> {
    async fn kill(&mut self, turn: u32, events: &mut Vec<Event>) -> Result<(), Failure> {
        let (node, pid) = self.next_victim(turn).await?;
        let led = self.led_by(node).await?;
        let kill = || self.cluster.signal(pid, Signal::SIGKILL);
        events.extend(self.event(Kind::Kill, node, &led, Duration::ZERO, kill).await?);
        events.extend(self.event(Kind::Return, node, &self.all(), Duration::ZERO, || self.bring_back(node)).await?);
        Ok(())
    }

    async fn pause(&mut self, turn: u32, events: &mut Vec<Event>) -> Result<(), Failure> {
        let (node, pid) = self.next_victim(turn).await?;
        let led = self.led_by(node).await?;
        let frozen = Duration::from_secs(self.options.pause_seconds);
        let freeze = || self.cluster.signal(pid, Signal::SIGSTOP);
        let paused = self.event(Kind::Pause, node, &led, frozen, freeze).await;
        let thaw = || self.cluster.signal(pid, Signal::SIGCONT);
        // Thaws the node even after an error, because a frozen process cannot stop gracefully.
        let resumed = self.event(Kind::Resume, node, &self.all(), Duration::ZERO, thaw).await;
        events.extend(paused?.into_iter().chain(resumed?));
        Ok(())
    }

    async fn restart(&mut self, turn: u32, events: &mut Vec<Event>) -> Result<(), Failure> {
        let (node, _) = self.next_victim(turn).await?;
        events.extend(self.event(Kind::Restart, node, &self.all(), Duration::ZERO, || self.bring_back(node)).await?);
        Ok(())
    }

    /// Waits for a healthy, settled cluster, and returns the id and pid of the next node. The forwarded stream moves
    /// to the node after that one.
    async fn next_victim(&mut self, turn: u32) -> Result<(u64, i32), Failure> {
        self.cluster.wait_healthy()?;
        let nodes = self.cluster.nodes();
        let address = nodes[(turn as usize + 1) % nodes.len()].client.clone();
        let [.., forwarded] = self.clients.clone();
        self.forwarded = spawn_consumer(consumers::forward(address, FORWARDED_SUBSCRIPTION, forwarded));
        sleep(SETTLE_TIME).await;
        let node = nodes[turn as usize % nodes.len()].id;
        let pid = self.cluster.pid(node)?.ok_or_else(|| Failure::new(format!("node {node} has ended by itself")))?;
        Ok((node, pid))
    }

    fn bring_back(&self, node: u64) -> Result<(), Failure> {
        self.cluster.restart(node)?;
        self.cluster.wait_healthy()
    }

    /// The partitions that a node leads now.
    async fn led_by(&self, node: u64) -> Result<Vec<usize>, Failure> {
        let view = self.client.cluster().get().await?;
        let topic = view.topic(TOPIC).ok_or_else(|| Failure::new(format!("topic {TOPIC} is gone")))?;
        let leaders = topic.partitions.iter().map(|partition| partition.leadership.node.map(|leader| leader.get()));
        Ok(leaders.enumerate().filter(|(_, leader)| *leader == Some(node)).map(|(partition, _)| partition).collect())
    }

    fn all(&self) -> Vec<usize> {
        (0..self.options.partitions as usize).collect()
    }

    /// Runs `act`, and measures until every partition has recovered and `at_least` has passed.
    async fn event(
        &self,
        kind: Kind,
        node: u64,
        concerned: &[usize],
        at_least: Duration,
        act: impl FnOnce() -> Result<(), Failure>,
    ) -> Result<Vec<Event>, Failure> {
        self.clients.iter().for_each(|client| client.forget());
        // Every gap needs an arrival before the event as its start.
        self.wait_for_arrivals_since(Instant::now(), kind, node).await?;
        let begun = Instant::now();
        act()?;
        self.wait_for_arrivals_since(Instant::now(), kind, node).await?;
        sleep(MEASURE_AFTER_RECOVERY.max(at_least.saturating_sub(begun.elapsed()))).await;

        let ms = |time: Duration| (time.as_secs_f64() * 10_000.0).round() / 10.0;
        let mut events = Vec::new();
        for client in &self.clients {
            let seen = client.seen_since(begun);
            let others = (0..seen.len()).filter(|partition| !concerned.contains(partition));
            let event = Event {
                kind,
                client: client.client,
                node,
                gaps: concerned.iter().map(|partition| ms(seen[*partition].gap)).collect(),
                recovered: concerned.iter().map(|partition| ms(seen[*partition].recovered)).collect(),
                others: largest(&Vec::from_iter(others.map(|partition| ms(seen[partition].gap)))),
            };
            eprintln!("{}", event.line());
            events.push(event);
        }
        Ok(events)
    }

    async fn wait_for_arrivals_since(&self, moment: Instant, kind: Kind, node: u64) -> Result<(), Failure> {
        let timeout = Duration::from_secs(self.options.patience);
        for client in &self.clients {
            while let Some(partition) = client.silent_since(moment).first() {
                if moment.elapsed() > timeout {
                    let client = client.client;
                    let silence = format!("the {client} has got nothing from partition {partition} for {timeout:?}");
                    return Err(Failure::new(format!("{} of node {node}: {silence}", kind.name())));
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

impl Kind {
    const ALL: [Kind; 5] = [Kind::Kill, Kind::Return, Kind::Pause, Kind::Resume, Kind::Restart];

    fn name(self) -> &'static str {
        match self {
            Kind::Kill => "kill -9",
            Kind::Return => "return after kill -9",
            Kind::Pause => "freeze",
            Kind::Resume => "thaw",
            Kind::Restart => "restart in order",
        }
    }
}

impl Event {
    const HEADER: [&'static str; 9] = [
        "event",
        "client",
        "node",
        "partitions",
        "gap median ms",
        "gap max ms",
        "recovered median ms",
        "recovered max ms",
        "others' max ms",
    ];

    fn cells(&self) -> Vec<String> {
        let figures =
            [median(&self.gaps), largest(&self.gaps), median(&self.recovered), largest(&self.recovered), self.others];
        let counts =
            [self.kind.name().to_owned(), self.client.to_owned(), self.node.to_string(), self.gaps.len().to_string()];
        counts.into_iter().chain(figures.map(|ms| format!("{ms:.0}"))).collect()
    }

    fn line(&self) -> String {
        let kind = self.kind.name();
        let node = self.node;
        let client = self.client;
        let count = self.gaps.len();
        let median = median(&self.gaps);
        let max = largest(&self.gaps);
        format!("{kind} of node {node}, {client}: gap over {count} partitions median {median:.0} ms, max {max:.0} ms")
    }

    fn json(&self) -> Value {
        json!({
            "bench": "failover", "event": self.kind.name(), "client": self.client,
            "node_id": self.node, "partitions": self.gaps.len(),
            "gap_ms": {"median": median(&self.gaps), "max": largest(&self.gaps)},
            "recovered_ms": {"median": median(&self.recovered), "max": largest(&self.recovered)},
            "others_gap_ms_max": self.others,
        })
    }
}

/// The results of all events of one kind, for one client.
struct Summary {
    kind: Kind,
    client: &'static str,
    events: usize,
    medians: Vec<f64>,
    maxima: Vec<f64>,
    recovered: Vec<f64>,
}

fn summaries(events: &[Event]) -> impl Iterator<Item = Summary> {
    Kind::ALL.into_iter().flat_map(move |kind| CLIENTS.map(|client| summary(kind, client, events))).flatten()
}

fn summary(kind: Kind, client: &'static str, events: &[Event]) -> Option<Summary> {
    let counts = |event: &&Event| event.kind == kind && event.client == client && !event.gaps.is_empty();
    let of_kind: Vec<&Event> = events.iter().filter(counts).collect();
    (!of_kind.is_empty()).then(|| Summary {
        kind,
        client,
        events: of_kind.len(),
        medians: of_kind.iter().map(|event| median(&event.gaps)).collect(),
        maxima: of_kind.iter().map(|event| largest(&event.gaps)).collect(),
        recovered: of_kind.iter().flat_map(|event| event.recovered.iter().copied()).collect(),
    })
}

impl Summary {
    const HEADER: [&'static str; 6] = [
        "over events",
        "client",
        "events",
        "median gap p50 / p99 / max ms",
        "max gap p50 / p99 / max ms",
        "recovered p50 / p99 / max ms",
    ];

    fn cells(&self) -> Vec<String> {
        let three = |figures: &[f64]| three(figures).map(|ms| format!("{ms:.0}")).join(" / ");
        let counts = [self.kind.name().to_owned(), self.client.to_owned(), self.events.to_string()];
        counts.into_iter().chain([three(&self.medians), three(&self.maxima), three(&self.recovered)]).collect()
    }

    fn json(&self) -> Value {
        let row = |figures: &[f64]| {
            let [p50, p99, max] = three(figures);
            json!({"p50": p50, "p99": p99, "max": max})
        };
        json!({
            "bench": "failover", "summary": self.kind.name(), "client": self.client, "events": self.events,
            "median_gap_ms": row(&self.medians), "max_gap_ms": row(&self.maxima), "recovered_ms": row(&self.recovered),
        })
    }
}

fn three(figures: &[f64]) -> [f64; 3] {
    [median(figures), percentile(figures, 0.99), largest(figures)]
}
