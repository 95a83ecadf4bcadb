//! `quorate restore`: restores topics from a backup, and tells the operator what differs from the original.

use super::backup::{Location, describe, report_left_out, report_lost_blobs};
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::Output;
use crate::terminal::notice;
use crate::values::{self, counted, exact_time};
use crate::waiting::reporting;
use clap::{Args, value_parser};
use quorate_archive::restore::{self, Damage, Restored};
use quorate_archive::{SKIP_OFFSETS_MAX, Selection, Sender, SenderState, Store};
use quorate_client::TopicName;
use std::time::Instant;

/// Restore topics with their subscriptions from a backup, into a cluster of any size
///
/// Never overwrites a topic. Leaves schedules and push subscriptions paused, and prints the command that resumes them.
/// If it is interrupted, run it again. Exit code 3 if only a part was restored.
#[derive(Debug, Args)]
pub(crate) struct Restore {
    #[command(flatten)]
    from: Location,
    /// Topic to restore, or a prefix such as 'orders*'; repeatable [default: all]
    #[arg(long)]
    topic: Vec<String>,
    /// Restore only the topic's messages, into a new topic with this name
    #[arg(long = "as", value_name = "NAME", requires = "topic", value_parser = TopicName::parse)]
    rename: Option<TopicName>,
    /// Restore to this point in time, such as 2030-01-31T08:00:00Z or '2h ago'. Subscription positions come from the
    /// last run before it
    #[arg(long, value_name = "TIME", value_parser = values::time_ms)]
    until: Option<u64>,
    /// Leave COUNT offsets unused after the last that the backup knows, in each partition, so that new messages don't
    /// get the ids of lost ones; 0 continues without a gap [default: 100,000 and twice the estimated loss]
    #[arg(long, value_name = "COUNT", conflicts_with = "rename",
          value_parser = value_parser!(u64).range(..=SKIP_OFFSETS_MAX))]
    skip_offsets: Option<u64>,
    /// Restore topics without their damaged files, instead of leaving them closed
    #[arg(long)]
    skip_damaged: bool,
    /// Also restore keys, grants, quotas and the access mode; the backup must have them
    #[arg(long)]
    with_access: bool,
    /// Also restore the certificate authority, so that clients keep their ca.pem; the backup must have it
    #[arg(long, requires = "with_access")]
    with_ca: bool,
    /// Change nothing if the restore would lower a replication factor, or if the run is incomplete or lacks blobs
    #[arg(long, conflicts_with = "skip_damaged")]
    strict: bool,
    /// Restore the backup of a secured cluster into an open one, where anybody can read it
    #[arg(long)]
    accept_exposure: bool,
    /// Every restore pauses schedules and push subscriptions, so this documented option of 0.5.0 has no effect
    #[arg(long = "paused", hide = true)]
    _paused: bool,
}

impl Restore {
    fn options(&self) -> restore::Options {
        restore::Options {
            topics: Selection(self.topic.clone()),
            rename: self.rename.clone(),
            until_ms: self.until,
            skip_damaged: self.skip_damaged,
            skip_offsets: self.skip_offsets,
            with_access: self.with_access,
            with_ca: self.with_ca,
            strict: self.strict,
            accept_exposure: self.accept_exposure,
            ..restore::Options::default()
        }
    }

    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        // A node refuses such a caller too, but only once the request has carried the CA's private key to it.
        if self.with_ca && !connect.is_private()? {
            return Err(Failure::usage("--with-ca needs an administrator's key")
                .advise("add --key-file, and run the command on a node unless you also pass --ca-file"));
        }

        let options = self.options();
        let began = Instant::now();
        let store = self.from.open(Store::open).await?;
        let warn = |warning: &str| notice!("warning: {warning}");
        let client = connect.client_for_copies()?;
        let report = || notice!("restoring: {}", *options.step.borrow());
        let done = match reporting(restore::restore(&store, &client, &options, warn), report).await {
            Err(error @ quorate_archive::Error::Cluster(_)) => {
                return Err(Failure::from(error).advise_also("run this command again to continue"));
            }
            done => done?,
        };
        done.skipped
            .iter()
            .for_each(|topic| notice!("warning: topic {topic} was restored or promoted before, and is left as it is"));
        if done.topics.is_empty() {
            report_senders(&done.senders, connect, true);
            return Err(match missing(&done) {
                Some((what, advice)) => Failure::new(what).advise(advice),
                None => Failure::new("nothing was restored")
                    .advise("delete these topics first, or restore beside them with --as"),
            });
        }

        let cluster = connect.target()?.servers.join(",");
        output.result(&done, || {
            let [topics, subscriptions, messages] =
                [(done.topics.len() as u64, "topic"), (done.subscriptions, "subscription"), (done.messages, "message")]
                    .map(|(count, noun)| counted(count, noun));
            format!(
                "restored {topics}, {subscriptions} and {messages} as of {} into {cluster} in {:.1?}",
                exact_time(done.time_ms),
                began.elapsed()
            )
        })?;
        report_details(&done, self.skip_offsets);
        report_senders(&done.senders, connect, true);
        missing(&done).map_or(Ok(()), |(what, advice)| Err(Failure::partial(what).advise(advice)))
    }
}

