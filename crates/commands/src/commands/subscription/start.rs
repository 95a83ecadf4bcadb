//! The option `--from`, which says where a new subscription starts.

use crate::failure::Failure;
use crate::values::position;
use quorate_client::{Client, Start};

/// Where a new subscription starts.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum FirstMessage {
    At(Start),
    Unhandled,
}

pub(super) fn first_message(text: &str) -> Result<FirstMessage, String> {
    if text == "unhandled" { Ok(FirstMessage::Unhandled) } else { position(text).map(FirstMessage::At) }
}

/// Fails unless the topic is a queue. In any other topic, a subscription with `--from unhandled` would skip all waiting
/// messages.
pub(super) async fn check_unhandled(client: &Client, name: &str) -> Result<(), Failure> {
    let topic = client.topics().get(name).await?;
    if !topic.queue {
        let text = format!("--from unhandled needs a queue, and topic {name} isn't one");
        return Err(Failure::new(text).advise("use --from earliest"));
    }
    Ok(())
}
