//! Opens a fetch at the replica that should serve it.

use quorate_model::{Executed, NodeId};

use super::{Consistency, Fetch, FetchOptions};
use crate::log::read;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::cluster::{Cluster, Leader};
use crate::routing::router::Routing;

fn fetch_request(partition: &Partition, options: &FetchOptions) -> quorate_proto::internal::FetchRequest {
    quorate_proto::internal::FetchRequest {
        group_id: partition.group.get(),
        topic_id: partition.id.topic.get(),
        partition: partition.id.index,
        start: Some(options.start.to_wire()),
        stop_at_end: options.stop_at_end,
        uncommitted: options.uncommitted,
        seen_compacted_offset: options.seen_compacted.map(quorate_model::Offset::get),
        local: options.consistency == Consistency::Local,
        caller: options.reads.caller().to_owned(),
        is_stream: options.reads.is_stream(),
        part_bytes: options.reads.forwarded_part_bytes(),
    }
}

impl Cluster {
    /// Opens a fetch at the partition's leader, or at any replica for [`Consistency::Local`].
    pub(crate) async fn fetch(
        &self,
        partition: &Partition,
        routing: Routing,
        deadline: Deadline,
        options: &FetchOptions,
    ) -> Result<Fetch, ApiError> {
        if options.consistency == Consistency::Local {
            let opening = self.fetch_anywhere(partition, routing, options);
            return deadline.limit(opening).await.map_err(|_| ApiError::unanswered(Executed::No))?;
        }
        self.ask_leader(partition, routing, deadline, Executed::No, |leader| async {
            match leader {
                Leader::Local(group) => read::local(group, partition.label(), options.clone()).await,
                Leader::Remote(leader, _) => {
                    let client = self.peers.client(leader.node, options.reads.traffic());
                    let client = client.ok_or_else(|| ApiError::no_leader(&partition.label()))?;
                    read::remote(leader.node, client, fetch_request(partition, options), &options.reads).await
                }
            }
        })
        .await
    }

    /// Opens a fetch at the local replica, or else at the first other replica that answers. Prefers this node's
    /// zone, and then followers.
    async fn fetch_anywhere(
        &self,
        partition: &Partition,
        routing: Routing,
        options: &FetchOptions,
    ) -> Result<Fetch, ApiError> {
        if let Some(group) = self.router.groups().get(partition.group) {
            return read::local(group, partition.label(), options.clone()).await;
        }
        if routing == Routing::Direct {
            return Err(ApiError::no_replica(&partition.label(), self.node, &partition.replicas));
        }
        let leader = self.router.leader(partition.group).map(|leader| leader.node);
        let mut nodes: Vec<NodeId> = partition.replicas.iter().map(|replica| replica.node).collect();
        fastrand::shuffle(&mut nodes);
        let map = self.map.current();
        nodes.sort_by_key(|node| {
            (!self.is_up(*node), map.zone_of(*node) != map.zone_of(self.node), Some(*node) == leader)
        });
        let mut last = ApiError::no_leader(&partition.label());
        for node in nodes.into_iter().filter(|node| *node != self.node) {
            let Some(client) = self.peers.client(node, options.reads.traffic()) else { continue };
            match read::remote(node, client, fetch_request(partition, options), &options.reads).await {
                Err(error) if error.is_about_replicas() => last = error,
                other => return other,
            }
        }
        Err(last)
    }
}
