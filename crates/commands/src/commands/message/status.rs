//! The state of a message in a subscription: `quorate message status` and `cancel`, and `ls --state`.

use std::time::Duration;

use clap::{Args, ValueEnum};
use quorate_client::{MessageState, MessageStatus, Messages, UnknownReason};
use quorate_model::period::duration_text;
use serde::Serialize;

use crate::commands::schedule::shown;
use crate::commands::subscription::details::time_text;
use crate::failure::Failure;
use crate::output::Output;
use crate::terminal::notice;

#[derive(Debug, Args)]
pub(crate) struct Delivery {
    /// Message id, as printed by `quorate pub`, `quorate read -o json` and `quorate message ls -o json`
    message_id: String,
    /// Subscription of the message's topic [default: for a bus's task, its own]
    #[arg(long, default_value = "", hide_default_value = true)]
    subscription: String,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum State {
    Scheduled,
    Waiting,
    Running,
    Retrying,
    Done,
    Dead,
    Cancelled,
    Expired,
    Unknown,
}

impl From<State> for MessageState {
    fn from(state: State) -> Self {
        match state {
            State::Scheduled => Self::Scheduled,
            State::Waiting => Self::Waiting,
            State::Running => Self::Running,
            State::Retrying => Self::Retrying,
            State::Done => Self::Done,
            State::Dead => Self::Dead,
            State::Cancelled => Self::Cancelled,
            State::Expired => Self::Expired,
            State::Unknown => Self::Unknown,
        }
    }
}

/// A status as JSON.
#[derive(Serialize)]
pub(super) struct Row<'a> {
    state: String,
    attempts: u32,
    next_time: Option<String>,
    last_error: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    unknown_reason: Option<String>,
}

impl<'a> Row<'a> {
    pub(super) fn of(status: &'a MessageStatus) -> Self {
        let last_error = Some(status.last_error.as_str()).filter(|error| !error.is_empty());
        let next_time = status.next_time.map(time_text);
        let unknown_reason = status
            .unknown_reason
            .map(|reason| reason.as_str_name().trim_start_matches("UNKNOWN_REASON_").to_lowercase());
        Self { state: name(status), attempts: status.attempts, next_time, last_error, unknown_reason }
    }
}

pub(super) fn name(status: &MessageStatus) -> String {
    status.state.as_str_name().trim_start_matches("MESSAGE_STATE_").to_lowercase()
}

fn text(status: &MessageStatus) -> String {
    let parts = [
        Some(name(status)),
        (status.attempts > 0).then(|| format!("attempts: {}", status.attempts)),
        status.next_time.map(|time| format!("due at {}", shown(time))),
        (!status.last_error.is_empty()).then(|| format!("last error: {}", status.last_error)),
    ];
    Vec::from_iter(parts.into_iter().flatten()).join("; ")
}

/// Says why the state of a message is unknown.
fn explanation(reason: UnknownReason) -> Option<&'static str> {
    Some(match reason {
        UnknownReason::Unspecified => return None,
        UnknownReason::NotFound => {
            "the topic doesn't have the message; a queue removes finished jobs after --retention-acknowledged"
        }
        UnknownReason::Filtered => "the subscription's filter doesn't match the message",
        UnknownReason::BeforeStart => "the message lies before the subscription's start or its last seek",
        UnknownReason::HandledBefore => "the job was finished or had another subscription when this one was created",
        UnknownReason::Failed => "the subscription's filter or route has failed for the message",
        UnknownReason::NotRecorded => "the message has ended, but the subscription has no record of how",
    })
}

impl Delivery {
    pub(super) async fn status(
        &self,
        client: &Messages,
        wait: Option<Duration>,
        output: Output,
    ) -> Result<(), Failure> {
        let status = client.wait(&self.subscription, &self.message_id, wait.unwrap_or_default()).await?;
        output.result(&Row::of(&status), || text(&status))?;
        if let Some(explanation) = status.unknown_reason.and_then(explanation).filter(|_| !output.is_json()) {
            notice!("{explanation}");
        }
        match wait.filter(|_| !status.has_ended()) {
            Some(wait) => Err(Failure::new(format!("the message hasn't ended within {}", duration_text(wait)))),
            None => Ok(()),
        }
    }

    pub(super) async fn cancel(&self, client: &Messages, even_if_running: bool, output: Output) -> Result<(), Failure> {
        let result = if even_if_running {
            client.cancel_even_if_running(&self.subscription, &self.message_id).await?
        } else {
            client.cancel(&self.subscription, &self.message_id).await?
        };
        output.result(&Row::of(&result.status), || text(&result.status))?;
        if result.cancelled {
            return Ok(());
        }
        Err(Failure::new(format!("the message wasn't cancelled, because it is {}", name(&result.status))))
    }
}
