//! The same load against Quorate and against other brokers, in one run: three nodes each, three replicas of
//! everything, rounds interleaved. Only ratios of one run mean anything. Run by `cargo xtask bench peers`.
//!
//! - [`workload`]: the load, the same code for all
//! - [`payload`]: the payloads of `quorate bench`
//! - [`followed`]: tracks messages until they are acknowledged
//! - [`quorate`], [`nats`], [`rabbitmq`], [`kafka`]: starting three nodes, and publishing with the usual client; the
//!   first two also consume
//! - [`report`]: medians and ratios

mod followed;
mod kafka;
mod nats;
#[path = "../../../crates/commands/src/commands/bench/payload.rs"]
mod payload;
mod quorate;
mod rabbitmq;
mod report;
mod workload;

use clap::{Parser, ValueEnum};
use followed::Followed;
use kafka::Kafka;
use nats::Nats;
use payload::Payload;
use quorate::Quorate;
use quorate_benches::failure::Failure;
use quorate_benches::machine;
use quorate_benches::peers::rabbitmq_script;
use rabbitmq::RabbitMq;
use report::Results;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use workload::{Kind, Measured, Publish, Workload};

/// Compares brokers on this machine: throughput and latency of replicated publishing, and of consuming.
#[derive(Debug, Parser)]
#[command(name = "peers", args_override_self = true)]
struct Arguments {
    /// The `quorate` binary
    #[arg(long, value_name = "FILE")]
    quorate: PathBuf,
    /// Measure only these brokers, and always Quorate [default: all that are installed]
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Peer>,
    /// Only the loads whose title contains this text; may be given several times [default: all]
    #[arg(long, value_name = "TEXT")]
    load: Vec<String>,
    /// Number of rounds; each round restarts every broker
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Seconds that each load is measured in each round
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u64).range(1..=600))]
    duration: u64,
    /// Seconds of warm-up before each measurement, at most; it ends once the rate is steady
    #[arg(long, default_value_t = 90, value_parser = clap::value_parser!(u64).range(0..=600))]
    warm_up: u64,
    /// One round of 3 s after 2 s of warm-up, for a first impression; too short for Kafka
    #[arg(long, conflicts_with_all = ["rounds", "duration", "warm_up"])]
    quick: bool,
    /// Payload bytes per message
    #[arg(long, value_name = "BYTES", default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    size: u32,
    /// Partitions or streams with one message in flight each; Quorate and NATS only. 0: leave it out
    #[arg(long, value_name = "COUNT", default_value_t = 500, value_parser = clap::value_parser!(u32).range(0..=1000))]
    sparse: u32,
    /// MiB that each partition, stream or queue keeps, except in loads with many of them or a route. 0: no limit
    #[arg(long, value_name = "MIB", default_value_t = 32, value_parser = clap::value_parser!(u32).range(0..=2047))]
    retention: u32,
    /// Measure transactions and routes instead; Quorate and Kafka only
    #[arg(long)]
    transactions: bool,
    /// Measure requests and replies instead; Quorate and NATS only
    #[arg(long, conflicts_with = "transactions")]
    requests: bool,
    /// One JSON object per measurement instead of tables
    #[arg(long)]
    json: bool,

    /// The NATS server to start [default: the one in PATH]
    #[arg(long, value_name = "FILE", default_value = "nats-server", env = "NATS_SERVER")]
    nats_server: String,
    /// Use a running NATS cluster: addresses, separated by commas
    #[arg(long, value_name = "HOST:PORT,…", env = "NATS_ADDRESS")]
    nats: Option<String>,
    /// The RabbitMQ server script to start [default: the one that is installed]
    #[arg(long, value_name = "FILE", env = "RABBITMQ_SERVER")]
    rabbitmq_server: Option<String>,
    /// Use a running RabbitMQ cluster: AMQP URIs, separated by commas
    #[arg(long, value_name = "URI,…", env = "RABBITMQ_ADDRESS")]
    rabbitmq: Option<String>,
    /// Where Kafka is unpacked: a directory with `libs` in it
    #[arg(long, value_name = "DIR", env = "KAFKA_HOME")]
    kafka_home: Option<PathBuf>,
    /// Use a running Kafka cluster: bootstrap addresses, separated by commas
    #[arg(long, value_name = "HOST:PORT,…", env = "KAFKA_ADDRESS")]
    kafka: Option<String>,
}

