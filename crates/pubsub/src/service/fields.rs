//! Fields that many Pub/Sub requests have: names, durations, masks and pages.

use std::ops::Bound::Unbounded;
use std::ops::{RangeBounds, RangeInclusive};

use prost_types::{Duration, FieldMask};
use quorate_broker::convert::paging::Paging;
use quorate_broker::limits::PAGE_SIZE_MAX;
use quorate_broker::{ApiError, Session, convert};
use quorate_model::access::Permission;
use quorate_model::meta::catalog::Kind;
use quorate_model::{ClusterMap, Reason, TopicId};

use super::Result;
use super::errors::unsupported;
use crate::names::{Name, Project};

pub(super) const HOUR_MS: u64 = 3_600_000;
pub(super) const DAY_MS: u64 = 24 * HOUR_MS;

/// Google's range for the retention of topics and subscriptions.
pub(super) const RETENTION_MS: RangeInclusive<u64> = HOUR_MS / 6..=31 * DAY_MS;

pub(super) fn invalid(field: &str, value: &(impl ToString + ?Sized), expected: &str) -> ApiError {
    ApiError::invalid(Reason::InvalidArgument, field, value, expected)
}

pub(super) fn name(kind: Kind, field: &str, text: &str) -> Result<Name> {
    Name::parse(kind, text).map_err(|expected| ApiError::invalid(Reason::InvalidName, field, text, &expected))
}

pub(super) fn new_name(kind: Kind, text: &str) -> Result<Name> {
    Name::parse_new(kind, text).map_err(|expected| ApiError::invalid(Reason::InvalidName, "name", text, &expected))
}

pub(super) fn project(text: &str) -> Result<Project> {
    Project::parse(text).map_err(|expected| ApiError::invalid(Reason::InvalidName, "project", text, &expected))
}

/// The resource name of a topic, or Google's placeholder for a deleted one.
pub(super) fn topic_name(map: &ClusterMap, project: &Project, id: TopicId) -> String {
    let topic = map.topic_by_id(id).filter(|_| !map.catalog.is_retired(id));
    topic.map_or_else(|| "_deleted-topic_".to_owned(), |topic| project.full(Kind::Topic, topic.name.as_str()))
}

pub(super) fn number(field: &str, value: i32, range: RangeInclusive<u32>) -> Result<u32> {
    let valid = u32::try_from(value).ok().filter(|value| range.contains(value));
    valid.ok_or_else(|| invalid(field, &value, &format!("{} to {}", range.start(), range.end())))
}

pub(super) fn millis(field: &str, value: Option<Duration>, range: RangeInclusive<u64>, default: u64) -> Result<u64> {
    value.map_or(Ok(default), |value| convert::duration_ms(value, field, range))
}

/// Returns the paths of an update mask, which must not be empty.
pub(super) fn paths(mask: Option<FieldMask>) -> Result<Vec<String>> {
    mask.map(|mask| mask.paths).filter(|paths| !paths.is_empty()).ok_or_else(|| ApiError::missing("update_mask"))
}

pub(super) fn immutable(path: &str) -> ApiError {
    invalid("update_mask", path, "a field that can be updated, in snake_case")
}

/// Fails as unsupported on the first field that isn't empty. Each entry has a field's name and whether it is empty.
pub(super) fn refuse_unless_empty(fields: &[(&str, bool)]) -> Result<()> {
    fields.iter().find(|(_, is_empty)| !is_empty).map_or(Ok(()), |(field, _)| Err(unsupported(field)))
}

/// Returns one page of the sorted local names that the caller may see, and the token of the next page.
pub(super) fn page<'a>(
    session: &Session,
    permission: Permission,
    names: impl Iterator<Item = &'a str>,
    size: i32,
    token: &str,
) -> Result<(Vec<&'a str>, String)> {
    page_of(names.filter(|name| session.may(permission, name)), size, token)
}

/// Returns one page of the sorted names, without checking permissions, and the token of the next page.
pub(super) fn page_of<'a>(
    names: impl Iterator<Item = &'a str>,
    size: i32,
    token: &str,
) -> Result<(Vec<&'a str>, String)> {
    let size = number("page_size", size, 0..=u32::MAX)?.min(u32::try_from(PAGE_SIZE_MAX).unwrap_or(u32::MAX));
    let paging = Paging::<String>::of(size, token)?;
    let rest = (paging.from().map(String::as_str), Unbounded);
    let is_shown = |name: &&str| RangeBounds::<str>::contains(&rest, *name);
    Ok(paging.cut(names.filter(is_shown), str::to_owned))
}
