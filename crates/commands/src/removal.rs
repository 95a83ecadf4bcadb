//! Asks before a command that was typed at a terminal removes unread messages.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::ops::Range;
use std::time::SystemTime;

use clap::Args;
use futures::TryStreamExt;
use nix::unistd::{getpgid, getpid, getppid, getsid, tcgetpgrp};
use quorate_client::{Accuracy, Client, ClientError, Reason, Retention, Start, Subscription, Topic};

use crate::failure::Failure;
use crate::terminal::notice;
use crate::values::counted;

/// The list of consumer groups names at most this many topics for each group. A group with so many may also read
/// others.
const LISTED_TOPICS: usize = 100;

#[derive(Debug, Args)]
pub(crate) struct Confirmation {
    /// Don't ask before unread messages are removed. Scripts are never asked
    #[arg(short, long)]
    yes: bool,
}

/// The messages that a command removes.
pub(crate) enum Removal<'a> {
    /// All messages of a topic.
    Topic(&'a str),
    /// A subscription or a route, with its backlog.
    Subscription(&'a str),
    /// A topic's messages before a position, in the listed partitions. An empty list means all partitions.
    Before(&'a str, Start, &'a [u32]),
    /// The messages of a topic that exceed its new retention limits.
    Beyond(&'a str, Retention),
}

/// The offsets that a command would remove, by partition.
type Removed = BTreeMap<u32, Range<u64>>;

impl Confirmation {
    /// Whether the user must be asked: `--yes` is absent, and a person has typed the command at a terminal.
    pub(crate) fn is_needed(&self) -> bool {
        // An interactive shell puts each command into a new foreground process group. A script shares that group with
        // its commands, so a command whose parent is in the foreground group was started by a script.
        let is_in_script = || {
            tcgetpgrp(io::stdin()).is_ok_and(|group| getpgid(Some(getppid())) == Ok(group) && getppid().as_raw() > 0)
        };
        // `ssh -t` and `docker run -t` give a command a terminal even in a script, but also make it the leader of a new
        // session. A typed command belongs to its shell's session.
        let leads_session = getsid(None) == Ok(getpid());
        !self.yes && io::stdin().is_terminal() && io::stderr().is_terminal() && !leads_session && !is_in_script()
    }

    /// Lists the unread messages that would be removed, and fails unless the user agrees. Asks nothing if there are
    /// none, or if no confirmation is needed.
    pub(crate) async fn ask(&self, client: &Client, removals: &[Removal<'_>]) -> Result<(), Failure> {
        let mut lines = Vec::new();
        for removal in removals.iter().filter(|_| self.is_needed()) {
            match removal.unread(client).await {
                Ok(unread) => lines.extend(unread),
                // The command reports a missing topic or subscription itself, when it tries the removal.
                Err(error) if error.is(Reason::TopicNotFound) || error.is(Reason::SubscriptionNotFound) => {}
                Err(error) => lines.push(format!("an unknown number of messages ({error})")),
            }
        }
        lines.sort();
        lines.dedup();
        if lines.is_empty() {
            return Ok(());
        }
        notice!("This removes:");
        lines.iter().for_each(|line| notice!("  {line}"));
        notice!("Continue? [y/N]");
        let mut answer = String::new();
        io::stdin().read_line(&mut answer)?;
        if matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
            return Ok(());
        }
        Err(Failure::new("nothing was changed").advise("answer y, or add --yes"))
    }
}

impl Removal<'_> {
    /// Returns a line for each subscription or consumer group that would lose unread messages.
    async fn unread(&self, client: &Client) -> Result<Vec<String>, ClientError> {
        let name = match *self {
            Self::Subscription(name) => {
                return Ok(Vec::from_iter(unread_by(&client.subscriptions().get(name).await?, None)));
            }
            Self::Topic(name) | Self::Before(name, ..) | Self::Beyond(name, _) => name,
        };
        let topic = client.topics().get(name).await?;
        let Some(removed) = self.offsets(client, &topic).await? else { return Ok(Vec::new()) };

        let mut readers = Vec::new();
        let groups = client.consumer_groups();
        for subscription in client.subscriptions().list_of(name).await? {
            let subscription = client.subscriptions().get(&subscription.name).await?;
            readers.push(unread_by(&subscription, Some(&removed)));
            if matches!(self, Self::Beyond(_, new) if lowered(topic.retention.age, new.age).is_some()) {
                readers.push(scheduled_by(&subscription));
            }
        }

        let listed = groups.list().await?;
        let may_read = |topics: &[String]| topics.len() >= LISTED_TOPICS || topics.iter().any(|topic| topic == name);
        for group in listed.groups.iter().filter(|it| may_read(&it.topics)) {
            let partitions = groups.get(&group.name).await?.partitions.into_iter().filter(|it| it.topic == name);
            let lags = partitions
                .filter_map(|it| Some(count_from(removed.get(&it.partition)?, it.committed_offset.unwrap_or(0))));
            let count = Some(lags.sum::<u64>()).filter(|count| *count > 0);
            readers.push(count.map(|it| format!("{} of consumer group {}", counted(it, "unread message"), group.name)));
        }

        // Plain readers keep their positions themselves, so the cluster doesn't know what they have read. If the topic
        // has no subscription and no consumer group, every removed message counts.
        let kept = topic.partition_status.iter().filter_map(|it| {
            let held = count_from(&(it.log_start_offset..it.end_offset), 0).saturating_sub(it.deleted_messages);
            Some(count_from(removed.get(&it.partition)?, 0).min(held))
        });
        let count = Some(kept.sum::<u64>()).filter(|count| *count > 0 && readers.is_empty());
        readers
            .push(count.map(|it| format!("{} of topic {name}, which no subscription reads", counted(it, "message"))));

        if !listed.warnings.is_empty() || topic.partition_status.iter().any(|it| it.unavailable) {
            readers.push(Some(format!("an unknown number of messages of topic {name}: some nodes don't answer")));
        }
        Ok(readers.into_iter().flatten().collect())
    }

    /// Computes the offsets that would be removed from each partition; for a limit on bytes they are an estimate.
    /// Returns `None` for a new retention that lowers no limit.
    async fn offsets(&self, client: &Client, topic: &Topic) -> Result<Option<Removed>, ClientError> {
        let (start, partitions, bytes, messages) = match *self {
            Self::Before(_, start, partitions) => (start, partitions, None, None),
            Self::Beyond(_, new) => {
                let old = topic.retention;
                let bytes = lowered(old.bytes, new.bytes);
                let messages = lowered(old.messages, new.messages);
                let since = lowered(old.age, new.age).and_then(|age| SystemTime::now().checked_sub(age));
                if (since, bytes, messages) == (None, None, None) {
                    return Ok(None);
                }
                (since.map_or(Start::Earliest, Start::at), &[][..], bytes, messages)
            }
            Self::Topic(_) | Self::Subscription(_) => (Start::Latest, &[][..], None, None),
        };

        // For a removal by time, look up the first offset that each partition keeps.
        let mut by_time = BTreeMap::new();
        for log in topic.partition_status.iter().filter(|it| matches!(start, Start::Time(_)) && !it.unavailable) {
            let mut reader = client.reader(&topic.name).partition(log.partition, start).stop_at_end().build().await?;
            by_time.extend(reader.try_next().await?.map(|first| (log.partition, first.offset)));
        }

        let chosen =
            topic.partition_status.iter().filter(|it| partitions.is_empty() || partitions.contains(&it.partition));
        let removed = chosen.map(|log| {
            let first_kept = match start {
                Start::Earliest => 0,
                Start::Offset(offset) => offset,
                _ => by_time.get(&log.partition).copied().unwrap_or(log.end_offset),
            };
            let held = log.end_offset.saturating_sub(log.log_start_offset);
            let fitting = bytes.map(|bytes| bytes.saturating_mul(held) / log.bytes.max(1));
            let by_size = fitting.into_iter().chain(messages).map(|kept| log.end_offset.saturating_sub(kept));
            (log.partition, log.log_start_offset..by_size.fold(first_kept, u64::max).min(log.end_offset))
        });
        Ok(Some(removed.collect()))
    }
}

/// Returns the new limit if it is lower than the old one. `None` stands for no limit.
fn lowered<T: Copy + Ord>(old: Option<T>, new: Option<T>) -> Option<T> {
    new.filter(|new| old.is_none_or(|old| *new < old))
}

/// Counts the offsets of the range that aren't below `first`.
fn count_from(offsets: &Range<u64>, first: u64) -> u64 {
    offsets.end.saturating_sub(offsets.start.max(first))
}

/// Describes the part of a subscription's backlog that lies in the `removed` offsets, or the whole backlog if `removed`
/// is `None`. Returns `None` if no unread message would be lost.
fn unread_by(subscription: &Subscription, removed: Option<&Removed>) -> Option<String> {
    let mut count = 0;
    let mut accuracy = subscription.accuracy();
    for status in &subscription.partition_status {
        let backlog = status.numbers.as_ref().map_or(0, |it| it.backlog_messages);
        let Some((removed, progress)) = removed.zip(subscription.progress.get(&status.partition)) else {
            count += backlog;
            continue;
        };
        let Some(removed) = removed.get(&status.partition) else { continue };
        // If the backlog is exactly the offsets from the position to the end, the count is exact. Otherwise, unread
        // messages with a priority or a delay may lie anywhere before the position.
        let is_contiguous = backlog == progress.end_offset.saturating_sub(progress.position_offset);
        count += backlog.min(count_from(removed, if is_contiguous { progress.position_offset } else { 0 }));
        accuracy = accuracy
            .with(Accuracy { may_be_more: false, may_be_less: !is_contiguous && removed.end < progress.end_offset });
    }
    let sign = accuracy.sign();
    let name = &subscription.name;
    (count > 0 || accuracy.may_be_more)
        .then(|| format!("{sign}{} of subscription {name}", counted(count, "unread message")))
}

/// Describes the messages that a shorter retention may remove before they are due.
fn scheduled_by(subscription: &Subscription) -> Option<String> {
    let count: u64 = subscription.numbers().depths.values().map(|(_, waiting)| waiting).sum();
    let messages = counted(count, "scheduled message");
    let name = &subscription.name;
    (count > 0).then(|| format!("up to {messages} of subscription {name}, if delayed for longer than the retention"))
}