/// A broker to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Peer {
    Quorate,
    Nats,
    /// NATS with `sync_interval: always`, which is as durable as Quorate
    NatsFsync,
    Rabbitmq,
    Kafka,
    /// Kafka with `flush.messages=1`, which is as durable as Quorate
    KafkaFsync,
}

/// A running cluster of a broker.
enum Running {
    Quorate(Quorate),
    Nats(Nats),
    RabbitMq(RabbitMq),
    Kafka(Kafka),
}

#[tokio::main]
async fn main() -> ExitCode {
    let mut arguments = Arguments::parse();
    if arguments.quick {
        arguments.rounds = 1;
        arguments.duration = 3;
        arguments.warm_up = 2;
    }
    match stoppable(arguments.run()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("error: {failure}");
            ExitCode::FAILURE
        }
    }
}

/// Drops `run` on SIGINT or SIGTERM, which stops its processes.
async fn stoppable(run: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        outcome = run => outcome,
        _ = tokio::signal::ctrl_c() => Err(Failure::new("stopped before the end")),
        _ = terminate.recv() => Err(Failure::new("stopped before the end")),
    }
}

impl Arguments {
    async fn run(&self) -> Result<(), Failure> {
        let mut results = Results::new(machine::describe(&std::env::temp_dir())?);
        for peer in Peer::value_variants().iter().copied() {
            let wanted = self.only.is_empty() || self.only.contains(&peer) || peer == Peer::Quorate;
            let wanted =
                wanted && (!self.transactions || matches!(peer, Peer::Quorate | Peer::Kafka | Peer::KafkaFsync));
            let wanted = wanted && (!self.requests || matches!(peer, Peer::Quorate | Peer::Nats));
            match self.about(peer)? {
                Some(about) if wanted => results.take_part(peer, about),
                None if wanted => eprintln!("{} is left out: {}", peer.name(), peer.how_to_install()),
                _ => {}
            }
        }

        let mut workloads = self.workloads();
        workloads.retain(|it| self.load.is_empty() || self.load.iter().any(|text| it.title.contains(text)));
        if workloads.is_empty() {
            let titles: Vec<_> = self.workloads().iter().map(|it| it.title).collect();
            return Err(Failure::new(format!("--load matches none of the loads: {}", titles.join("; "))));
        }

        let mut peers = results.peers();
        for round in 1..=self.rounds {
            for peer in peers.clone() {
                match self.measure(peer, round, &workloads, &mut results).await {
                    Err(failure) if peer == Peer::Quorate => return Err(failure),
                    // The other brokers' results stay valid. The failed broker takes no part in later rounds, because
                    // results are compared by round.
                    Err(failure) => {
                        eprintln!("{} is left out from round {round} on: {failure}", peer.name());
                        peers.retain(|other| *other != peer);
                    }
                    Ok(()) => {}
                }
            }
        }

        results.print(&workloads, self.json);
        Ok(())
    }

    async fn measure(
        &self,
        peer: Peer,
        round: u32,
        workloads: &[Workload],
        results: &mut Results,
    ) -> Result<(), Failure> {
        if !workloads.iter().any(|workload| peer.does(workload)) {
            return Ok(());
        }
        let running = self.start(peer).await?;
        let pids = running.pids()?;
        let mut warm_up_operations = peer.warm_up_operations();
        for (number, workload) in workloads.iter().enumerate().filter(|(_, workload)| peer.does(workload)) {
            let name = format!("bench-{round}-{number}");
            let lanes = running.lanes(peer, &name, workload).await?;
            let followed = workload.consumed.then(Followed::default);
            // Dropping this value stops the subscribers.
            let _subscribers = match &followed {
                Some(followed) => running.subscribe(&name, workload, followed).await?,
                None => JoinSet::new(),
            };
            let mut measured = workload.run(&lanes, followed.as_ref(), warm_up_operations, &pids).await?;
            // The later loads find the processes warm.
            warm_up_operations = 0;
            if let (Kind::Routed, Running::Quorate(quorate)) = (workload.kind, &running) {
                let Measured { warm_up, is_steady, .. } = measured;
                measured = Measured { warm_up, is_steady, ..quorate.route(&name, workload).await? };
            }
            eprintln!("{}", report::line(peer, round, workload, &measured));
            results.add(peer, number, measured);
        }
        Ok(())
    }

