//! Runs Kafka's own load tools against three Quorate nodes and three Kafka brokers, in turns.
//!
//! Both clusters run for the whole measurement, and a first round that doesn't count warms them up. In each turn,
//! `ProducerPerformance` fills a new topic, and `ConsumerPerformance` reads it twice. Only the second read is sure to
//! come from the page cache.

pub mod brokers;
mod tools;

use crate::cluster::{Cluster, build_of};
use crate::failure::Failure;
use crate::figures::{largest, markdown, median, percentile};
use crate::machine::{self, Meter};
use crate::usage::Usage;
use brokers::Brokers;
use clap::Args;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tools::Tools;

/// The records that `--quick` measures.
const QUICK_RECORDS: u32 = 150_000;

/// Options of the measurement.
#[derive(Debug, Args)]
#[command(args_override_self = true)]
pub struct Kafka {
    /// A directory with Kafka's jars in `libs`; version 4.2 or later
    #[arg(long, value_name = "DIR", env = "KAFKA_HOME")]
    kafka_home: PathBuf,
    /// Measured rounds
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Measured records of each producer. As many before them warm up its JVM
    #[arg(long, default_value_t = 400_000, value_parser = clap::value_parser!(u32).range(1..=100_000_000))]
    records: u32,
    /// One round of 150,000 records, for a first impression
    #[arg(long, conflicts_with_all = ["rounds", "records"])]
    quick: bool,
    /// Bytes per record
    #[arg(long, value_name = "BYTES", default_value_t = 1024)]
    size: u32,
    /// Partitions of each topic
    #[arg(long, default_value_t = 6)]
    partitions: u32,
    /// The producer's `batch.size`; each value is a load. 16384 is the client's default
    #[arg(long, value_name = "BYTES", value_delimiter = ',', default_value = "16384,262144")]
    batch_size: Vec<u32>,
    /// A further setting of the producer, such as compression.type=lz4; may be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    producer: Vec<String>,
    /// Leave Kafka's brokers out, such as for profiling
    #[arg(long)]
    only_quorate: bool,
    /// Leave out Kafka with `flush.messages=1`, which takes half of the time
    #[arg(long)]
    without_fsync: bool,
    /// Read each topic once with `ShareConsumerPerformance` instead. Its time includes joining the group
    #[arg(long)]
    share: bool,
}

/// A running cluster, and the options of the topics that are created in it.
#[derive(Clone)]
struct Side {
    name: &'static str,
    servers: Vec<String>,
    pids: Vec<i32>,
    /// Whether its topics have `flush.messages=1`. That makes no difference to readers, so they are not read.
    has_fsync_option: bool,
}

/// The result of one run of a load tool.
#[derive(Clone, Copy)]
struct Sample {
    per_second: f64,
    /// Processor time of all three servers per record, in microseconds.
    server_us: f64,
}

