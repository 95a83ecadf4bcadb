//! `quorate bench`: generates load and reports throughput and latency. Uses only the SDK, so it measures what
//! applications see.
//!
//! - [`options`]: options and their limits
//! - [`topic`]: creates and deletes the benchmark's topic
//! - [`schedule`]: send times for a fixed rate, which avoid coordinated omission
//! - [`payload`]: message contents
//! - [`load`]: the publishers
//! - [`tally`]: counters and latency histograms
//! - [`report`]: tables, JSON, files for plots
//! - [`consume`]: subscribers that share a subscription
//! - [`publish`], [`drain`], [`delivery`], [`request`], [`calls`]: the benchmarks

use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::Output;
use crate::terminal::notice;
use clap::Subcommand;

mod calls;
mod consume;
mod delivery;
mod drain;
mod load;
mod options;
mod payload;
mod publish;
mod report;
mod request;
mod schedule;
mod tally;
mod topic;

#[derive(Debug, Subcommand)]
pub(crate) enum BenchCommand {
    Pub(publish::PubBench),
    Sub(drain::SubBench),
    E2e(delivery::E2eBench),
    Request(request::RequestBench),
    Calls(calls::CallsBench),
}

impl BenchCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        if cfg!(debug_assertions) {
            notice!(
                "warning: this is a development build, whose figures are far too low; measure with a release build"
            );
        }
        match self {
            BenchCommand::Calls(bench) => bench.run(connect, output).await,
            BenchCommand::Pub(bench) => bench.run(connect, output).await,
            BenchCommand::Sub(bench) => bench.run(connect, output).await,
            BenchCommand::Request(bench) => bench.run(connect, output).await,
            BenchCommand::E2e(bench) => bench.run(connect, output).await,
        }
    }
}
