//! `quorate diagnose`: collects status and metrics from every node, and reports causes and remedies. Read-only.
//!
//! The nodes gather the facts about the present state and apply the rules to them, as they do for the console. This
//! command itself applies the rules that count events, because it knows the period of `--watch`. It applies the other
//! rules only to subjects about which the nodes couldn't report. A caller who may not see the nodes gets just their
//! findings about its own topics and subscriptions.

mod observation;
mod owners;

use self::observation::Observation;
use super::server::Settings;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Output, print_line};
use crate::server_side::ServerSide;
use crate::terminal::{marked_lines, notice};
use crate::values::counted;
use clap::{Args, ValueEnum};
use quorate_model::diagnosis::{self, Rule, Severity};
use quorate_model::period::parse_duration;
use serde::Serialize;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Find the causes of problems, each with its remedy; exit code 10 if there is one
///
/// Watches all nodes for a moment. If the named symptom doesn't show then, examines the time since the nodes started.
/// A team's key gets the findings about its own topics and subscriptions.
#[derive(Debug, Args)]
pub(crate) struct Diagnose {
    /// The symptom to explain [default: all but start]
    symptom: Option<Symptom>,
    /// How long to watch
    #[arg(long, value_name = "DURATION", default_value = "3s", value_parser = parse_duration)]
    watch: Duration,
    /// Age from which a waiting message or transaction counts as stuck
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = parse_duration)]
    stuck_after: Duration,
    /// Also write findings, settings, status and metrics to this new file, as JSON, without payloads or secrets
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
    #[command(flatten, next_help_heading = "For `start`: the options of the node")]
    node: Settings,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum Symptom {
    /// A node doesn't start. Run this on its machine, as its user
    Start,
    /// Publishing fails
    Publishing,
    /// Latency is high
    Latency,
    /// Messages pile up
    Backlog,
    /// Messages are consumed twice
    Duplicates,
    /// Transactions seem deadlocked
    Transactions,
    /// Throughput doesn't grow
    Bottleneck,
    /// A disk damages data, or a clock is wrong
    Hardware,
    /// The last backup is late or incomplete
    Backup,
}

#[derive(Debug, Serialize)]
struct Finding {
    symptom: Symptom,
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<String>,
    cause: String,
    remedy: String,
}

impl Symptom {
    /// Returns the findings for this symptom: first those of this command's own rules, then those of the nodes.
    fn findings(self, observation: &Observation) -> Vec<Finding> {
        let symptom = match self {
            Self::Start => return Vec::new(),
            Self::Publishing => diagnosis::Symptom::Publishing,
            Self::Latency => diagnosis::Symptom::Latency,
            Self::Backlog => diagnosis::Symptom::Backlog,
            Self::Duplicates => diagnosis::Symptom::Duplicates,
            Self::Transactions => diagnosis::Symptom::Transactions,
            Self::Bottleneck => diagnosis::Symptom::Bottleneck,
            Self::Hardware => diagnosis::Symptom::Hardware,
            Self::Backup => diagnosis::Symptom::Backup,
        };
        let mut own = symptom.causes(&observation.facts);
        own.retain(|it| {
            it.rule.info().severity != Severity::Notice && (it.rule.counts_events() || observation.is_unreported(it))
        });
        let counts_events = |kind: &str| Rule::ALL.iter().any(|it| it.counts_events() && it.info().kind == kind);
        // The nodes list an open Kafka transaction only under the symptom `backlog`, although it also explains
        // `transactions`.
        let is_about = |it: &&quorate_client::Finding| {
            it.symptom == symptom.name()
                || (self == Self::Transactions && it.kind == Rule::KafkaTransactionOpen.info().kind)
        };
        let of_nodes = observation.of_nodes.iter().flat_map(|it| &it.findings).filter(is_about);
        let of_nodes = of_nodes.filter(|it| !(observation.has_samples() && counts_events(&it.kind))).cloned();
        let of_nodes =
            of_nodes.map(|it| Finding { symptom: self, kind: Some(it.kind), cause: it.cause, remedy: it.remedy });
        own.into_iter().map(|it| self.finding(it)).chain(of_nodes).collect()
    }

    fn finding(self, diagnosis::Finding { rule, cause, remedy, .. }: diagnosis::Finding) -> Finding {
        Finding { symptom: self, kind: Some(rule.info().kind.to_owned()), cause, remedy }
    }
}

/// Whether the nodes have omitted findings of a kind that is shown, and this command's own rules haven't found them.
fn lacks_omitted(shown: &[Finding], of_nodes: &quorate_client::Diagnosis) -> bool {
    for (kind, omitted) in &of_nodes.omitted {
        let listed = of_nodes.findings.iter().filter(|finding| finding.kind == *kind).count();
        let count = shown.iter().filter(|finding| finding.kind.as_ref() == Some(kind)).count();
        if count > 0 && count < listed + *omitted as usize {
            return true;
        }
    }
    false
}

