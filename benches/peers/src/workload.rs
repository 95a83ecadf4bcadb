//! The load, which is the same for every broker. Each *lane* publishes to one log, with a fixed number of messages in
//! flight.

use crate::followed::Followed;
use crate::payload::Payload;
use bytes::Bytes;
use futures::future::{BoxFuture, Either, select};
use futures::stream::{FuturesUnordered, StreamExt};
use hdrhistogram::Histogram;
use quorate_benches::failure::Failure;
use quorate_benches::machine::{Cost, Meter};
use quorate_benches::usage::Usage;
use quorate_benches::warm_up;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use tokio::task::{JoinSet, unconstrained};

/// The histogram's upper limit: one minute.
const LATENCY_MAX_US: u64 = 60_000_000;

/// How long after the end of a load its last messages may take. Those still in flight then count as errors.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Publishes to one log. Resolves to the broker's acknowledgement or an error.
pub(crate) type Publish = Arc<dyn Fn(Bytes) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// The parameters of a load.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Workload {
    pub(crate) title: &'static str,
    /// Number of partitions, streams or queues. Each has three replicas and its own lane.
    pub(crate) logs: usize,
    /// Connections, shared evenly by the lanes.
    pub(crate) connections: usize,
    /// Messages in flight per lane.
    pub(crate) in_flight: usize,
    /// If true, a message is in flight until its subscriber's ack is confirmed, and latency ends at delivery. Otherwise
    /// both end when the broker acknowledges the publish.
    pub(crate) consumed: bool,
    pub(crate) kind: Kind,
    pub(crate) payload: Payload,
    pub(crate) message_bytes: usize,
    /// The size from which the broker removes the oldest messages of a log. `None`: it keeps all.
    pub(crate) retention_bytes: Option<u32>,
    /// The longest warm-up. It ends earlier once the rate is steady.
    pub(crate) warm_up_max: Duration,
    pub(crate) duration: Duration,
}

/// The kind of operation that each lane repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A publish in the broker's fastest mode.
    Publish,
    /// A publish with one of [`KEYS`] keys. Each connection has one lane, which publishes to all logs.
    Keyed,
    /// A publish with a call and an acknowledgement of its own. Quorate is called by gRPC.
    GrpcCall,
    /// Like [`Kind::GrpcCall`], but Quorate is called by HTTP.
    HttpCall,
    /// A transaction that publishes this many messages to each of two topics.
    Transaction(usize),
    /// A publish that builds a backlog. The measurement is how fast a route then copies it to another topic.
    Routed,
    /// A request that a replier echoes. The two are given the addresses of different nodes.
    Request,
}

/// Size of the text that payloads are cut from: so large that those of one batch hardly overlap.
const TEXT_BYTES: usize = 16 << 20;
static RANDOM: LazyLock<Bytes> = LazyLock::new(|| Payload::Random.text(TEXT_BYTES));

/// The number of different keys of a keyed load.
const KEYS: u32 = 100_000;

pub(crate) fn random_key() -> String {
    format!("key-{}", fastrand::u32(..KEYS))
}

pub(crate) fn random_payload(bytes: usize) -> Bytes {
    cut(&RANDOM, bytes)
}

fn cut(text: &Bytes, bytes: usize) -> Bytes {
    let start = fastrand::usize(..text.len() - bytes);
    text.slice(start..start + bytes)
}

/// What was measured in one round.
#[derive(Clone, Debug, Default)]
pub(crate) struct Measured {
    pub(crate) per_second: f64,
    pub(crate) p50_ms: f64,
    pub(crate) p99_ms: f64,
    /// How long the warm-up took, and whether the rate was steady at its end.
    pub(crate) warm_up: Duration,
    pub(crate) is_steady: bool,
    /// Processor time of the broker's processes; 0 if they were running already.
    pub(crate) server_cpu: Duration,
    /// The cost for the machine, and the operations that succeeded in that time.
    pub(crate) cost: Cost,
    pub(crate) operations: u64,
    pub(crate) errors: BTreeMap<String, u64>,
}

impl Measured {
    pub(crate) fn server_cpu_us_each(&self) -> f64 {
        self.server_cpu.as_secs_f64() * 1e6 / self.operations.max(1) as f64
    }

    pub(crate) fn disk_bytes_each(&self) -> f64 {
        self.cost.disk_bytes / self.operations.max(1) as f64
    }

    pub(crate) fn flushes_each(&self) -> f64 {
        self.cost.flushes / self.operations.max(1) as f64
    }
}

struct Lane {
    operations: u64,
    latency: Histogram<u64>,
    errors: BTreeMap<String, u64>,
}

