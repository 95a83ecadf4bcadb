//! The option `--from`, which says where a new subscription starts.

use crate::values::position;
use quorate_client::Start;

/// Where a new subscription starts. `None`: the broker decides.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct FirstMessage(pub(super) Option<Start>);

pub(super) fn first_message(text: &str) -> Result<FirstMessage, String> {
    Ok(FirstMessage(if text == "unhandled" { None } else { Some(position(text)?) }))
}
