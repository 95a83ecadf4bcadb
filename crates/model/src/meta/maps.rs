//! The maps in which the metadata keeps its resources (docs/design/cluster-map.md).
//!
//! Each change copies the metadata twice: to undo a command that exceeds a limit, and for the new cluster map. A copy
//! of these maps shares their entries, so a change takes time only for the entries that it touches.
//!
//! Each map is encoded as a `BTreeMap` with the same entries. Its totals and indexes are derived when it is decoded.

mod measured;
mod shared;
mod tables;

pub use self::measured::{Measure, MeasuredMap};
pub(super) use self::shared::{Changes, changes};
pub use self::shared::{Iter, Keys, SharedMap, Values};
pub use self::tables::{SubscriptionTable, TopicTable};
