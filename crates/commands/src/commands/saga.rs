//! `quorate saga`: lists and shows the sagas of a bus, and retries or skips stuck steps.

mod stats;

use std::time::{Duration, UNIX_EPOCH};

use self::stats::Stats;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Output, print_document};
use crate::terminal::notice;
use crate::values::{counted, shown_time};
use clap::{Args, Subcommand};
use quorate_client::{Client, SagaFailure, SagaQuery, SagaState, SagaStatus, Sagas};
use quorate_model::period::parse_duration;
use serde::Serialize;

#[derive(Debug, Subcommand)]
pub(crate) enum SagaCommand {
    #[command(visible_alias = "list")]
    Ls(List),
    /// Show a saga: its steps, their results, and what failed
    #[command(visible_alias = "describe")]
    Get(Named),
    /// Count the sagas of a bus, their compensations, and the failures of each step
    Stats {
        #[command(flatten)]
        selection: Selection,
        /// Print the text format of Prometheus, for the textfile collector or a Pushgateway
        #[arg(long)]
        prometheus: bool,
    },
    /// Try the current step of a saga now, without the pause that follows a failure
    Retry(Intervention),
    /// Skip the current compensation of a saga, and continue with the next
    Skip(Intervention),
}

#[derive(Debug, Args)]
pub(crate) struct Named {
    /// Name of the bus
    bus: String,
    /// Id of the saga
    id: String,
}

#[derive(Debug, Args)]
pub(crate) struct Intervention {
    #[command(flatten)]
    saga: Named,
    /// Reason for the intervention, stored with the saga
    #[arg(long)]
    reason: String,
}

#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// Name of the bus
    bus: String,
    /// Only sagas that changed within this time, such as 1h; older states aren't read
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    since: Option<Duration>,
}

/// List the sagas of a bus, sorted by last change, the newest last
#[derive(Debug, Args)]
pub(crate) struct List {
    #[command(flatten)]
    selection: Selection,
    /// Only those that haven't ended
    #[arg(long)]
    unfinished: bool,
    /// Only those with a compensation that keeps failing
    #[arg(long)]
    stuck: bool,
    /// Only those that haven't ended and haven't changed for this time, such as 5m
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    idle: Option<Duration>,
}

/// A saga in a list.
#[derive(Debug, Serialize)]
struct Row {
    id: String,
    name: String,
    status: SagaStatus,
    stuck: bool,
    /// The next step: `do:ACTION`, `undo:COMPENSATION`, or empty.
    next: String,
    began_ms: u64,
    changed_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<SagaFailure>,
    last_error: String,
}

impl SagaCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let client = connect.client()?;
        let time_limit = connect.timeout();
        let state = match self {
            Self::Ls(list) => return list.run(&client, output).await,
            Self::Stats { selection, prometheus } => {
                let mut stats = Stats::default();
                let count = |state, changed_ms| stats.count(state, changed_ms);
                selection.visit(&client, SagaQuery::default(), count).await?;
                if *prometheus {
                    return print_document(
                        stats.metrics(&selection.bus).map_err(|error| Failure::new(error.to_string()))?.trim_end(),
                    );
                }
                return output.lines(&stats, || stats.shown());
            }
            Self::Get(Named { bus, id }) => {
                let missing =
                    || Failure::new(format!("bus {bus:?} has no saga {id:?}")).advise("see `quorate saga ls`");
                Sagas::of(&client, bus).get(id).await?.ok_or_else(missing)?
            }
            Self::Retry(order) => order.run(&client, false, time_limit).await?,
            Self::Skip(order) => order.run(&client, true, time_limit).await?,
        };
        output.lines(&state, || shown(&state))
    }
}

