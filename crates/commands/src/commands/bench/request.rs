//! `quorate bench request`: round trips of requests to a replier that echoes them.

use super::payload::Payload;
use super::report::{ErrorRow, LatencyRow, ThroughputRow, outcomes};
use super::tally::{Sent, SharedTally};
use super::topic::unique_name;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Output, split_lines};
use crate::values::{counted, size_up_to};
use clap::Args;
use futures::future::join_all;
use quorate_client::{Client, Request};
use quorate_model::period::parse_duration;
use serde::Serialize;
use std::convert::Infallible;
use std::time::{Duration, Instant};

/// Measure the round trip of requests
#[derive(Debug, Args)]
pub(crate) struct RequestBench {
    /// Name that running repliers answer [default: a replier of the benchmark echoes the requests]
    #[arg(long)]
    name: Option<String>,
    /// Payload size of a request, such as 1KiB
    #[arg(long, value_name = "SIZE", default_value = "1024", value_parser = size_up_to::<usize>(1_000_000))]
    size: usize,
    /// Number of requests in flight
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    in_flight: u32,
    /// Duration of the measurement after the warm-up
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_duration)]
    duration: Duration,
    /// Duration of the warm-up: its requests aren't measured
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_duration)]
    warm_up: Duration,
}

#[derive(Serialize)]
struct Row {
    replies: u64,
    #[serde(flatten)]
    throughput: ThroughputRow,
    latency_ms: Option<LatencyRow>,
    errors: Vec<ErrorRow>,
}

impl RequestBench {
    pub(super) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let client = connect.client()?;
        if let Some(name) = &self.name {
            return self.measure(&client, name, connect.timeout(), output).await;
        }
        let name = unique_name();
        client.cluster().reach().await?;
        let replier = connect.client()?.replier(&name).concurrency(self.in_flight).patience(connect.timeout());
        let measuring = async {
            replier.ready().await;
            self.measure(&client, &name, connect.timeout(), output).await
        };
        tokio::select! {
            ended = replier.run(|request: Request| async { Ok::<_, Infallible>(request.data) }) => Ok(ended?),
            measured = measuring => measured,
        }
    }

    async fn measure(&self, client: &Client, name: &str, timeout: Duration, output: Output) -> Result<(), Failure> {
        let request = client.request(name, Payload::Hex.text(self.size)).timeout(timeout);
        // Fail early if no replier has this name.
        request.clone().await?;

        let tally = SharedTally::new();
        let from = Instant::now() + self.warm_up;
        let repeat = async |_| {
            while from.elapsed() < self.duration {
                let since = Instant::now();
                let replied = request.clone().await;
                let mut tally = tally.lock();
                match replied {
                    Ok(_) => {
                        tally.arrived(Sent { since, bytes: self.size as u64, measured: since >= from }, Instant::now())
                    }
                    Err(error) => tally.call_failed(&error),
                }
            }
        };
        join_all((0..self.in_flight).map(repeat)).await;

        let tally = tally.lock();
        let row = Row {
            replies: tally.messages,
            throughput: ThroughputRow::of(&tally, from),
            latency_ms: LatencyRow::of(&tally.latency),
            errors: ErrorRow::of(&tally),
        };
        output.lines(&row, || split_lines(&outcomes(&[("answered", &tally, from)], &row.errors)))?;
        match tally.problems() {
            0 => Ok(()),
            count => Err(Failure::new(format!("{} got no reply", counted(count, "request")))),
        }
    }
}