/// Prints what else was restored, and how the restored topics may differ from the original ones.
fn report_details(done: &Restored, skip_offsets: Option<u64>) {
    if done.consumer_groups > 0 {
        notice!("note: restored the offsets of {}", counted(done.consumer_groups, "consumer group"));
    }
    if done.blobs > 0 {
        notice!("note: restored {}", counted(done.blobs, "blob"));
    }
    done.stopped.iter().for_each(|what| notice!("note: subscription {what}"));

    if done.undeleted_messages > 0 {
        let messages = counted(done.undeleted_messages, "deleted message");
        notice!("warning: {messages} came back: the backup doesn't show whether the deletion was before that time");
    }
    report_skipping(done.skipped_offsets, &done.reusing_ids, skip_offsets);

    if done.ca_awaits_rotation {
        notice!(
            "note: this cluster still uses its own certificate authority. Give the restored one to every client \
             that lacks it (`quorate access ca` prints both), then run `quorate access ca rotate --finish`"
        );
    }
    done.notes.iter().for_each(|note| notice!("note: {note}"));
    done.not_restored.iter().for_each(|what| notice!("not restored: {what}"));
    report_left_out(&done.left_out);
}

/// Reports the restored or promoted schedules and push subscriptions, with the commands that the operator may need
/// next. These send messages by themselves, and would send twice if the original cluster still runs them. With
/// `catch_up`, the schedules are to publish the occurrences that they have missed.
pub(super) fn report_senders(senders: &[Sender], connect: &Connect, catch_up: bool) {
    let mut schedules = Vec::new();
    let mut subscriptions = Vec::new();
    for Sender { kind, name, state } in senders {
        let noun = kind.noun();
        let command = kind.command();
        match state {
            SenderState::Started => notice!(
                "note: {noun} {name} now runs here; if the original still runs, stop it there with \
                 `quorate {command} pause {name}`"
            ),
            SenderState::Paused if kind.is_subscription() => subscriptions.push(name.as_str()),
            SenderState::Paused => schedules.push(name.as_str()),
            // The callers print a note for every stopped subscription, which includes the push subscriptions.
            SenderState::Stopped if kind.is_subscription() => {}
            SenderState::Stopped => {
                notice!("note: {noun} {name} is paused or stopped; `quorate {command} get {name}` says which");
            }
        }
    }

    let mut commands = Vec::new();
    if !schedules.is_empty() {
        schedules.extend(catch_up.then_some("--catch-up"));
        commands.push(connect.command_line(&[&["schedule", "resume"], &schedules[..]].concat()));
    }
    if !subscriptions.is_empty() {
        commands.push(connect.command_line(&[&["subscription", "resume"], &subscriptions[..]].concat()));
    }
    if !commands.is_empty() {
        notice!("note: schedules and push subscriptions are paused. Once the original no longer runs them, run:");
        notice!("  {}", commands.join(" && "));
    }
}

/// Reports how many offsets each partition has left unused, if that number was estimated, and warns of the topics whose
/// message ids may repeat. `wanted` is the value of `--skip-offsets`.
pub(super) fn report_skipping(skipped: u64, reusing_ids: &[TopicName], wanted: Option<u64>) {
    const WARNING: &str = "new messages may get the ids and offsets of any that the original had beyond this copy; \
                           consumers that drop repeats by id or offset must forget those";
    if wanted.is_none() && skipped > 0 {
        notice!(
            "note: each partition skips up to {skipped} offsets, so that new messages don't get the ids of lost ones. \
             The count is estimated from its message rate"
        );
    }
    if wanted != Some(0) {
        reusing_ids.iter().for_each(|topic| notice!("warning: topic {topic} skips too few offsets: {WARNING}"));
    } else if !reusing_ids.is_empty() {
        notice!("warning: {WARNING}");
    }
}

/// Describes the messages that the restore left out, and what to do about them.
fn missing(done: &Restored) -> Option<(String, &'static str)> {
    let damaged = done.damaged.iter().map(|Damage { topic, partition, file, why, offsets, is_of_blob }| {
        let lost = match (offsets, is_of_blob) {
            (None, false) => "its positions, deletions and pending transactions".to_owned(),
            (Some(offsets), false) => format!("offsets {} to {}", offsets.start, offsets.end - 1),
            (None, true) => "blobs".to_owned(),
            (Some(offsets), true) => format!("the blob of offset {}", offsets.start),
        };
        format!("{topic}/{partition} lacks {lost}: {file}: {why}")
    });
    let closed = done.closed.iter().map(|topic| format!("topic {topic} stays closed to clients"));
    let incomplete = done.incomplete_partitions.iter().map(describe).chain(report_lost_blobs(&done.missing_blobs));
    let mut lines: Vec<_> = damaged.chain(incomplete).chain(done.gaps.iter().cloned()).collect();
    for (topics, cause) in [(&done.incomplete, "deleted or trimmed"), (&done.compacted_since, "compacted")] {
        let lacks = |topic| format!("topic {topic} may lack messages of that time: it was {cause} before the next run");
        lines.extend(topics.iter().map(lacks));
    }
    lines.extend(closed);
    let advice = if done.closed.is_empty() {
        "the topics are open; publish the missing messages again if you have them"
    } else {
        "repair the files and run this again, or add --skip-damaged to restore the rest; \
         `quorate backup verify` lists all damage"
    };
    (!lines.is_empty()).then(|| (lines.join("\n"), advice))
}
