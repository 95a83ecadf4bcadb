//! `harness zones`: three real nodes at a distance. The preferred zone is cut off and returns, while a client that is
//! near to all of them publishes.

use std::error::Error;
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use clap::Args;
use comfy_table::{Table, presets};
use futures::{FutureExt, TryStreamExt};
use quorate_client::{Client, Message, Publisher, TopicSpec};
use quorate_jepsen::run::real::quorate_beside_this_program;
use quorate_jepsen::trace::Trace;
use quorate_jepsen::world::World;
use quorate_jepsen::world::real::{CLIENTS, Delivery, Host, Link, LinkRule, RealWorld, Scale};

use crate::print_line;

const TOPIC: &str = "log";
const PARTITIONS: u32 = 6;
/// The links of the preferred zone, which has node 1.
const OF_PREFERRED: [Link; 6] = [(1, 2), (2, 1), (1, 3), (3, 1), (1, CLIENTS), (CLIENTS, 1)];
const OF_OTHERS: [Link; 2] = [(2, 3), (3, 2)];
/// The time limit for the leaders to be where they belong.
const SETTLING_TIME: Duration = Duration::from_secs(180);

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// Publishes to three zones at a distance, cuts one off, and checks that nothing is lost and leaders don't flap.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The round trip between two zones.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(2..=400))]
    round_trip_ms: u64,
    /// The time for which each phase is measured, once its leaders are in place.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// The program that nodes run [default: the one next to this program]
    #[arg(long)]
    quorate: Option<PathBuf>,
}

struct Workload {
    client: Client,
    publisher: Publisher,
    acknowledged: u64,
}

impl Arguments {
    /// Returns whether the checks have passed.
    pub(crate) fn run(&self) -> Outcome<bool> {
        let quorate = self.quorate.clone().map_or_else(quorate_beside_this_program, Ok)?;
        let scale = Scale {
            nodes: 3,
            quorate,
            older: None,
            fake_clocks: false,
            memory_groups: false,
            suspect_after_ms: 500,
            threads: None,
            encrypts_at_rest: false,
            has_zones: true,
        };
        let mut world = RealWorld::new(&scale, &Host::detect(), Trace::in_real_time())?;
        let delivery = Delivery { delay_ms: self.round_trip_ms / 2, jitter_ms: 0, twice_percent: 0 };
        let all = [&OF_PREFERRED[..4], &OF_OTHERS].concat();
        world.slow_down(&all, delivery, 0)?;

        let (cuts, ordered) = mpsc::channel();
        let (results, result) = mpsc::channel();
        let access = world.access();
        let time = Duration::from_secs(self.seconds);
        let work = async move { Workload::start(access.client()?).await?.run(time, cuts).await };
        world.client("publisher", work.map(move |outcome| drop(results.send(outcome))).boxed());

        while !world.step()? {
            // The switch that delays packets would also deliver those of a cut link.
            match ordered.try_recv() {
                Ok(true) => {
                    world.apply_rule(LinkRule::Cut, &OF_PREFERRED)?;
                    world.speed_up(&all)?;
                    world.slow_down(&OF_OTHERS, delivery, 0)?;
                }
                Ok(false) => {
                    world.speed_up(&OF_OTHERS)?;
                    world.slow_down(&all, delivery, 0)?;
                    world.remove_rule(LinkRule::Cut, &OF_PREFERRED)?;
                }
                Err(_) => {}
            }
        }
        result.recv()?
    }
}

impl Workload {
    async fn start(client: Client) -> Outcome<Self> {
        let began = Instant::now();
        // It is refused until all nodes have registered.
        while let Err(error) = client.cluster().set_leader_zone(Some("z1")).await {
            if began.elapsed() > SETTLING_TIME {
                return Err(error.into());
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        client.topics().create(TopicSpec { partitions: Some(PARTITIONS), ..TopicSpec::named(TOPIC) }).await?;
        Ok(Self { publisher: client.publisher(TOPIC).build().await?, client, acknowledged: 0 })
    }

    async fn run(mut self, time: Duration, cuts: mpsc::Sender<bool>) -> Outcome<bool> {
        let mut table = Table::new();
        let mut late_elections = 0;
        table.load_style(presets::ASCII_MARKDOWN).set_header([
            "phase",
            "longest publish",
            "p50",
            "p99",
            "elections",
            "of them late",
        ]);

        for (phase, cut) in [("all zones", None), ("preferred zone cut off", Some(true)), ("it is back", Some(false))] {
            let (_, before) = self.leaders().await?;
            cut.map(|cut| cuts.send(cut)).transpose()?;
            let began = Instant::now();

            // Publishes until the preferred zone leads all partitions, or none while it is cut off.
            let wanted = if cut == Some(true) { 0 } else { PARTITIONS as usize };
            let mut longest = Duration::ZERO;
            let settled = loop {
                longest = self.publish(Duration::from_secs(3)).await?.into_iter().fold(longest, Duration::max);
                match self.leaders().await? {
                    (preferred, terms) if preferred == wanted => break terms,
                    _ if began.elapsed() > SETTLING_TIME => {
                        return Err(format!("{phase}: the leaders don't move").into());
                    }
                    _ => {}
                }
            };

            let latencies = self.publish(time).await?;
            let (_, after) = self.leaders().await?;
            let [p50, p99, max] = [50, 99, 100].map(|percent| latencies[(latencies.len() - 1) * percent / 100]);
            let times = [longest.max(max), p50, p99].map(|it| format!("{it:.1?}"));
            table.add_row(
                [phase.to_owned()].into_iter().chain(times).chain([before, settled].map(|it| (after - it).to_string())),
            );
            late_elections += after - settled;
        }

        let reader = self.client.reader(TOPIC).stop_at_end().build().await?;
        let mut read: Vec<Option<u64>> = reader.map_ok(|it| it.ordering_key().parse().ok()).try_collect().await?;
        read.sort_unstable();
        print_line(format!("{table}\n{} messages acknowledged, {} read", self.acknowledged, read.len()))?;
        Ok(late_elections == 0 && read.into_iter().eq((0..self.acknowledged).map(Some)))
    }

    /// The number of partitions that the preferred zone leads, and the sum of all terms.
    async fn leaders(&self) -> Outcome<(usize, u64)> {
        let view = self.client.cluster().get().await?;
        let all = view.topic(TOPIC).ok_or("the topic is gone")?.partitions.iter().map(|it| it.leadership);
        Ok((all.clone().filter(|it| it.node.is_some_and(|node| node.get() == 1)).count(), all.map(|it| it.term).sum()))
    }

    /// Publishes one message at a time. Returns the sorted latencies.
    async fn publish(&mut self, time: Duration) -> Outcome<Vec<Duration>> {
        let until = Instant::now() + time;
        let mut latencies = Vec::new();
        while let Some(began) = Some(Instant::now()).filter(|now| *now < until) {
            self.publisher.publish(Message::new(vec![0; 1_024]).ordering_key(self.acknowledged.to_string())).await?;
            self.acknowledged += 1;
            latencies.push(began.elapsed());
        }
        latencies.sort_unstable();
        Ok(latencies)
    }
}
