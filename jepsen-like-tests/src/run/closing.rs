//! The checks that end every run, after the final reads. They use a topic of their own.
//!
//! 1. In some runs, all nodes are restored from snapshots of different ages, and lose nothing that the newest has.
//! 2. While one node's disk is slow or hangs, every partition acknowledges, and terms stop rising.
//! 3. `VerifyCluster` finds all replicas equal, and none was ever rebuilt because it had diverged.

use std::collections::BTreeSet;
use std::time::Duration;

use fastrand::Rng;
use futures::future::join_all;
use futures::{FutureExt as _, TryStreamExt as _};
use quorate_client::{Client, ClusterView, Message, Publisher, TopicSpec};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

use crate::history::{Action, Recorder};
use crate::world::{Access, Order, World};

const TOPIC: &str = "closing";
const PARTITIONS: u32 = 3;
/// Time limit of each condition.
const TIME_MAX: Duration = Duration::from_secs(90);
/// How long terms must stay the same. Longer than a node must be healthy to get leaderships.
const SETTLED_FOR: Duration = Duration::from_secs(7);
/// Time limit of a publish or another call.
const CALL_TIME: Duration = Duration::from_secs(5);
/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(500);

/// The choices of a run's closing checks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) seed: u64,
    pub(super) restores: bool,
    /// Whether to wait until the preferred leaders lead again, so that no election follows the run's end.
    pub(super) awaits_leaders: bool,
}

/// Runs the checks, and records what they find.
pub(super) fn run(world: &mut impl World, access: Access, recorder: &Recorder, plan: Plan) -> Result<(), String> {
    let (orders, mut ordered) = mpsc::unbounded_channel();
    // With a damaged or lost node, the others are no healthy majority without the sick one.
    let recorder = recorder.clone();
    let is_complete = world.is_complete();
    let work = async move {
        if let Err(broken) = check(access, orders, plan, is_complete).await {
            recorder.remark("closing", Action::Invariant { broken });
        }
    };
    world.client("closing", work.boxed());
    let mut waiting: Option<(Order, oneshot::Sender<()>)> = None;
    while !world.step()? {
        if let Some((order, done)) = waiting.take().or_else(|| ordered.try_recv().ok()) {
            if world.execute(&order)? { _ = done.send(()) } else { waiting = Some((order, done)) }
        }
    }
    Ok(())
}

type Orders = mpsc::UnboundedSender<(Order, oneshot::Sender<()>)>;

async fn check(access: Access, orders: Orders, plan: Plan, is_complete: bool) -> Result<(), String> {
    let client = access.client().map_err(|error| error.to_string())?;
    let spec = TopicSpec { partitions: Some(PARTITIONS), ..TopicSpec::named(TOPIC) };
    let topics = client.topics();
    let mut rng = Rng::with_seed(plan.seed ^ 0xc105);
    retry("no topic can be created", || topics.create_if_missing(spec.clone())).await?;
    let publisher = retry("no publisher", || client.publisher(TOPIC).delivery_timeout(CALL_TIME).build()).await?;
    let mut checks = Checks { access, client, publisher, orders, rounds: 0, acknowledged: BTreeSet::new() };
    if is_complete {
        if plan.restores {
            checks.restore(&mut rng).await?;
        }
        checks.settle_beside_a_sick_node(&mut rng).await?;
    }
    checks.verify(is_complete).await?;
    checks.read_all().await?;
    if plan.awaits_leaders {
        let is_preferred = |view: &ClusterView| {
            view.topics
                .values()
                .flat_map(|it| &it.partitions)
                .all(|it| it.leadership.node.as_ref() == it.replicas.first())
        };
        // After failed transfers, that may rightly take minutes.
        let _ = checks.client.cluster().wait_for(TIME_MAX / 3, is_preferred).await;
    }
    Ok(())
}

async fn retry<T, E: ToString, F: Future<Output = Result<T, E>>>(
    complaint: &str,
    attempt: impl Fn() -> F,
) -> Result<T, String> {
    let began = Instant::now();
    loop {
        match attempt().await.map_err(|error| error.to_string()) {
            Err(_) if began.elapsed() < TIME_MAX => sleep(PAUSE).await,
            outcome => return outcome.map_err(|why| format!("{complaint}: {why}")),
        }
    }
}

struct Checks {
    access: Access,
    client: Client,
    publisher: Publisher,
    orders: Orders,
    rounds: u32,
    acknowledged: BTreeSet<String>,
}

impl Checks {
    async fn order(&self, order: Order) -> Result<(), String> {
        let (done, executed) = oneshot::channel();
        let _ = self.orders.send((order.clone(), done));
        timeout(TIME_MAX, executed).await.map(drop).map_err(|_| format!("{order:?} can't be executed"))
    }