/// The samples of one topic, each with the name of its action.
type Turn = Vec<(&'static str, Sample)>;

/// The samples of each round, by load and by the side's index.
type Samples = BTreeMap<(String, usize), Vec<Sample>>;

impl Kafka {
    /// Measures and prints the results.
    ///
    /// # Errors
    /// If a cluster can't be started, or a tool fails or loses records.
    pub async fn run(&self, quorate: &Path) -> Result<(), Failure> {
        let no_jars = || Failure::new(format!("{} has no libs/kafka_2.13-*.jar", self.kafka_home.display()));
        let version = brokers::version(&self.kafka_home).ok_or_else(no_jars)?;
        let (rounds, records) = if self.quick { (1, QUICK_RECORDS) } else { (self.rounds, self.records) };
        println!("{}; Kafka {version}. {}", build_of(quorate)?, machine::describe(&std::env::temp_dir())?);
        println!("{records} records of {} bytes, {} partitions × 3, acks=all.\n", self.size, self.partitions);

        let cluster = Cluster::start(quorate, 3)?;
        let pids = cluster.pids()?;
        let mut sides = vec![Side { name: "Quorate", servers: cluster.servers(), pids, has_fsync_option: false }];
        let brokers = if self.only_quorate { None } else { Some(Brokers::start(&self.kafka_home).await?) };
        if let Some(Brokers { bootstrap, processes }) = &brokers {
            let kafka =
                Side { name: "Kafka", servers: bootstrap.clone(), pids: processes.pids()?, has_fsync_option: false };
            let synced = Side { name: "Kafka with fsync", has_fsync_option: true, ..kafka.clone() };
            sides.push(kafka);
            sides.extend((!self.without_fsync).then_some(synced));
        }

        let mut samples = Samples::new();
        for round in 0..=rounds {
            for batch_size in &self.batch_size {
                for (index, side) in sides.iter().enumerate() {
                    let topic = format!("bench-{round}-{batch_size}-{index}");
                    for (action, sample) in self.turn(side, &topic, *batch_size, records).await? {
                        let load = format!("{action}, batch.size={batch_size}");
                        eprintln!("round {round} of {rounds}: {load}: {} {:.0}/s", side.name, sample.per_second);
                        samples.entry((load, index)).or_default().extend((round > 0).then_some(sample));
                    }
                }
            }
        }
        let header = ["load", "broker", "records/s (min–max)", "Quorate / this broker", "server µs per record"];
        println!("{}", markdown(&header, &rows(&samples, &sides)));
        Ok(())
    }

    /// Creates a topic, fills it, reads it and deletes it.
    async fn turn(&self, side: &Side, topic: &str, batch_size: u32, records: u32) -> Result<Turn, Failure> {
        let tools = Tools { home: &self.kafka_home, servers: &side.servers };
        let total = 2 * records;
        let create = format!("--create --topic {topic} --partitions {} --replication-factor 3", self.partitions);
        let fsync = if side.has_fsync_option { "--config flush.messages=1" } else { "" };
        tools.run("TopicCommand", &format!("{create} {fsync}")).await?;

        let measure = async |class: &str, options: String, rate: &dyn Fn(&str) -> Option<f64>| {
            // The meter writes out the page cache, so that no run pays for the writes of the one before.
            let meter = Meter::start(&std::env::temp_dir())?;
            let before = side.processor_time()?;
            let report = tools.run(class, &format!("--topic {topic} --num-records {total} {options}")).await?;
            meter.stop()?;
            let server_us = side.processor_time()?.saturating_sub(before).as_secs_f64() * 1e6 / f64::from(total);
            let incomplete = || Failure::new(format!("{class} missed records on {}:\n{report}", side.name));
            Ok::<_, Failure>(Sample { per_second: rate(&report).ok_or_else(incomplete)?, server_us })
        };
        let size = self.size;
        let settings = self.producer.join(" ");
        let produce = format!(
            "--warmup-records {records} --record-size {size} --throughput -1 \
             --command-property acks=all batch.size={batch_size} {settings}"
        );
        let produced = measure("ProducerPerformance", produce, &|it| tools::produced_per_second(it, records)).await?;
        let mut turn = vec![("publish", produced)];
        if self.share && !side.has_fsync_option {
            let group = format!("--entity-type groups --entity-name {topic}");
            tools
                .run("ConfigCommand", &format!("--alter {group} --add-config share.auto.offset.reset=earliest"))
                .await?;
            let rate = |report: &str| tools::consumed_per_second(report, total, "nMsg.sec");
            let consume = format!("--group {topic} --timeout 60000");
            turn.push(("share", measure("ShareConsumerPerformance", consume, &rate).await?));
        } else if !side.has_fsync_option {
            for (group, action) in ["read", "reread"].into_iter().enumerate() {
                let consume = format!("--group {topic}-{group} --timeout 60000");
                let rate = |report: &str| tools::consumed_per_second(report, total, "fetch.nMsg.sec");
                turn.push((action, measure("ConsumerPerformance", consume, &rate).await?));
            }
        }
        tools.run("TopicCommand", &format!("--delete --topic {topic}")).await?;
        Ok(turn)
    }
}

impl Side {
    fn processor_time(&self) -> Result<Duration, Failure> {
        self.pids.iter().map(|pid| Ok(Usage::of(*pid)?.cpu)).sum()
    }
}

/// One row of medians per load and side. A ratio is the median of the rounds' ratios.
fn rows(samples: &Samples, sides: &[Side]) -> Vec<Vec<String>> {
    let row = |((load, side), rounds): (&(String, usize), &Vec<Sample>)| {
        let rates = Vec::from_iter(rounds.iter().map(|it| it.per_second));
        let ours = &samples[&(load.clone(), 0)];
        let ratios = Vec::from_iter(ours.iter().zip(&rates).map(|(ours, rate)| ours.per_second / rate));
        vec![
            if *side == 0 { load.clone() } else { String::new() },
            sides[*side].name.to_owned(),
            format!("{:.0} ({:.0}–{:.0})", median(&rates), percentile(&rates, 0.0), largest(&rates)),
            if *side == 0 { String::new() } else { format!("{:.2}", median(&ratios)) },
            format!("{:.1}", median(&Vec::from_iter(rounds.iter().map(|it| it.server_us)))),
        ]
    };
    samples.iter().map(row).collect()
}