    fn workloads(&self) -> Vec<Workload> {
        let full = Workload {
            title: "4 publishers × 256 in flight",
            logs: 4,
            connections: 4,
            in_flight: 256,
            consumed: false,
            kind: Kind::Publish,
            payload: Payload::Random,
            message_bytes: self.size as usize,
            retention_bytes: Some(self.retention << 20).filter(|bytes| *bytes > 0),
            warm_up_max: Duration::from_secs(self.warm_up),
            duration: Duration::from_secs(self.duration),
        };
        let one = Workload { title: "one publish in flight", logs: 1, connections: 1, in_flight: 1, ..full };

        if self.requests {
            let request = Workload { title: "one request in flight", kind: Kind::Request, ..one };
            return vec![one, request, Workload { title: "64 requests in flight", in_flight: 64, ..request }];
        }
        if self.transactions {
            return Self::transaction_workloads(one, full);
        }
        self.publishing_workloads(full)
    }

    /// The loads of `--transactions`. They vary `one` and `full`, the plain loads with one and with many messages in
    /// flight.
    fn transaction_workloads(one: Workload, full: Workload) -> Vec<Workload> {
        let many = Workload {
            title: "64 transactions over two topics in flight",
            in_flight: 64,
            kind: Kind::Transaction(1),
            ..one
        };
        vec![
            one,
            Workload { title: "one transaction over two topics in flight", in_flight: 1, ..many },
            many,
            Workload {
                title: "4 transactions of 100 messages in flight",
                in_flight: 4,
                kind: Kind::Transaction(50),
                ..many
            },
            full,
            Workload { title: "a route carries a backlog", kind: Kind::Routed, retention_bytes: None, ..full },
        ]
    }

    /// The default loads, which all vary the load `full`.
    fn publishing_workloads(&self, full: Workload) -> Vec<Workload> {
        let single = Workload { title: "4 publishers × 1 in flight", in_flight: 1, ..full };
        let title = "one in flight on each of many logs";
        let sparse = Workload { title, logs: self.sparse as usize, retention_bytes: None, ..single };
        let title = "4 publishers × 256 in flight, taken and acknowledged one by one";
        let consumed = Workload { title, consumed: true, ..full };
        let title = "4 publishers × 1 in flight, taken and acknowledged one by one";
        let consumed_single = Workload { title, consumed: true, ..single };
        let json = Workload { title: "4 publishers × 256 in flight, JSON", payload: Payload::Json, ..full };
        let large = Workload { title: "4 publishers × 4,096 in flight", in_flight: 4096, ..full };
        let grpc = Workload { title: "256 single calls in flight, gRPC", in_flight: 64, kind: Kind::GrpcCall, ..full };
        let http = Workload { title: "256 single calls in flight, HTTP", kind: Kind::HttpCall, ..grpc };
        let title = "100,000 keys over 1,000 partitions, 4 publishers × 4,096 in flight";
        let keyed = Workload { title, logs: 1000, kind: Kind::Keyed, retention_bytes: None, ..large };

        // The loads with many logs come last, because their heartbeats would slow later loads.
        [full, large, json, grpc, http, single, consumed, consumed_single, sparse, keyed]
            .into_iter()
            .filter(|workload| workload.logs > 0)
            .collect()
    }

    /// Returns the version and the durability. `None` if the broker is not installed.
    fn about(&self, peer: Peer) -> Result<Option<[String; 2]>, Failure> {
        let running = |durability: String| Some(["a cluster that was running already".to_owned(), durability]);
        Ok(match peer {
            Peer::Quorate => Some(Quorate::about(&self.quorate)?),
            Peer::Nats if self.nats.is_some() => running("as it is configured".to_owned()),
            Peer::Nats | Peer::NatsFsync => Nats::about(&self.nats_server, peer == Peer::NatsFsync),
            Peer::Rabbitmq if self.rabbitmq.is_some() => running(RabbitMq::durability()),
            Peer::Rabbitmq => rabbitmq_script(self.rabbitmq_server.as_deref()).as_deref().map(RabbitMq::about),
            Peer::Kafka | Peer::KafkaFsync => match &self.kafka {
                Some(_) => running(Kafka::durability(peer == Peer::KafkaFsync)),
                None => self.kafka_home.as_deref().and_then(|home| Kafka::about(home, peer == Peer::KafkaFsync)),
            },
        })
    }

