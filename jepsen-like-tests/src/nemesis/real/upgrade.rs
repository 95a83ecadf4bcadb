//! Upgrades a cluster of the last release node by node, under load. One node is rolled back before the last one is
//! upgraded, which must work. It is rolled back again at the end, and then the older version must refuse to serve.

use std::collections::VecDeque;

use fastrand::Rng;
use nix::sys::signal::Signal;

use super::{Begun, Kind, Nothing};
use crate::nemesis::{Fault, Target};
use crate::world::World as _;
use crate::world::real::{OlderClient, RealWorld};

/// Time between the start of a node and the stop of the next.
const SETTLE_MS: u64 = 4_000;

/// How long a client of the older version runs in each fault after the upgrade.
const AFTERWARDS_MS: u64 = 10_000;

/// The errors with which the older version refuses newer data or a newer cluster.
const REFUSALS: [&str; 3] = ["has layout version", "cluster map has format version", "NODE_OUTDATED"];

/// The log line of a refused connection between an upgraded node and an older one. There must be none until all nodes
/// are upgraded.
const PEER_REFUSED: &str = "runs an older version";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Restarts the node with the current version.
    Forward(u64),
    /// Restarts the node with the older version.
    Back(u64),
    /// Restarts the node with the older version, which must refuse to serve.
    TooLate(u64),
}

struct Upgrade {
    steps: VecDeque<Step>,
    /// The step whose node got SIGTERM and has not been restarted.
    stopping: Option<Step>,
    /// The node that was started with the older version, and is expected to exit.
    refusing: Option<u64>,
    refusal: Option<String>,
    next_ms: u64,
    older_client: OlderClient,
    rounds: usize,
}

/// The kind of fault that needs an older version.
#[must_use]
pub fn upgrade() -> Kind {
    Kind { name: "upgrade", target: Target::Processes, begin, lasts_ms: 300_000..=300_000, spares_majority: true }
}

fn begin(world: &mut RealWorld, rng: &mut Rng) -> Result<Begun, String> {
    if world.access().has_api_key() {
        return Ok((Box::new(Nothing), "nothing, because the cluster is closed to the older version".to_owned()));
    }
    if !world.runs_older() {
        let older_client = world.older_client()?;
        let next_ms = world.now_ms() + AFTERWARDS_MS;
        let steps = VecDeque::new();
        let refusal = Some("nothing, because all nodes were upgraded before".to_owned());
        let upgrade = Upgrade { steps, stopping: None, refusing: None, refusal, next_ms, older_client, rounds: 0 };
        return Ok((Box::new(upgrade), "clients of the older version go on".to_owned()));
    }
    let mut nodes = world.nodes();
    rng.shuffle(&mut nodes);
    let (last, most) = nodes.split_last().ok_or("there is no node")?;
    let returning = most[0];
    let mut steps: VecDeque<Step> = most.iter().copied().map(Step::Forward).collect();
    steps.extend([Step::Back(returning), Step::Forward(*last), Step::Forward(returning)]);
    steps.extend([Step::TooLate(returning), Step::Forward(returning)]);
    let detail = format!("nodes {nodes:?} upgraded in this order, node {returning} after going back once");
    let older_client = world.older_client()?;
    let next_ms = world.now_ms();
    let upgrade = Upgrade { steps, stopping: None, refusing: None, refusal: None, next_ms, older_client, rounds: 0 };
    Ok((Box::new(upgrade), detail))
}

impl Upgrade {
    /// Fails if an upgraded node refused an older one before the upgrade was complete.
    fn expect_no_refused_peer(&self, world: &RealWorld) -> Result<(), String> {
        if !self.steps.iter().any(|step| matches!(step, Step::Back(_) | Step::TooLate(_))) {
            return Ok(());
        }
        let refusal = |node: u64| {
            let output = world.output(node);
            let line = output.lines().find(|line| line.contains(PEER_REFUSED))?;
            Some(format!("an older node was refused during the upgrade, as node {node} says: {line}"))
        };
        world.nodes().into_iter().find_map(refusal).map_or(Ok(()), Err)
    }

    /// Starts a stopped node with the version that its step selects.
    fn start(&mut self, world: &mut RealWorld, step: Step) -> Result<(), String> {
        let (Step::Forward(node) | Step::Back(node) | Step::TooLate(node)) = step;
        let is_too_late = matches!(step, Step::TooLate(_));
        world.choose_version(node, !matches!(step, Step::Forward(_)));
        world.allow_exit(node, is_too_late);
        world.start(node)?;
        self.refusing = is_too_late.then_some(node);
        self.next_ms = world.now_ms() + SETTLE_MS;
        Ok(())
    }
}

impl Fault<RealWorld> for Upgrade {
    fn advance(&mut self, world: &mut RealWorld) -> Result<bool, String> {
        self.older_client.advance()?;

        if let Some(node) = self.refusing {
            if !world.is_running(node) {
                let output = world.output(node);
                self.refusal = output
                    .lines()
                    .find(|line| REFUSALS.iter().any(|refusal| line.contains(refusal)))
                    .map(str::to_owned);
                if self.refusal.is_none() {
                    return Err(format!("node {node} of the older version didn't say why it gave up:\n{output}"));
                }
                self.refusing = None;
            } else if world.now_ms() > self.next_ms + SETTLE_MS {
                return Err(format!("node {node} of the older version goes on with newer data"));
            }
            return Ok(false);
        }

        if let Some(step) = self.stopping {
            let (Step::Forward(node) | Step::Back(node) | Step::TooLate(node)) = step;
            if !world.is_running(node) {
                self.stopping = None;
                self.start(world, step)?;
            }
            return Ok(false);
        }

        if world.now_ms() < self.next_ms {
            return Ok(false);
        }
        self.expect_no_refused_peer(world)?;
        let Some(step) = self.steps.pop_front() else { return Ok(true) };
        let (Step::Forward(node) | Step::Back(node) | Step::TooLate(node)) = step;
        world.allow_exit(node, true);
        world.signal(node, Signal::SIGTERM)?;
        self.stopping = Some(step);
        Ok(false)
    }

    fn end(&mut self, _: &mut RealWorld) -> Result<bool, String> {
        self.rounds = self.older_client.end()?;
        Ok(self.steps.is_empty() && self.refusal.is_some() && self.rounds > 0)
    }

    fn outcome(&self) -> String {
        let refusal = self.refusal.as_deref().unwrap_or("nothing");
        format!("{} rounds of a client of the older version; that said in the end: {refusal}", self.rounds)
    }
}