impl Intervention {
    async fn run(&self, client: &Client, skips: bool, time_limit: Duration) -> Result<SagaState, Failure> {
        let sagas = Sagas::of(client, &self.saga.bus);
        let id = &self.saga.id;
        // Read the saga first. Otherwise an unreachable cluster would cause the timeout below, whose error blames a
        // running attempt.
        sagas.get(id).await?;
        let change =
            async { if skips { sagas.skip(id, &self.reason).await } else { sagas.retry(id, &self.reason).await } };
        let late = |_| {
            Failure::new(format!(
                "no change of saga {id:?} was confirmed within {time_limit:?}: an attempt may be running"
            ))
            .advise("see `quorate saga get`, and repeat with a --timeout that is 20 s longer than the step's")
        };
        Ok(tokio::time::timeout(time_limit, change).await.map_err(late)??)
    }
}

impl Selection {
    /// Calls `each` with the last state of every selected saga, and with the time of its last change in ms since 1970.
    async fn visit(
        &self,
        client: &Client,
        mut query: SagaQuery,
        each: impl FnMut(SagaState, u64),
    ) -> Result<(), Failure> {
        query.changed_since = self.since.map(|since| UNIX_EPOCH + Duration::from_millis(ago_ms(client, since)));
        for warning in Sagas::of(client, &self.bus).for_each(&query, each).await? {
            notice!("warning: {warning}");
        }
        Ok(())
    }
}

impl List {
    async fn run(&self, client: &Client, output: Output) -> Result<(), Failure> {
        let mut rows = Vec::new();
        let idle_since = self.idle.map(|idle| ago_ms(client, idle));
        let collect = |state: SagaState, changed_ms| {
            if idle_since.is_none_or(|since| changed_ms <= since) {
                let stuck = state.is_stuck();
                let next = state.next();
                let SagaState { id, name, status, began_ms, failure, last_error, .. } = state;
                rows.push(Row { id, name, status, stuck, next, began_ms, changed_ms, failure, last_error });
            }
        };
        let mut query = SagaQuery::default();
        query.unfinished = self.unfinished || self.idle.is_some();
        query.stuck = self.stuck;
        self.selection.visit(client, query, collect).await?;
        rows.sort_by_key(|row| row.changed_ms);
        output.list(&["id", "name", "status", "next", "changed", "error"], &rows, |row| {
            let error = match &row.failure {
                Some(SagaFailure { action, error }) if row.last_error.is_empty() => format!("{action}: {error}"),
                _ => row.last_error.clone(),
            };
            let status = if row.stuck { "stuck" } else { row.status.as_str() };
            [&row.id, &row.name, status, &row.next, &shown_time(row.changed_ms), &error].map(str::to_owned).into()
        })
    }
}

fn ago_ms(client: &Client, time: Duration) -> u64 {
    client.now_ms().saturating_sub(u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}

fn shown(state: &SagaState) -> Vec<String> {
    let stuck = if state.is_stuck() { ", stuck" } else { "" };
    let mut lines = vec![format!("{} {}: {}{stuck}", state.name, state.id, state.status.as_str())];
    lines.push(format!("began: {}", shown_time(state.began_ms)));
    lines.extend(state.deadline_ms.map(|ms| format!("deadline: {}", shown_time(ms))));
    lines.push(format!("input: {}", state.input));
    for (position, step) in state.steps.iter().enumerate() {
        let result = state.results.get(&step.action).map(|result| format!(" = {result}"));
        let undo = step.compensation.as_ref().map(|name| format!(" (compensation: {name})")).unwrap_or_default();
        let here = match (position == state.position && !state.is_over(), state.claimed) {
            (false, _) => "",
            (true, false) => " <- waiting",
            (true, true) => " <- in progress",
        };
        lines.push(format!("{}. {}{undo}{}{here}", position + 1, step.action, result.unwrap_or_default()));
    }
    lines.extend(state.failure.iter().map(|SagaFailure { action, error }| format!("{action} failed: {error}")));
    if state.failed_attempts > 0 {
        lines.push(format!("{} failed {}: {}", state.next(), counted(state.failed_attempts, "time"), state.last_error));
    }
    for order in &state.interventions {
        let done = if order.skipped { "skipped" } else { "retried" };
        lines.push(format!("{} {done} at {}: {}", order.step, shown_time(order.time_ms), order.reason));
    }
    lines
}
