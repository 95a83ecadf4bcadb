//! `quorate apply`: makes the cluster's schemas, topics, subscriptions, routes and schedules match a file.

mod batches;
mod buses;
mod file;
mod plan;
mod routes;
mod schedules;
mod schemas;
mod subscriptions;
mod topics;
mod values;

use std::path::PathBuf;

use clap::Args;
use quorate_client::{Client, Reason};
use quorate_model::access::Pattern;

pub(crate) use self::file::Resources;
use self::plan::{Existing, Step};
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Output, print_line};
use crate::removal::{Confirmation, Consent};
use crate::values::counted;

/// The most times that the changes are planned. A new plan is needed when another program has changed the same
/// resources since the last one.
const ATTEMPTS: u32 = 10;

/// Create and update the schemas, topics, subscriptions, routes and schedules of a TOML file
///
/// The file has a [[schema]], [[topic]], [[subscription]], [[route]] or [[schedule]] table for each, with a `name`. The
/// other keys are the options of `create`, such as max_attempts = 5. A key that is left out keeps its value. Nothing is
/// deleted without --prune, and schemas never are.
///
/// A [[bus]] table declares all topics of a bus. Its keys are name, partitions, replication_factor and
/// result_retention. The subscriptions and schedules of a declared bus are never pruned.
#[derive(Debug, Args)]
pub(crate) struct Apply {
    /// File with the resources; `-` is standard input
    #[arg(short, long)]
    file: PathBuf,
    /// Show the changes, and make none
    #[arg(long)]
    dry_run: bool,
    /// Delete the resources that match this pattern and aren't in the file, topics with their messages: `payments.*`
    /// for names that begin with `payments.`, or `*` for all
    #[arg(long, value_name = "PATTERN", value_parser = Pattern::parse)]
    prune: Option<Pattern>,
    /// Has no effect: independent changes are always made concurrently
    #[arg(long, hide = true)]
    parallel: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

impl Apply {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let resources = Resources::read(&self.file)?;
        let client = connect.client()?;
        let prune = self.prune.as_ref();
        let mut changes = 0_u64;
        let mut report = |step: &Step| {
            changes += 1;
            output.lines(step, || step.describe(self.dry_run))
        };
        if self.dry_run {
            plan::plan(&resources, &Existing::load(&client, &resources).await?, prune)?
                .iter()
                .try_for_each(&mut report)?;
        } else {
            let mut consent = if self.confirmation.yes { Consent::All } else { Consent::None };
            if self.confirmation.is_needed() {
                let steps = plan::plan(&resources, &Existing::load(&client, &resources).await?, prune)?;
                let removals = Vec::from_iter(steps.iter().filter_map(Step::removal));
                if self.confirmation.ask(&client, &removals).await? {
                    consent = Consent::Removals;
                }
            }
            resources.apply(&client, prune, consent, &mut report).await?;
        }
        match changes {
            _ if output.is_json() => Ok(()),
            0 => print_line("nothing to change"),
            _ if self.dry_run => print_line(&format!("{} to make", counted(changes, "change"))),
            _ => print_line(&format!("{} made", counted(changes, "change"))),
        }
    }
}

impl Resources {
    /// Creates and updates the resources without printing anything.
    pub(crate) async fn apply_quietly(&self, client: &Client) -> Result<(), Failure> {
        self.apply(client, None, Consent::None, &mut |_| Ok(())).await
    }

    async fn apply(
        &self,
        client: &Client,
        prune: Option<&Pattern>,
        consent: Consent,
        report: &mut impl FnMut(&Step) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let conflicts = [Reason::TopicExists, Reason::SubscriptionExists, Reason::EtagMismatch];
        let mut attempt = 1;
        'planning: loop {
            let steps = plan::plan(self, &Existing::load(client, self).await?, prune)?;
            for batch in batches::cut(&steps) {
                let results = batches::execute(batch, |step| step.execute(client, consent)).await;
                // Every change that was made is reported, also one that was sent together with a failed one.
                let mut failed = None;
                for (step, result) in results {
                    match result {
                        Ok(()) => report(step)?,
                        Err(error) => failed = failed.or(Some((step, error))),
                    }
                }

                let Some((step, error)) = failed else { continue };
                if attempt < ATTEMPTS && conflicts.iter().any(|reason| error.is(*reason)) {
                    attempt += 1;
                    continue 'planning;
                }
                return Err(Failure::from(error).during(format!("{} {}", step.kind, step.name)));
            }
            return Ok(());
        }
    }
}
