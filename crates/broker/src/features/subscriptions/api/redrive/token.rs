//! The page token of a redrive.

use std::fmt;
use std::ops::Range;

use quorate_model::Offset;

use crate::log::convert::paging::invalid_token;
use crate::platform::error::ApiError;

/// Distinguishes page tokens from arbitrary strings.
const PREFIX: &str = "redrive:";

/// Where in the dead-letter topic a redrive continues.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Cursor {
    pub(super) partition: u32,
    /// The offsets that remain; `None`: the partition wasn't begun.
    pub(super) offsets: Option<Range<Offset>>,
}

impl Cursor {
    pub(super) fn parse(token: &str) -> Result<Self, ApiError> {
        if token.is_empty() {
            return Ok(Self::default());
        }
        let offset = |text: &str| text.parse().ok().map(Offset::new);
        let cursor = |parts: &str| match parts.splitn(4, ':').collect::<Vec<_>>()[..] {
            [partition] => Some(Self { partition: partition.parse().ok()?, offsets: None }),
            [partition, next, end] => {
                Some(Self { partition: partition.parse().ok()?, offsets: Some(offset(next)?..offset(end)?) })
            }
            _ => None,
        };
        token.strip_prefix(PREFIX).and_then(cursor).ok_or_else(|| invalid_token(token))
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", self.partition)?;
        self.offsets.as_ref().map_or(Ok(()), |offsets| write!(f, ":{}:{}", offsets.start, offsets.end))
    }
}
