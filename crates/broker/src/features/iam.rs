//! The administration of keys, grants and quotas. The folder `access` enforces them.

pub(crate) mod api;
pub(crate) mod grants;
