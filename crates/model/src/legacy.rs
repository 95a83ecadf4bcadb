//! The feature levels below [`OLDEST_LEVEL`](crate::level::OLDEST_LEVEL) that still matter, because old logs are
//! replayed.
//!
//! The metadata's state machine applies some commands differently from a certain level on. It must keep doing so, or a
//! replica that replays its log would differ from one that has loaded a checkpoint. These levels are private, so that
//! no other crate can depend on them.
//!
//! The readers of formats that are no longer written stand beside the state that they build, in
//! `partition/checkpoint/legacy.rs` and `meta/formats/legacy.rs`.

/// A cluster that rises past this level in one step gets the flag that made its exports contain all push secrets.
pub(crate) const PUSH_SECRETS_HIDDEN_LEVEL: u32 = 4;

/// From this level on, the metadata stores that flag.
pub(crate) const PUSH_SECRETS_LEVEL: u32 = 5;

/// From this level on, the metadata stores the name of the leaders' zone instead of its hash.
pub(crate) const ZONE_NAME_LEVEL: u32 = 5;

/// From this level on, a caller may use only its share of the metadata's limits.
pub(crate) const SHARES_LEVEL: u32 = 5;

/// From this level on, cancelling a move lets the balancer move the partition again.
pub(crate) const UNPINNING_LEVEL: u32 = 5;

/// From this level on, a topic records since when it has had its number of partitions.
pub(crate) const PARTITIONS_TIME_LEVEL: u32 = 5;

/// From this level on, the metadata records the periods in which a schedule has run.
pub(crate) const SCHEDULE_DETAILS_LEVEL: u32 = 6;

/// From this level on, a topic can get more partitions while the cluster is at its limit of topics.
pub(crate) const GROWTH_AT_TOPIC_LIMIT_LEVEL: u32 = 6;

/// From this level on, when the Pub/Sub API deletes or detaches a subscription, the change of its document shares the
/// map version of the deletion. A node can then see that no change of the filter came between its previous map and the
/// deletion.
pub(crate) const SINGLE_VERSION_DELETION_LEVEL: u32 = 6;