/// Ends a diagnosis with `count` findings.
fn conclude(count: u64, has_unknown: bool, is_truncated: bool, output: Output) -> Result<(), Failure> {
    match count {
        0 if has_unknown => Err(Failure::new("no cause found in what could be read")
            .advise("see the warnings above, and `quorate cluster status`")),
        0 if output.is_json() => Ok(()),
        0 => print_line("no cause found"),
        count if is_truncated => output.truncated(Failure::unhealthy(format!("more than {count} causes found"))),
        count => Err(Failure::unhealthy(format!("{} found", counted(count, "cause")))),
    }
}

impl Diagnose {
    pub(crate) async fn run(
        &self,
        connect: &Connect,
        output: Output,
        server_side: Option<&dyn ServerSide>,
    ) -> Result<(), Failure> {
        let mut is_truncated = false;
        let (findings, mut bundle, unknown) = if self.symptom == Some(Symptom::Start) {
            let finding = |(cause, remedy)| Finding { symptom: Symptom::Start, kind: None, cause, remedy };
            let obstacles = server_side.ok_or_else(Failure::client_only)?.obstacles(&self.node);
            (obstacles.into_iter().map(finding).collect(), serde_json::json!({}), Vec::new())
        } else {
            let client = connect.client()?;
            let mut observation = Observation::collect(&client, self.watch, self.stuck_after).await?;

            let is_asked = self.symptom.is_none_or(|symptom| symptom == Symptom::Backlog);
            if let Some((largest, bytes)) =
                observation.facts.uncompacted_bytes.iter().max_by_key(|it| it.1).filter(|_| is_asked)
            {
                let topics = counted(observation.facts.uncompacted_bytes.len() as u64, "topic");
                notice!(
                    "note: cleanup.policy=compact keeps every record, in {topics}; {largest} has {bytes} bytes. \
                     `quorate topic compact {largest}` starts its compaction"
                );
            }

            let stopped = if is_asked { owners::stopped(&client).await } else { Vec::new() };
            let is_shown = |name: &str| self.symptom.is_none() || Symptom::from_str(name, false).ok() == self.symptom;
            for found in observation.of_nodes.iter().flat_map(|it| &it.notices).filter(|it| is_shown(&it.symptom)) {
                notice!("note: {}; {}", found.cause, found.remedy);
            }

            let is_reported = |it: &diagnosis::Finding| {
                observation.of_nodes.iter().flat_map(|all| &all.findings).any(|found| found.cause == it.cause)
            };
            let stopped = stopped.into_iter().filter(|it| !is_reported(it));
            let mut findings: Vec<_> = stopped.map(|it| Symptom::Backlog.finding(it)).collect();
            findings.extend(self.findings(&mut observation));
            is_truncated = observation.of_nodes.iter().any(|of_nodes| lacks_omitted(&findings, of_nodes));
            (findings, observation.bundle(), observation.unknown)
        };

        for finding @ Finding { symptom, cause, remedy, .. } in &findings {
            let cause = marked_lines(&format!("{symptom:?}: {cause}"));
            output.lines(finding, || [cause, vec![format!("  remedy: {remedy}")]].concat())?;
        }
        unknown.iter().for_each(|what| notice!("warning: couldn't read {what}"));
        if let Some(file) = &self.bundle {
            bundle["findings"] = serde_json::json!(findings);
            save(file, &bundle)?;
        }

        conclude(findings.len() as u64, !unknown.is_empty(), is_truncated, output)
    }

    /// Returns the findings for the chosen symptom, or for all. If a chosen symptom doesn't show during `--watch`,
    /// looks at the whole time since the nodes started.
    fn findings(&self, observation: &mut Observation) -> Vec<Finding> {
        let Some(symptom) = self.symptom else {
            return Symptom::value_variants().iter().flat_map(|symptom| symptom.findings(observation)).collect();
        };
        let present = symptom.findings(observation);
        if !present.is_empty() {
            return present;
        }
        observation.count_from_start();
        let earlier = symptom.findings(observation).into_iter();
        earlier.map(|it| Finding { cause: format!("earlier, {}", it.cause), ..it }).collect()
    }
}

fn save(file: &Path, bundle: &serde_json::Value) -> Result<(), Failure> {
    let saved = File::create_new(file).and_then(|mut file| file.write_all(format!("{bundle:#}\n").as_bytes()));
    saved.map_err(|error| Failure::new(format!("--bundle {}: {error}", file.display())))
}