    async fn start(&self, peer: Peer) -> Result<Running, Failure> {
        let missing = || Failure::new(format!("{} has gone since the run began", peer.name()));
        Ok(match peer {
            Peer::Quorate => Running::Quorate(Quorate::start(&self.quorate)?),
            Peer::Nats => Running::Nats(match &self.nats {
                Some(servers) => Nats::at(servers),
                None => Nats::start(&self.nats_server, false).await?,
            }),
            Peer::NatsFsync => Running::Nats(Nats::start(&self.nats_server, true).await?),
            Peer::Rabbitmq => Running::RabbitMq(match &self.rabbitmq {
                Some(uris) => RabbitMq::at(uris),
                None => {
                    let script = rabbitmq_script(self.rabbitmq_server.as_deref());
                    RabbitMq::start(&script.ok_or_else(missing)?).await?
                }
            }),
            Peer::Kafka | Peer::KafkaFsync => Running::Kafka(match &self.kafka {
                Some(bootstrap) => Kafka::at(bootstrap),
                None => Kafka::start(self.kafka_home.as_deref().map(Path::new).ok_or_else(missing)?).await?,
            }),
        })
    }
}

impl Running {
    /// The broker's processes; none if it was running already.
    fn pids(&self) -> Result<Vec<i32>, Failure> {
        match self {
            Running::Quorate(quorate) => quorate.pids(),
            Running::Nats(Nats { processes, .. })
            | Running::RabbitMq(RabbitMq { processes, .. })
            | Running::Kafka(Kafka { processes, .. }) => processes.as_ref().map_or(Ok(Vec::new()), |it| it.pids()),
        }
    }

    async fn lanes(&self, peer: Peer, name: &str, workload: &Workload) -> Result<Vec<Publish>, Failure> {
        match self {
            Running::Quorate(quorate) if workload.kind == Kind::Request => Ok(vec![quorate.requests(name).await?]),
            Running::Nats(nats) if workload.kind == Kind::Request => Ok(vec![nats.requests(name).await?]),
            Running::Quorate(quorate) => quorate.lanes(name, workload).await,
            Running::Nats(nats) => nats.lanes(name, workload).await,
            Running::RabbitMq(rabbitmq) => rabbitmq.lanes(name, workload).await,
            Running::Kafka(kafka) => kafka.lanes(name, workload, peer == Peer::KafkaFsync).await,
        }
    }

    /// Consumes and acknowledges the messages of the load `name`.
    async fn subscribe(&self, name: &str, workload: &Workload, followed: &Followed) -> Result<JoinSet<()>, Failure> {
        match self {
            Running::Quorate(quorate) => quorate.subscribe(name, workload, followed).await,
            Running::Nats(nats) => nats.subscribe(name, workload, followed).await,
            Running::RabbitMq(_) | Running::Kafka(_) => Err(Failure::new("only Quorate and NATS consume here")),
        }
    }
}

impl Peer {
    fn name(self) -> &'static str {
        match self {
            Peer::Quorate => "Quorate",
            Peer::Nats => "NATS JetStream",
            Peer::NatsFsync => "NATS with fsync",
            Peer::Rabbitmq => "RabbitMQ",
            Peer::Kafka => "Kafka",
            Peer::KafkaFsync => "Kafka with fsync",
        }
    }

    fn how_to_install(self) -> &'static str {
        match self {
            Peer::Quorate => "build it with `cargo xtask dev`",
            Peer::Nats | Peer::NatsFsync => {
                "`go install github.com/nats-io/nats-server/v2@latest`, or name one with --nats-server"
            }
            Peer::Rabbitmq => "`apt-get install rabbitmq-server` on Debian, or name one with --rabbitmq-server",
            Peer::Kafka | Peer::KafkaFsync => {
                "unpack Kafka, install a Java runtime, and name the directory with --kafka-home or KAFKA_HOME"
            }
        }
    }

    /// The operations that new processes need to get warm, even if their rate pauses on the way.
    fn warm_up_operations(self) -> u64 {
        if matches!(self, Peer::Kafka | Peer::KafkaFsync) { 500_000 } else { 0 }
    }

    /// Single calls and consuming are compared with NATS only, hundreds of logs with its faster mode only, and keys
    /// with Kafka only.
    fn does(self, workload: &Workload) -> bool {
        let is_nats = matches!(self, Peer::Nats | Peer::NatsFsync);
        match workload.kind {
            _ if self == Peer::Quorate => true,
            Kind::Routed => false,
            Kind::Keyed => matches!(self, Peer::Kafka | Peer::KafkaFsync),
            Kind::GrpcCall | Kind::HttpCall => is_nats,
            _ if workload.logs > 4 => self == Peer::Nats,
            _ => is_nats || !workload.consumed,
        }
    }
}
