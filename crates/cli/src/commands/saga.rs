//! `quorate saga`: where the sagas of a bus are. Reads the topic `BUS.sagas`, in which each message is the whole state of a saga.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Output, plain};
use crate::values::{counted, shown_time};
use clap::{Args, Subcommand};
use futures::StreamExt;
use quorate_client::{Client, MessageQuery, SagaFailure, SagaState, SagaStatus};
use serde::Serialize;

#[derive(Debug, Subcommand)]
pub(crate) enum SagaCommand {
    Ls(List),
    /// Show a saga: its steps, what they returned, and what failed
    Get {
        /// Name of the bus
        bus: String,
        /// Id of the saga
        id: String,
    },
    /// Count the sagas of a bus, and the failures of each action
    Stats {
        /// Name of the bus
        bus: String,
    },
}

/// List the sagas of a bus, sorted by last change, the newest last
#[derive(Debug, Args)]
pub(crate) struct List {
    /// Name of the bus
    bus: String,
    /// Only those that haven't ended
    #[arg(long)]
    unfinished: bool,
    /// Only those that haven't ended and haven't changed for this time, such as 5m
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    idle: Option<Duration>,
}

/// A saga in a list.
#[derive(Debug, Serialize)]
struct Row {
    id: String,
    name: String,
    status: SagaStatus,
    /// `do:ACTION` or `undo:COMPENSATION`; empty: nothing.
    next: String,
    began_ms: u64,
    changed_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<SagaFailure>,
}

#[derive(Debug, Default, Serialize)]
struct Stats {
    begun: u64,
    running: u64,
    compensating: u64,
    completed: u64,
    compensated: u64,
    /// Of those that have ended.
    mean_ms: Option<u64>,
    failures: BTreeMap<String, u64>,
}

impl SagaCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let client = connect.client()?;
        match self {
            Self::Ls(list) => list.run(&client, connect.timeout(), output).await,
            Self::Get { bus, id } => {
                let query = MessageQuery { ordering_key: id.clone(), ..MessageQuery::of(topic(bus)) };
                let events = client.messages().list(&query, usize::MAX).await?;
                let Some(last) = events.last() else {
                    return Err(Failure::new(format!("bus {bus:?} has no saga {id:?}")).advise("see `quorate saga ls`"));
                };
                let state: SagaState = last.json()?;
                output.result(&state, || shown(&state))
            }
            Self::Stats { bus } => {
                let stats = Stats::of(&read(&client, bus, connect.timeout()).await?);
                output.result(&stats, || stats.shown())
            }
        }
    }
}

impl List {
    async fn run(&self, client: &Client, patience: Duration, output: Output) -> Result<(), Failure> {
        let mut rows = read(client, &self.bus, patience).await?;
        let is_over = |row: &Row| matches!(row.status, SagaStatus::Completed | SagaStatus::Compensated);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let idle = |row: &Row| now.saturating_sub(Duration::from_millis(row.changed_ms));
        rows.retain(|row| !(is_over(row) && (self.unfinished || self.idle.is_some())));
        rows.retain(|row| self.idle.is_none_or(|least| idle(row) >= least));
        rows.sort_by_key(|row| row.changed_ms);
        output.list(&["id", "name", "status", "next", "changed", "failure"], &rows, |row| {
            let failure = row.failure.as_ref().map(|failure| format!("{}: {}", failure.action, failure.error));
            let cells = [&row.id, &row.name, word(row.status), &row.next, &shown_time(row.changed_ms)];
            cells.into_iter().chain([failure.unwrap_or_default().as_str()]).map(plain).collect()
        })
    }
}

impl Stats {
    fn of(rows: &[Row]) -> Self {
        let mut stats = Self { begun: rows.len() as u64, ..Self::default() };
        let (mut ended, mut total_ms) = (0, 0);
        for row in rows {
            let count = match row.status {
                SagaStatus::Running => &mut stats.running,
                SagaStatus::Compensating => &mut stats.compensating,
                SagaStatus::Completed => &mut stats.completed,
                SagaStatus::Compensated => &mut stats.compensated,
            };
            *count += 1;
            if matches!(row.status, SagaStatus::Completed | SagaStatus::Compensated) {
                ended += 1;
                total_ms += row.changed_ms.saturating_sub(row.began_ms);
            }
            if let Some(failure) = &row.failure {
                *stats.failures.entry(failure.action.clone()).or_default() += 1;
            }
        }
        stats.mean_ms = u64::checked_div(total_ms, ended);
        stats
    }

    fn shown(&self) -> String {
        let Self { begun, running, compensating, completed, compensated, mean_ms, failures } = self;
        let mut text = format!(
            "{}: {completed} completed, {compensated} compensated, {running} running, {compensating} compensating",
            counted(*begun, "saga")
        );
        if let Some(mean_ms) = mean_ms {
            text += &format!("\nmean time from begin to end: {mean_ms} ms");
        }
        for (action, count) in failures {
            text += &format!("\n{} of action {}", counted(*count, "failure"), plain(action));
        }
        text
    }
}

/// The last state of each saga that the topic still has.
async fn read(client: &Client, bus: &str, patience: Duration) -> Result<Vec<Row>, Failure> {
    let mut reader = client.reader(topic(bus)).patience(patience).stop_at_end().build().await?;
    let mut sagas: BTreeMap<String, Row> = BTreeMap::new();
    while let Some(message) = reader.next().await {
        let message = message?;
        let changed_ms = message.publish_time_ms;
        let state: SagaState = match message.json() {
            Ok(state) => state,
            Err(error) => {
                eprintln!("passed over: {error}");
                continue;
            }
        };
        let began_ms = sagas.get(&state.id).map_or(changed_ms, |row| row.began_ms);
        let next = state.next();
        let SagaState { id, name, status, failure, .. } = state;
        sagas.insert(id.clone(), Row { id, name, status, next, began_ms, changed_ms, failure });
    }
    Ok(sagas.into_values().collect())
}

fn topic(bus: &str) -> String {
    format!("{bus}.sagas")
}

fn word(status: SagaStatus) -> &'static str {
    match status {
        SagaStatus::Running => "running",
        SagaStatus::Compensating => "compensating",
        SagaStatus::Completed => "completed",
        SagaStatus::Compensated => "compensated",
    }
}

fn shown(state: &SagaState) -> String {
    let mut lines = vec![format!("{} {}: {}", plain(&state.name), plain(&state.id), word(state.status))];
    lines.push(format!("input: {}", state.input));
    for (position, step) in state.steps.iter().enumerate() {
        let result = state.results.get(&step.action).map(|result| format!(" = {result}"));
        let undo = step.compensation.as_ref().map(|name| format!(", undone by {name}")).unwrap_or_default();
        let here = if position == state.position && !state.is_over() { " <- here" } else { "" };
        lines.push(format!("{}. {}{undo}{}{here}", position + 1, step.action, result.unwrap_or_default()));
    }
    if let Some(SagaFailure { action, error }) = &state.failure {
        lines.push(format!("{} failed: {}", plain(action), plain(error)));
    }
    lines.join("\n")
}
