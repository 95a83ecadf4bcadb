//! Opens a fetch at the replica that should serve it.

use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use quorate_model::{Executed, NodeId};

use super::{Consistency, Fetch, FetchOptions, TombstoneCheck};
use crate::log::read;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::cluster::{Cluster, Leader};
use crate::routing::router::Routing;

fn fetch_request(partition: &Partition, options: &FetchOptions) -> quorate_proto::internal::FetchRequest {
    let mut request = quorate_proto::internal::FetchRequest {
        group_id: partition.group.get(),
        topic_id: partition.id.topic.get(),
        partition: partition.id.index,
        start: Some(options.start.to_wire()),
        stop_at_end: options.stop_at_end,
        uncommitted: options.uncommitted,
        local: options.consistency == Consistency::Local,
        caller: options.reads.caller().to_owned(),
        is_stream: options.reads.is_stream(),
        part_bytes: options.reads.forwarded_part_bytes(),
        ..Default::default()
    };
    match options.tombstones {
        TombstoneCheck::Off => {}
        TombstoneCheck::NewReader => request.is_reader = true,
        TombstoneCheck::ResumedReader(seen) => {
            request.is_reader = true;
            request.reader_compacted_offset = Some(seen.get());
        }
        TombstoneCheck::Watch(seen) => request.seen_compacted_offset = Some(seen.get()),
    }
    request
}

/// Ends a fetch with the error of `failure`, if that resolves while the fetch waits for its next item.
fn failing_with(fetch: Fetch, failure: BoxFuture<'static, ApiError>) -> Fetch {
    let content = stream::unfold(Some((fetch.content, failure)), |open| async move {
        let (mut content, mut failure) = open?;
        tokio::select! {
            biased;
            item = content.next() => Some((item?, Some((content, failure)))),
            error = &mut failure => Some((Err(error), None)),
        }
    });
    Fetch { content: content.fuse().boxed(), ..fetch }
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
                    let request = fetch_request(partition, options);
                    let fetch = read::remote(leader.node, client, request, &options.reads).await?;
                    Ok(failing_with(fetch, self.router.abandoned(partition.group, leader)))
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
