//! A session's share of the node's limits.

use quorate_model::access::Permission;
use quorate_model::meta::caller_limits::exceeds_share;
use quorate_model::{ClusterMap, Reason};

use super::Session;
use crate::access::pacing::Publisher;
use crate::platform::error::ApiError;
use crate::routing::caller_limits::CallerLimit;
use crate::routing::read_budget::Reads;

const REPLICAS_SETTING: &str = "limits.partitions_per_node";

impl Session {
    /// The caller's share of the node's limits.
    #[must_use]
    pub fn caller_limit(&self) -> CallerLimit {
        self.caller.caller_limit(&self.cluster.map.current(), &self.cluster.caller_limits)
    }

    /// The node's read limits, with this caller's share.
    pub(crate) fn reads(&self) -> Reads {
        self.cluster.reads.of(self.caller_limit())
    }

    /// The publisher that this session's batches are paced as: its caller, or else its connection.
    fn paced_publisher(&self) -> Option<Publisher> {
        match self.caller.identity(&self.cluster.map.current()) {
            Some(identity) => Some(Publisher::Caller(identity)),
            None => self.connection.as_ref().map(|connection| Publisher::Connection(connection.number())),
        }
    }

    /// Waits while the caller has so much in flight that it would delay other publishers. A front end calls it just
    /// before it submits a batch, and reads no further one meanwhile, so that the backlog waits at the sender.
    pub async fn await_turn(&self) {
        let pacing = &self.broker.access.pacing;
        if pacing.is_active()
            && let Some(publisher) = self.paced_publisher()
        {
            pacing.turn(&publisher).await;
        }
    }

    /// Checks that `asked` more replicas are within the caller's share. The cluster would then have `all` of `total`.
    pub(crate) fn check_replica_limit(
        &self,
        map: &ClusterMap,
        asked: usize,
        (all, total): (usize, usize),
    ) -> Result<(), ApiError> {
        let is_over = |own: usize| exceeds_share(own as u64, all as u64, total as u64);
        if self.cluster.caller_limits.unshared.contains(REPLICAS_SETTING) {
            return Ok(());
        }
        // Only a grant for all names matches the empty one. Such a caller has no others.
        if !is_over(all) || self.may(Permission::TopicsCreate, "") {
            return Ok(());
        }
        let topics = map.topics.values().filter(|it| self.may(Permission::TopicsCreate, it.name.as_str()));
        let own = asked + topics.flat_map(|it| it.partition_ids()).map(|(_, it)| it.replicas.len()).sum::<usize>();
        if !is_over(own) {
            return Ok(());
        }
        let (caller_limit, free) = (self.caller_limit(), total - all);
        let caller = caller_limit.caller();
        self.cluster.caller_limits.note_reached(caller, REPLICAS_SETTING);
        let text = format!(
            "partitions: {caller} would have {own} of the {total} replicas that {REPLICAS_SETTING} allows, and leave \
             {free} free; a caller's share is three times what stays free"
        );
        let error = ApiError::new(Reason::TooManyPartitions, text).with("field", &"partitions").with("caller", &caller);
        let limit = self.broker.partitions_per_node;
        Err(error.with("share_of", &REPLICAS_SETTING).with("limit_name", &REPLICAS_SETTING).with("limit", &limit))
    }
}
