//! Parses the per-partition positions of a request.

use std::collections::BTreeSet;

use quorate_model::Reason;
use quorate_proto::v1;

use crate::log::convert;
use crate::log::read::Start;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;

/// Returns the index and the position of each partition that a request names. `read` parses a position, and `default`
/// gives that of a partition without one. A partition that is named twice is refused.
pub(crate) fn named(
    named: Vec<v1::PartitionPosition>,
    default: impl Fn() -> Result<Start, ApiError>,
    read: impl Fn(v1::Position, &str) -> Result<Start, ApiError>,
) -> Result<Vec<(u32, Start)>, ApiError> {
    let mut known = BTreeSet::new();
    let position = |(place, v1::PartitionPosition { partition, start })| {
        let field = format!("partitions[{place}]");
        if !known.insert(partition) {
            return Err(ApiError::invalid(Reason::InvalidArgument, &field, &partition, "each partition once"));
        }
        Ok((partition, start.map_or_else(&default, |start| read(start, &format!("{field}.start")))?))
    };
    named.into_iter().enumerate().map(position).collect()
}

/// The position of each selected partition. A request that names no partition selects all. A partition without its own
/// position gets `whole`, whose name in the request is `field`.
pub(crate) fn targets(
    all: Vec<Partition>,
    whole: Option<Start>,
    named: Vec<v1::PartitionPosition>,
    field: &'static str,
) -> Result<Vec<(Partition, Start)>, ApiError> {
    let needed = || whole.ok_or_else(|| ApiError::missing(field));
    if named.is_empty() {
        let start = needed()?;
        return Ok(all.into_iter().map(|partition| (partition, start)).collect());
    }
    let count = u32::try_from(all.len()).unwrap_or(u32::MAX);
    let find = |(index, start): (u32, Start)| {
        let partition = all.iter().find(|partition| partition.id.index == index).cloned();
        let topic = || all.first().map(|partition| partition.topic.to_string()).unwrap_or_default();
        Ok((partition.ok_or_else(|| ApiError::partition_not_found(&topic(), index, count))?, start))
    };
    self::named(named, needed, convert::start)?.into_iter().map(find).collect()
}
