//! The page token of a redrive: `redrive:PARTITION[:NEXT:END][/END,END,…]`.

use std::ops::Range;

use quorate_model::Offset;
use quorate_model::limits::PARTITIONS_MAX;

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
    /// The end of each partition when the redrive began, by index; empty: not known.
    pub(super) ends: Vec<Offset>,
}

impl Cursor {
    pub(super) fn parse(token: &str) -> Result<Self, ApiError> {
        if token.is_empty() {
            return Ok(Self::default());
        }
        token.strip_prefix(PREFIX).and_then(Self::from_text).ok_or_else(|| invalid_token(token))
    }

    /// Parses what follows the prefix.
    fn from_text(text: &str) -> Option<Self> {
        let (place, ends) = match text.split_once('/') {
            Some((place, ends)) => (place, parse_ends(ends)?),
            None => (text, Vec::new()),
        };
        let (partition, offsets) = match place.splitn(4, ':').collect::<Vec<_>>()[..] {
            [partition] => (partition, None),
            [partition, next, end] => (partition, Some(parse_offset(next)?..parse_offset(end)?)),
            _ => return None,
        };
        Some(Self { partition: partition.parse().ok()?, offsets, ends })
    }

    pub(super) fn token(&self) -> String {
        let partition = self.partition;
        let place = match &self.offsets {
            Some(offsets) => format!("{PREFIX}{partition}:{}:{}", offsets.start, offsets.end),
            None => format!("{PREFIX}{partition}"),
        };
        if self.ends.is_empty() {
            return place;
        }

        let ends: Vec<String> = self.ends.iter().map(Offset::to_string).collect();
        format!("{place}/{}", ends.join(","))
    }
}

fn parse_offset(text: &str) -> Option<Offset> {
    text.parse().ok().map(Offset::new)
}

/// Refuses more ends than a topic can have partitions: the surplus stays in the last item, which is then no number.
fn parse_ends(text: &str) -> Option<Vec<Offset>> {
    text.splitn(PARTITIONS_MAX as usize, ',').map(parse_offset).collect()
}

#[cfg(test)]
mod tests {
    use super::{Cursor, Offset, PARTITIONS_MAX};

    fn cursor_with_ends(ends: &[u64]) -> Cursor {
        let ends = ends.iter().copied().map(Offset::new).collect();
        Cursor { partition: 1, offsets: Some(Offset::new(2)..Offset::new(5)), ends }
    }

    #[test]
    fn a_token_carries_the_ends_of_all_partitions_to_the_next_call() {
        let begun = cursor_with_ends(&[3, 5, 0]);
        let not_begun = Cursor { offsets: None, ..cursor_with_ends(&[3, 5, 0]) };
        for (cursor, token) in [(begun, "redrive:1:2:5/3,5,0"), (not_begun, "redrive:1/3,5,0")] {
            assert_eq!(cursor.token(), token);
            assert_eq!(Cursor::parse(token).ok(), Some(cursor));
        }
    }

    #[test]
    fn a_token_leaves_out_ends_that_are_not_known() {
        assert_eq!(cursor_with_ends(&[]).token(), "redrive:1:2:5");
        assert_eq!(Cursor::parse("redrive:1:2:5").ok(), Some(cursor_with_ends(&[])));
        assert_eq!(Cursor::parse("redrive:1").ok(), Some(Cursor { partition: 1, ..Cursor::default() }));
    }

    #[test]
    fn a_token_with_malformed_or_too_many_ends_is_refused() {
        let token_with = |count: usize| format!("redrive:0/{}", vec!["7"; count].join(","));
        assert!(Cursor::parse(&token_with(PARTITIONS_MAX as usize)).is_ok());

        let too_many = token_with(PARTITIONS_MAX as usize + 1);
        for token in [too_many.as_str(), "redrive:0/", "redrive:0/1,x", "redrive:/1", "redrive:0:1/1"] {
            assert!(Cursor::parse(token).is_err(), "{token}");
        }
    }
}
