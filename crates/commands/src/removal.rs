//! Asks before a command at a terminal removes unread messages, or moves keys that are in use.

use std::io::{self, IsTerminal};

use clap::Args;
pub(crate) use quorate_client::Removal;
use quorate_client::{Client, ClientError, Reason, Subscriptions, Topic, TopicUpdate, Topics};

use crate::failure::Failure;
use crate::terminal::notice;
use crate::values::counted;

#[derive(Debug, Args)]
pub(crate) struct Confirmation {
    /// Remove unread messages, or add partitions to a topic whose keys are in use, without asking. The question comes
    /// only if standard input is a terminal
    #[arg(short, long)]
    pub(crate) yes: bool,
}

impl Confirmation {
    /// Whether the user must be asked: `--yes` is absent, and standard input is a terminal.
    pub(crate) fn is_needed(&self) -> bool {
        !self.yes && io::stdin().is_terminal()
    }

    /// Lists the unread messages that would be removed, and fails unless the user agrees. Asks nothing if there are
    /// none, or if no confirmation is needed. Returns whether the user has agreed, by an answer or by `--yes`.
    pub(crate) async fn ask(&self, client: &Client, removals: &[Removal<'_>]) -> Result<bool, Failure> {
        let mut lines = Vec::new();
        for removal in removals.iter().filter(|_| self.is_needed()) {
            match unread(client, *removal).await {
                Ok(unread) => lines.extend(unread),
                // The command reports a missing topic or subscription itself, when it tries the removal.
                Err(error) if error.is(Reason::TopicNotFound) || error.is(Reason::SubscriptionNotFound) => {}
                Err(error) => lines.push(format!("an unknown number of messages ({error})")),
            }
        }
        lines.sort();
        lines.dedup();
        if lines.is_empty() {
            return Ok(self.yes);
        }
        notice!("This removes:");
        lines.iter().for_each(|line| notice!("  {line}"));
        ask_to_continue().map(|()| true)
    }

    /// Updates a topic. If new partitions would move keys that are in use, that needs `--yes`, or the user's agreement.
    pub(crate) async fn update_topic(&self, topics: Topics, name: &str, update: TopicUpdate) -> Result<Topic, Failure> {
        if !self.yes {
            match topics.update(name, update.clone()).await {
                Err(error) if error.is(Reason::WouldMoveKeys) && self.is_needed() => {
                    notice!("warning: {}", error.message());
                    ask_to_continue()?;
                }
                outcome => return Ok(outcome?),
            }
        }
        Ok(topics.force().update(name, update).await?)
    }
}

/// Fails unless the user agrees.
fn ask_to_continue() -> Result<(), Failure> {
    notice!("Continue? [y/N]");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    if matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
        return Ok(());
    }
    Err(Failure::new("nothing was changed").advise("answer y, or add --yes"))
}

/// The harm to which the user has agreed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Consent {
    None,
    /// The removals that the question has listed.
    Removals,
    /// Removals and moved keys, by `--yes`.
    All,
}

/// The client's subscriptions, whose deletions and seeks may drop unread messages if the user has agreed.
pub(crate) fn forcing(client: &Client, has_agreed: bool) -> Subscriptions {
    if has_agreed { client.subscriptions().force() } else { client.subscriptions() }
}

/// Returns a line for each subscription or consumer group that would lose unread messages.
async fn unread(client: &Client, removal: Removal<'_>) -> Result<Vec<String>, ClientError> {
    let preview = client.preview_removal(removal).await?;
    let bound = if preview.estimated { "up to " } else { "" };
    let mut lines = Vec::new();
    for (name, count) in &preview.subscriptions {
        lines.push(format!("{bound}{} of subscription {name}", counted(*count, "unread message")));
    }
    let others = preview.owed_messages.saturating_sub(preview.subscriptions.values().sum());
    if others > 0 {
        let messages = counted(others, "message");
        lines.push(format!("{messages} that no subscription takes, or only one that you may not see"));
    }
    for (name, count) in &preview.consumer_groups {
        lines.push(format!("{} of consumer group {name}", counted(*count, "unread message")));
    }
    if preview.incomplete {
        lines.push("an unknown number of messages: some nodes don't answer".to_owned());
    }

    let (Removal::Topic(topic) | Removal::Before(topic, ..) | Removal::Beyond(topic, _)) = removal else {
        return Ok(lines);
    };
    // Plain readers keep their positions themselves, so without a subscription every removed message may be unread.
    let subscriptions = client.subscriptions().list_of(topic).await?;
    if lines.is_empty() && preview.messages > 0 && subscriptions.is_empty() {
        lines.push(format!("{} of topic {topic}, which no subscription reads", counted(preview.messages, "message")));
    }
    if let Removal::Beyond(_, new) = removal
        && let Some(age) = new.age
        && client.topics().get(topic).await?.retention.age.is_none_or(|old| age < old)
    {
        for listed in subscriptions {
            let waiting = client.subscriptions().get(&listed.name).await?.numbers().depths;
            let count: u64 = waiting.values().map(|(_, waiting)| waiting).sum();
            if count > 0 {
                let messages = format!("{} of subscription {}", counted(count, "scheduled message"), listed.name);
                lines.push(format!("up to {messages}, if delayed for longer than the retention"));
            }
        }
    }
    Ok(lines)
}