impl Workload {
    /// Warms the broker up, and measures the load. With `followed`, the caller runs the subscribers. The warm-up has at
    /// least `warm_up_operations`. `pids` are the broker's processes.
    pub(crate) async fn run(
        self,
        lanes: &[Publish],
        followed: Option<&Followed>,
        warm_up_operations: u64,
        pids: &[i32],
    ) -> Result<Measured, Failure> {
        let text = self.payload.text(TEXT_BYTES);
        let begin = Instant::now();
        let mut rates = Vec::new();
        let mut operations = 0;
        let mut is_steady = false;
        while !is_steady && begin.elapsed() < self.warm_up_max {
            let step = Self { duration: warm_up::STEP, ..self }.drive(lanes, followed, &text).await?;
            rates.push(step.per_second);
            operations += step.operations;
            is_steady = operations >= warm_up_operations && warm_up::is_steady(&rates);
        }
        let warm_up = begin.elapsed();
        // A helper process of the broker may have ended.
        let server_cpu = || pids.iter().filter_map(|pid| Usage::of(*pid).ok()).map(|it| it.cpu).sum::<Duration>();
        let meter = Meter::start(&std::env::temp_dir())?;
        let before = server_cpu();
        let measured = self.drive(lanes, followed, &text).await?;
        let server_cpu = server_cpu().saturating_sub(before);
        Ok(Measured { warm_up, is_steady, server_cpu, cost: meter.stop()?, ..measured })
    }

    /// Runs all lanes at once for the load's duration.
    async fn drive(self, lanes: &[Publish], followed: Option<&Followed>, text: &Bytes) -> Result<Measured, Failure> {
        let until = Instant::now() + self.duration;
        let mut running = JoinSet::new();
        for publish in lanes {
            let publishing =
                lane(Arc::clone(publish), followed.cloned(), text.clone(), self.message_bytes, self.in_flight, until);
            // tokio's cooperative scheduling would interrupt a lane every few dozen messages, and the rest would be
            // polled for nothing.
            running.spawn(unconstrained(publishing));
        }
        let mut latency = histogram()?;
        let mut errors = BTreeMap::new();
        let mut operations = 0;
        while let Some(ended) = running.join_next().await {
            let ended = ended.map_err(|error| Failure::new(error.to_string()))??;
            operations += ended.operations;
            latency.add(&ended.latency).map_err(|error| Failure::new(error.to_string()))?;
            for (reason, count) in ended.errors {
                *errors.entry(reason).or_default() += count;
            }
        }
        let ms = |quantile| Duration::from_micros(latency.value_at_quantile(quantile)).as_secs_f64() * 1000.0;
        // Counts the acknowledgements that arrived within the interval, whenever their messages were sent.
        #[expect(clippy::cast_precision_loss, reason = "far below 2^53")]
        let per_second = latency.len() as f64 / self.duration.as_secs_f64();
        Ok(Measured { per_second, p50_ms: ms(0.5), p99_ms: ms(0.99), operations, errors, ..Measured::default() })
    }
}

async fn lane(
    publish: Publish,
    followed: Option<Followed>,
    text: Bytes,
    message_bytes: usize,
    in_flight: usize,
    until: Instant,
) -> Result<Lane, Failure> {
    let mut lane = Lane { operations: 0, latency: histogram()?, errors: BTreeMap::new() };
    let mut pending = FuturesUnordered::new();
    let send = || {
        let payload = cut(&text, message_bytes);
        let sent = Instant::now();
        let (payload, taken) = match &followed {
            Some(followed) => {
                let (payload, taken) = followed.send(&payload);
                (payload, Some(taken))
            }
            None => (payload, None),
        };
        let published = publish(payload);
        async move {
            let outcome = match (published.await, taken) {
                (Ok(()), Some(taken)) => taken.await,
                (outcome, _) => outcome.map(|()| Instant::now()),
            };
            (sent, outcome)
        }
    };

    (0..in_flight).for_each(|_| pending.push(send()));
    let mut given_up = pin!(tokio::time::sleep_until((until + TIMEOUT).into()));
    while let Either::Left((Some((sent, outcome)), _)) = select(pending.next(), &mut given_up).await {
        let now = Instant::now();
        lane.operations += u64::from(outcome.is_ok());
        match outcome {
            Ok(at) if now < until => {
                let micros = u64::try_from((at - sent).as_micros()).unwrap_or(u64::MAX);
                lane.latency.saturating_record(micros);
            }
            Ok(_) => {}
            Err(reason) => {
                *lane.errors.entry(reason).or_default() += 1;
                // A client that fails immediately needs CPU time to reconnect.
                tokio::task::yield_now().await;
            }
        }

        if now < until {
            pending.push(send());
        }
    }

    if !pending.is_empty() {
        lane.errors.insert("unanswered".to_owned(), pending.len() as u64);
    }
    Ok(lane)
}

fn histogram() -> Result<Histogram<u64>, Failure> {
    Histogram::new_with_bounds(1, LATENCY_MAX_US, 3).map_err(|error| Failure::new(error.to_string()))
}
