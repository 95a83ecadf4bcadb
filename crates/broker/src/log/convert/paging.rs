//! Pagination. Lists are sorted by name, and each page starts after the last name of the previous page.

use std::fmt::Display;
use std::ops::Bound;

use quorate_model::Reason;

use crate::platform::error::ApiError;
use crate::platform::limits::{PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX};

/// Distinguishes page tokens from arbitrary strings.
const TOKEN_PREFIX: &str = "after:";

/// The page that a request asks for.
pub struct Paging<Name> {
    size: usize,
    after: Option<Name>,
}

impl<Name: TryFrom<String> + Display + Ord> Paging<Name> {
    /// Parses the page size and page token of a request.
    pub fn of(page_size: u32, page_token: &str) -> Result<Self, ApiError> {
        let size = size_of(page_size)?;
        let after = match page_token {
            "" => None,
            token => Some(name_in(token)?),
        };
        Ok(Self { size, after })
    }

    /// The name after which the page starts.
    pub fn from(&self) -> Bound<&Name> {
        self.after.as_ref().map_or(Bound::Unbounded, Bound::Excluded)
    }

    /// Takes one page from `rest`, and returns it with the token of the next page.
    pub fn cut<T: Copy>(&self, mut rest: impl Iterator<Item = T>, name: impl Fn(T) -> Name) -> (Vec<T>, String) {
        let page: Vec<T> = rest.by_ref().take(self.size).collect();
        let next = match (rest.next(), page.last()) {
            (Some(_), Some(last)) => format!("{TOKEN_PREFIX}{}", name(*last)),
            _ => String::new(),
        };
        (page, next)
    }

    /// Like [`Paging::cut`], and also ends the page once its items have `limit` bytes.
    pub(crate) fn cut_by_bytes<T: Copy>(
        &self,
        rest: impl Iterator<Item = T> + Clone,
        name: impl Fn(T) -> Name,
        limit: usize,
        bytes: impl Fn(T) -> usize,
    ) -> (Vec<T>, String) {
        let mut sum = 0;
        let has_room = |item: &T| {
            let before = sum;
            sum += bytes(*item);
            before < limit
        };
        let size = rest.clone().take(self.size).take_while(has_room).count();
        Self { size, after: None }.cut(rest, name)
    }
}

/// The number of items in a page, for a requested size.
pub fn size_of(page_size: u32) -> Result<usize, ApiError> {
    match usize::try_from(page_size).unwrap_or(usize::MAX) {
        0 => Ok(PAGE_SIZE_DEFAULT),
        size if size <= PAGE_SIZE_MAX => Ok(size),
        size => {
            let expected = format!("1 to {PAGE_SIZE_MAX}, or 0 for {PAGE_SIZE_DEFAULT}");
            Err(ApiError::invalid(Reason::InvalidArgument, "page_size", &size, &expected))
        }
    }
}

/// The error for a page token that the broker didn't issue.
pub fn invalid_token(token: &str) -> ApiError {
    let expected = "next_page_token of an earlier answer";
    ApiError::invalid(Reason::InvalidPageToken, "page_token", token, expected)
}

fn name_in<Name: TryFrom<String>>(token: &str) -> Result<Name, ApiError> {
    let name = token.strip_prefix(TOKEN_PREFIX).and_then(|name| name.to_owned().try_into().ok());
    name.ok_or_else(|| invalid_token(token))
}