    /// Publishes a message to each partition, and pauses. Returns whether all were acknowledged.
    async fn publish(&mut self) -> bool {
        self.rounds += 1;
        let publisher = &self.publisher;
        let round = self.rounds;
        let sent = join_all((0..PARTITIONS).map(|partition| async move {
            let data = format!("{round}/{partition}");
            publisher.send(Message::new(data.clone()).partition(partition)).await.ok()?.await.ok().map(|_| data)
        }));
        let sent = sent.await;
        self.acknowledged.extend(sent.iter().flatten().cloned());
        sleep(PAUSE).await;
        sent.iter().all(Option::is_some)
    }

    /// Two nodes go back to older snapshots, and start first. Every partition has its newest copy on another node.
    async fn restore(&mut self, rng: &mut Rng) -> Result<(), String> {
        let mut machines = self.access.nodes().to_vec();
        rng.shuffle(&mut machines);
        for machine in &machines[..2] {
            self.order(Order::Snapshot(*machine)).await?;
            self.publish().await;
        }
        // A complete comparison shows that every replica has every acknowledged message.
        self.verify(true).await?;
        self.order(Order::Restore(machines[..2].to_vec())).await?;
        for (position, machine) in machines.iter().enumerate() {
            if position == 2 {
                self.publish().await;
            }
            self.order(Order::Start(*machine)).await?;
        }
        self.verify(true).await
    }

    async fn settle_beside_a_sick_node(&mut self, rng: &mut Rng) -> Result<(), String> {
        let cluster = self.client.cluster();
        let view =
            retry("the topic is missing", || cluster.wait_for(CALL_TIME, |view| view.topic(TOPIC).is_some())).await?;
        let sick = view.topics[TOPIC].partitions[0].replicas[0];
        let position = self.access.servers().iter().position(|server| *server == view.nodes[&sick].address);
        let machine = self.access.nodes()[position.ok_or("a node has an unknown address")?];

        let hangs = rng.bool();
        let sickness = if hangs { Order::HangDisk(machine) } else { Order::SlowDisk(machine, rng.u64(100..1_000)) };
        self.order(sickness.clone()).await?;
        if !hangs {
            // The slow node is the preferred leader, so the others will try to give the partition back.
            let _ = timeout(CALL_TIME, cluster.transfer_leader(TOPIC, 0, None)).await;
        }

        let began = Instant::now();
        let mut settled_since = Instant::now();
        let mut terms = 0;
        let mut why = "";
        while settled_since.elapsed() < SETTLED_FOR && began.elapsed() < TIME_MAX {
            let acknowledges = self.publish().await;
            let view = timeout(CALL_TIME, cluster.get()).await.ok().and_then(Result::ok);
            let leaders =
                || view.iter().flat_map(|it| it.topics.values()).flat_map(|it| &it.partitions).map(|it| it.leadership);
            let before = std::mem::replace(&mut terms, leaders().map(|it| it.term).sum::<u64>());
            let own = view.as_ref().and_then(|view| view.topic(TOPIC));
            why = match own {
                None => "the cluster map can't be read",
                _ if !acknowledges => "publishing doesn't resume",
                _ if terms > before => "terms keep rising",
                Some(own) if hangs && own.partitions.iter().any(|it| it.leadership.node == Some(sick)) => {
                    "it keeps leading"
                }
                _ => continue,
            };
            settled_since = Instant::now();
        }

        let is_settled = settled_since.elapsed() >= SETTLED_FOR;
        self.order(Order::HealDisk(machine)).await?;
        if is_settled { Ok(()) } else { Err(format!("only node {sick} is sick, by {sickness:?}, but {why}")) }
    }

    async fn verify(&self, is_complete: bool) -> Result<(), String> {
        let cluster = self.client.cluster();
        let compare = || async {
            let all: Vec<_> = cluster.verify(None).try_collect().await.map_err(|error| error.to_string())?;
            let differing = all.iter().find(|it| !it.differing.is_empty()).cloned();
            match all.iter().find(|it| is_complete && differing.is_none() && !it.unchecked.is_empty()) {
                Some(unchecked) => Err(format!("{unchecked:?}")),
                None => Ok(differing),
            }
        };
        if let Some(differing) = retry("the replicas can't be compared", compare).await? {
            return Err(format!("replicas are not equal: {differing:?}"));
        }
        let copies = retry("no status", || cluster.status()).await?.diverged_copies;
        copies.first().map_or(Ok(()), |copy| {
            Err(format!("replicas are not equal: {} diverged on node {}", copy.name, copy.node_id))
        })
    }

    async fn read_all(&self) -> Result<(), String> {
        let read = || async {
            let reader = self.client.reader(TOPIC).stop_at_end().build().await?;
            let texts = reader.map_ok(|message| String::from_utf8_lossy(&message.data).into_owned());
            texts.try_collect::<BTreeSet<String>>().await
        };
        let read = retry("the topic can't be read", read).await?;
        let lost = Vec::from_iter(self.acknowledged.difference(&read));
        if lost.is_empty() { Ok(()) } else { Err(format!("acknowledged messages are lost: {lost:?}")) }
    }
}
