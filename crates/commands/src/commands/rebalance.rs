//! `quorate cluster rebalance`: prints a plan, then executes its steps one by one.

use super::node::print_progress;
use super::partition::{StallDetector, awaited_move, is_blocked_by_moves, wait_for_arrival};
use crate::failure::Failure;
use crate::output::{Output, shows_progress};
use crate::terminal::notice;
use crate::waiting::ReportTimer;
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use quorate_client::{Client, ClientError, NodeId, PartitionCondition, PlannedMove, Reason};
use serde::Serialize;
use std::time::Duration;
use tokio::time::sleep;

/// Pause before retrying a move that other moves block.
const PAUSE: Duration = Duration::from_millis(250);

/// The most times that an unchanged plan is executed again after one of its steps was refused.
const ATTEMPTS_MAX: u32 = 20;

/// Distribute replicas and leaderships evenly over the nodes
///
/// The cluster balances itself, but tolerates small differences; this command removes them. It can be stopped at any
/// time, and continues when you run it again.
#[derive(Debug, Args)]
pub(crate) struct Rebalance {
    /// Print the planned moves without carrying them out
    #[arg(long)]
    dry_run: bool,
}

#[derive(Serialize)]
struct StepRow {
    #[serde(skip_serializing_if = "Option::is_none")]
    topic: Option<String>,
    partition: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    from_node_id: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    to_node_id: Option<u64>,
    leadership_only: bool,
}

impl Rebalance {
    pub(crate) async fn run(&self, client: &Client, time_limit: Duration, output: Output) -> Result<(), Failure> {
        let plan = client.cluster().plan().await?;
        let rows: Vec<StepRow> = plan.iter().map(StepRow::of).collect();
        if rows.is_empty() {
            return print_progress("the cluster is balanced", output);
        }
        output.list(&["topic", "partition", "from", "to", ""], &rows, StepRow::cells)?;
        if self.dry_run {
            return Ok(());
        }
        let style = ProgressStyle::with_template("{wide_bar} {pos}/{len} steps, {eta} left")
            .unwrap_or_else(|_| ProgressStyle::default_bar());
        let bar = if shows_progress() { ProgressBar::new(plan.len() as u64) } else { ProgressBar::hidden() };
        let bar = bar.with_style(style);
        let executed = execute_plan(client, plan, time_limit, &bar).await;
        executed.map_err(|failure| failure.advise_also("run this command again to continue"))?;
        bar.finish_and_clear();
        print_progress("the cluster is balanced", output)
    }
}

/// Executes the plan. Plans again if a step is no longer possible, because the balancer or another operator moved
/// replicas.
async fn execute_plan(
    client: &Client,
    mut plan: Vec<PlannedMove>,
    time_limit: Duration,
    bar: &ProgressBar,
) -> Result<(), Failure> {
    let mut attempts = 0;
    let mut report = ReportTimer::start();
    loop {
        let mut refused = None;
        for step in &plan {
            match request_step(client, step, time_limit).await? {
                StepState::Outdated(error) => refused = Some(Failure::from(error)),
                StepState::Done => {}
                StepState::Moving => {
                    let topic = step.topic.as_deref();
                    if !wait_for_arrival(client, topic, step.partition, step.to, time_limit).await? {
                        let name = topic.unwrap_or("the metadata group");
                        refused = Some(Failure::new(format!("{name}/{}: the move was cancelled", step.partition)));
                    }
                }
            }
            bar.inc(1);
            if bar.is_hidden() && report.is_due() {
                notice!("{} of {} steps are done", bar.position(), bar.length().unwrap_or_default());
            }
        }
        let Some(error) = refused else { return Ok(()) };
        let next = client.cluster().plan().await?;
        if next != plan {
            attempts = 0;
        } else if attempts == ATTEMPTS_MAX {
            return Err(error);
        } else {
            attempts += 1;
            sleep(PAUSE).await;
        }
        bar.inc_length(next.len() as u64);
        plan = next;
    }
}

/// The state of a step after it was requested.
enum StepState {
    Done,
    /// The replica move has started.
    Moving,
    /// The step was refused because nodes, topics or replicas have changed since it was planned.
    Outdated(ClientError),
}

impl StepState {
    fn refused(error: ClientError) -> Result<StepState, Failure> {
        use Reason::{MoveRefused, NodeDraining, NodeNotFound, NodeRemoved, PartitionNotFound, TopicNotFound};
        let outdated = [MoveRefused, NodeDraining, NodeNotFound, NodeRemoved, PartitionNotFound, TopicNotFound];
        if outdated.into_iter().any(|reason| error.is(reason)) {
            Ok(StepState::Outdated(error))
        } else {
            Err(error.into())
        }
    }
}

/// Requests a planned move. While other moves block it, the request is repeated, until those have made no progress for
/// `time_limit`.
async fn request_step(client: &Client, step: &PlannedMove, time_limit: Duration) -> Result<StepState, Failure> {
    if step.leadership_only {
        // The metadata group balances its own leadership.
        let Some(topic) = &step.topic else { return Ok(StepState::Done) };
        let transferred = client.cluster().transfer_leader(topic, step.partition, step.to).await;
        return transferred.map_or_else(StepState::refused, |_| Ok(StepState::Done));
    }
    let mut stall = StallDetector::new(time_limit);
    let mut report = ReportTimer::start();
    loop {
        let asked = client.cluster().move_replica(step.topic.as_deref(), step.partition, step.from, step.to).await;
        let error = match asked {
            Ok(()) => return Ok(StepState::Moving),
            Err(error) if is_blocked_by_moves(&error) => error,
            Err(error) => return StepState::refused(error),
        };
        let is_blocking = |it: &PartitionCondition| {
            let is_of_step = it.topic == step.topic && it.partition == step.partition;
            it.moving.is_some() && (is_of_step || error.is(Reason::TooManyMoves))
        };
        let status = client.cluster().status().await?;
        if report.is_due() {
            notice!("waiting for another move: {}", awaited_move(&status));
        }
        let mut others = status.conditions;
        others.retain(is_blocking);
        if stall.has_stalled(others) {
            let name = step.topic.as_deref().unwrap_or("the metadata group");
            let waited = format!("{name}/{}: other moves have made no progress for {time_limit:?}", step.partition);
            return Err(Failure::from(error).during(waited));
        }
        sleep(PAUSE).await;
    }
}

impl StepRow {
    fn of(step: &PlannedMove) -> StepRow {
        StepRow {
            topic: step.topic.clone(),
            partition: step.partition,
            from_node_id: step.from.map(NodeId::get),
            to_node_id: step.to.map(NodeId::get),
            leadership_only: step.leadership_only,
        }
    }

    fn cells(&self) -> Vec<String> {
        let node = |node: Option<u64>| node.map_or_else(|| "–".to_owned(), |node| node.to_string());
        let topic = self.topic.clone().unwrap_or_else(|| "(metadata)".to_owned());
        let what = if self.leadership_only { "leadership" } else { "replica" };
        vec![topic, self.partition.to_string(), node(self.from_node_id), node(self.to_node_id), what.to_owned()]
    }
}
