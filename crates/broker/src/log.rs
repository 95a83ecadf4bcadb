//! A partition's log: appends, the rules for new messages, and reads. Nothing here checks a permission.

pub(crate) mod append;
pub(crate) mod convert;
pub(crate) mod led_partition;
pub(crate) mod read;
pub(crate) mod rules;
