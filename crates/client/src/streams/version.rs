//! Stream versions and their text form.

use std::fmt;
use std::str::FromStr;

use quorate_types::transaction::{ANY_VERSION, NO_VERSION};
use quorate_types::{MessageId, Reason};

use crate::error::ClientError;

/// The version of a stream: the id of its last event. Within one stream, later versions compare greater.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version(Option<MessageId>);

/// The precondition of an append, for optimistic concurrency control.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expected {
    /// No condition.
    Any,
    /// The stream must have this version.
    Version(Version),
}

impl Version {
    /// The version of a stream without events.
    pub const NONE: Self = Self(None);

    /// The id of the stream's last event.
    #[must_use]
    pub fn message_id(self) -> Option<MessageId> {
        self.0
    }
}

impl ClientError {
    /// The stream's version, if the error is `VERSION_MISMATCH`.
    #[must_use]
    pub fn current_version(&self) -> Option<Version> {
        self.metadata().get("version").filter(|_| self.is(Reason::VersionMismatch))?.parse().ok()
    }
}

impl From<MessageId> for Version {
    fn from(last: MessageId) -> Self {
        Self(Some(last))
    }
}

impl From<Version> for Expected {
    fn from(version: Version) -> Self {
        Self::Version(version)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(last) => last.fmt(out),
            None => out.pad(NO_VERSION),
        }
    }
}

impl fmt::Display for Expected {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Version(version) => version.fmt(out),
            Self::Any => out.pad(ANY_VERSION),
        }
    }
}

impl FromStr for Version {
    type Err = ClientError;

    fn from_str(text: &str) -> Result<Self, ClientError> {
        if text == NO_VERSION {
            return Ok(Self::NONE);
        }
        MessageId::parse(text).map(Self::from).map_err(|_| {
            let why = format!("{text:?} is no version: expected the message id of an event, or `{NO_VERSION}`");
            ClientError::known(Reason::InvalidArgument, why)
        })
    }
}

impl FromStr for Expected {
    type Err = ClientError;

    fn from_str(text: &str) -> Result<Self, ClientError> {
        if text == ANY_VERSION { Ok(Self::Any) } else { text.parse().map(Self::Version) }
    }
}
