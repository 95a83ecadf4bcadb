//! `quorate mirror`: copies of another cluster's topics in this one.

use super::backup::report_left_out;
use super::restore::{report_senders, report_skipping};
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::Output;
use crate::stop;
use crate::terminal::notice;
use crate::values::exact_time;
use clap::{Subcommand, value_parser};
use quorate_archive::mirror::{self, Options, Promoted, PromotionOptions, Status};
use quorate_archive::{SKIP_OFFSETS_MAX, Selection};
use quorate_model::inventory::{Method, left_out};
use quorate_model::period::parse_duration;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Interval in which a repeated warning is printed only once.
const REPEAT_AFTER: Duration = Duration::from_secs(60);

#[derive(Debug, Subcommand)]
pub(crate) enum MirrorCommand {
    /// Copy topics, subscriptions, positions and blobs from another cluster into this one, until stopped
    Run {
        /// The source: the name of a context, or HOST:PORT of an open cluster
        #[arg(long, value_name = "CLUSTER")]
        from: String,
        /// Topic to mirror, or a prefix such as 'orders*'; repeatable [default: all]
        #[arg(long)]
        topic: Vec<String>,
        /// How often new topics, subscriptions and positions are copied, 1s to 1h. Messages are copied as they come
        #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = period)]
        sync_every: Duration,
        /// If the source's retention deleted messages that weren't mirrored yet, drop that partition's copy and
        /// continue
        #[arg(long)]
        accept_gap: bool,
        /// Copy from a secured cluster into an open one, where anybody can read the copy
        #[arg(long)]
        accept_exposure: bool,
    },
    /// Show how far each mirrored topic is behind
    Status {
        /// Also ask the source, to count the missing messages
        #[arg(long, value_name = "CLUSTER")]
        from: Option<String>,
        /// List the promoted topics instead, with the offsets at which they left their source
        #[arg(long, conflicts_with = "from")]
        promoted: bool,
    },
    /// Permanently stop mirroring topics, and open them to publishers and subscribers. Works while the source is down
    Promote {
        /// Topics, or prefixes such as 'orders*'; '*' is all. The destinations of their routes and dead letters, and
        /// the check topics of their half messages, are promoted with them
        #[arg(required = true)]
        topics: Vec<String>,
        /// Also promote topics whose initial copy is incomplete
        #[arg(long)]
        force: bool,
        /// Leave COUNT offsets unused in each partition, so that new messages don't get the ids of those that weren't
        /// mirrored; 0 continues without a gap [default: 100,000 and twice the estimated loss]
        #[arg(long, value_name = "COUNT", value_parser = value_parser!(u64).range(..=SKIP_OFFSETS_MAX))]
        skip_offsets: Option<u64>,
        /// Pause the topics' schedules and push subscriptions before they can run, because the source still runs them
        #[arg(long)]
        paused: bool,
    },
}

impl MirrorCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        match self {
            Self::Run { from, topic, sync_every, accept_gap, accept_exposure } => {
                let options = Options {
                    topics: Selection(topic.clone()),
                    sync_every: *sync_every,
                    accept_gap: *accept_gap,
                    accept_exposure: *accept_exposure,
                };
                let source = connect.other_client(from)?;
                let target = connect.client_for_copies()?;
                notice!("mirroring from {from}; `quorate mirror status` shows the progress");
                report_left_out(&left_out(Method::Mirror, &[]));
                tokio::select! {
                    ended = mirror::run(&source, &target, options, warner()) => match ended? {},
                    () = stop::requested()? => Ok(()),
                }
            }
            Self::Status { promoted: true, .. } => {
                show(&mirror::promotions(&connect.client()?).await?, "promoted", output)
            }
            Self::Status { from, .. } => status(connect, from.as_deref(), output).await,
            Self::Promote { topics, force, skip_offsets, paused } => {
                let options = PromotionOptions { force: *force, skip_offsets: *skip_offsets, paused: *paused };
                let mut senders = Vec::new();
                let done = mirror::promote(&connect.client()?, &Selection(topics.clone()), options, &mut senders).await;
                report_senders(&senders, connect, false);
                report_promoted(&done?, *skip_offsets, output)
            }
        }
    }
}

/// Prints how far each copy is behind. If the source in `from` can't be asked, still prints what this cluster knows.
async fn status(connect: &Connect, from: Option<&str>, output: Output) -> Result<(), Failure> {
    let source = from.map(|from| connect.other_client(from)).transpose()?;
    let target = connect.client()?;
    let all = Selection::default();
    match mirror::status(source.as_ref(), &target, &all).await {
        Err(error) if source.is_some() => {
            show(&mirror::status(None, &target, &all).await?, "topic", output)?;
            Err(Failure::from(error)
                .during("counting the missing messages")
                .advise("without --from, no source is needed"))
        }
        rows => show(&rows?, "topic", output),
    }
}

/// Prints the promoted topics, and what the operator must know about them.
fn report_promoted(done: &Promoted, skip_offsets: Option<u64>, output: Output) -> Result<(), Failure> {
    show(&done.topics, "promoted", output)?;

    for topic in &done.unrecorded {
        notice!("warning: the catalog is full; note the end offsets of {topic}, which a failback needs");
    }
    for name in &done.stopped {
        notice!("note: subscription {name} is paused or stopped; `quorate subscription get {name}` says why");
    }

    report_left_out(&left_out(Method::Mirror, &[]));
    report_skipping(done.skipped_offsets, &done.reusing_ids, skip_offsets);
    Ok(())
}

fn period(text: &str) -> Result<Duration, String> {
    let period = parse_duration(text)?;
    if (1..=3_600).contains(&period.as_secs()) { Ok(period) } else { Err("expected 1s to 1h".to_owned()) }
}

/// Returns a function that prints the mirror's warnings, each text at most once in [`REPEAT_AFTER`].
fn warner() -> impl Fn(String) {
    let recent = Mutex::new((Instant::now(), BTreeSet::new()));
    move |warning| {
        let mut recent = recent.lock();
        if recent.0.elapsed() > REPEAT_AFTER {
            *recent = (Instant::now(), BTreeSet::new());
        }
        if recent.1.insert(warning.clone()) {
            notice!("warning: {warning}");
        }
    }
}

fn show(rows: &[Status], title: &str, output: Output) -> Result<(), Failure> {
    let number = |number: Option<u64>| number.map_or_else(|| "?".to_owned(), |number| number.to_string());
    output.list(&[title, "synced", "seconds behind", "messages behind", "end offsets"], rows, |row| {
        let offsets: Vec<_> = row.end_offsets.iter().map(u64::to_string).collect();
        let synced = row.synced_ms.map_or_else(|| "never".to_owned(), exact_time);
        vec![row.topic.to_string(), synced, number(row.seconds_behind), number(row.messages_behind), offsets.join(",")]
    })
}
