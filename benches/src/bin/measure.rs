//! Cluster benchmarks with several loads each. `cargo xtask bench` runs them.

use clap::{Parser, Subcommand};
use quorate_benches::availability::Availability;
use quorate_benches::compaction::Compaction;
use quorate_benches::compare::Compare;
use quorate_benches::failover::Failover;
use quorate_benches::failure::Failure;
use quorate_benches::idle::Idle;
use quorate_benches::instructions::Instructions;
use quorate_benches::kafka::Kafka;
use quorate_benches::memory::Memory;
use quorate_benches::neighbours::Neighbours;
use quorate_benches::removal::Removal;
use quorate_benches::scale::Scale;
use quorate_benches::stalls::Stalls;
use quorate_benches::steady::Steady;
use quorate_benches::streams::Streams;
use quorate_benches::subscriptions::Subscriptions;
use quorate_benches::survey::Survey;
use quorate_benches::sweep::Sweep;
use quorate_benches::tier::Tier;
use std::path::PathBuf;
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};

#[derive(Parser)]
#[command(name = "measure", about = "Measures clusters of processes on this machine")]
struct Arguments {
    /// The `quorate` binary to measure
    #[arg(long, value_name = "FILE")]
    quorate: PathBuf,
    #[command(subcommand)]
    measurement: Measurement,
}

#[derive(Subcommand)]
enum Measurement {
    /// The share of publishes and retries that succeed while nodes are killed
    Availability(Availability),
    /// Time and memory of a compaction, and the latency of publishes beside it
    Compaction(Compaction),
    /// Run the same loads alternately on an older version and this one, or on an open and a closed cluster
    Compare(Compare),
    /// How long publishing and consuming stop when nodes die, freeze, or are restarted
    Failover(Failover),
    /// CPU and memory of an idle cluster
    Idle(Idle),
    /// Instructions per message on each path; needs Valgrind
    Instructions(Instructions),
    /// Kafka's own load tools against Quorate and against Kafka
    Kafka(Kafka),
    /// Peak memory of a node under load and overload, and the time of a restart after a crash
    Memory(Memory),
    /// Latency of a small caller beside a greedy one
    Neighbours(Neighbours),
    /// Latency while retention or a deleted topic frees space
    Removal(Removal),
    /// A model of replacing one node of a large cluster: planning, and sending the map
    Scale(Scale),
    /// Latency in the seconds in which RocksDB flushes or compacts, against the other seconds
    Stalls(Stalls),
    /// Latency, processor time and memory at a fixed rate
    Steady(Steady),
    /// Loading a stream among millions of events, and the cost of an expected version
    Streams(Streams),
    /// The cost of many filtered subscriptions, and the memory of idle ones and of past producers
    Subscriptions(Subscriptions),
    /// Each feature through each interface, beside a peer or the plain path
    Survey(Survey),
    /// One load of the survey with the Rust SDK
    #[command(hide = true)]
    SurveyDriver { arguments: Vec<String> },
    /// Throughput and latency against partitions, message size, messages in flight, and backlog
    Sweep(Sweep),
    /// Cold reads from MinIO at a distance, their memory, and the bytes of a replica's move
    Tier(Tier),
    /// Run all loads, for the profile of an instrumented binary
    Training,
}

#[tokio::main]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    match stoppable(run(&arguments)).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("error: {failure}");
            ExitCode::FAILURE
        }
    }
}

/// Drops `measurement` on SIGINT or SIGTERM, which stops its cluster.
async fn stoppable(measurement: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        outcome = measurement => outcome,
        _ = tokio::signal::ctrl_c() => Err(Failure::new("stopped before the end")),
        _ = terminate.recv() => Err(Failure::new("stopped before the end")),
    }
}

async fn run(arguments: &Arguments) -> Result<(), Failure> {
    match &arguments.measurement {
        Measurement::Availability(availability) => availability.run(&arguments.quorate).await,
        Measurement::Compaction(compaction) => compaction.run(&arguments.quorate).await,
        Measurement::Compare(compare) => compare.run(&arguments.quorate).await,
        Measurement::Failover(failover) => failover.run(&arguments.quorate).await,
        Measurement::Idle(idle) => idle.run(&arguments.quorate).await,
        Measurement::Kafka(kafka) => kafka.run(&arguments.quorate).await,
        Measurement::Memory(memory) => memory.run(&arguments.quorate).await,
        Measurement::Neighbours(neighbours) => neighbours.run(&arguments.quorate).await,
        Measurement::Instructions(instructions) => instructions.run(&arguments.quorate).await,
        Measurement::Removal(removal) => removal.run(&arguments.quorate).await,
        Measurement::Training => quorate_benches::training::run(&arguments.quorate).await,
        Measurement::Scale(scale) => scale.run(),
        Measurement::Subscriptions(subscriptions) => subscriptions.run(&arguments.quorate).await,
        Measurement::Stalls(stalls) => stalls.run(&arguments.quorate).await,
        Measurement::Steady(steady) => steady.run(&arguments.quorate).await,
        Measurement::Streams(streams) => streams.run(&arguments.quorate).await,
        Measurement::Tier(tier) => tier.run(&arguments.quorate).await,
        Measurement::Survey(survey) => survey.run(&arguments.quorate).await,
        Measurement::SurveyDriver { arguments } => quorate_benches::survey::rust_sdk::drive(arguments).await,
        Measurement::Sweep(sweep) => sweep.run(&arguments.quorate).await,
    }
}
