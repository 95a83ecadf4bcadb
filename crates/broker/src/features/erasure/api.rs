//! The operators' requests to erase deleted messages.

use std::time::Duration;

use futures::stream::{self, StreamExt};
use quorate_model::limits::REQUEST_ID_BYTES_MAX;
use quorate_model::meta::cleanup::CleanupCommand;
use quorate_model::{MetaCommand, Reason};
use quorate_proto::v1;
use xxhash_rust::xxh3::xxh3_64;

use crate::log::convert;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALLS_AT_ONCE;
use crate::routing::status::status_of;
use crate::session::Session;
use crate::session::operations::unary_operations;

unary_operations! {
    /// Starts an erasure of all deleted messages.
    erase_cluster(EraseClusterRequest) -> EraseClusterResponse = handle_erase_cluster;
    /// Returns the last erasure, and how far each node is.
    get_erasure(GetErasureRequest) -> GetErasureResponse = handle_get_erasure;
}

impl Session {
    async fn handle_erase_cluster(
        &self,
        request: v1::EraseClusterRequest,
        deadline: Deadline,
    ) -> Result<v1::EraseClusterResponse, ApiError> {
        let every_ms = request.every.map(|every| convert::duration_ms(every, "every", 0..=u64::MAX)).transpose()?;
        let id = request.request_id;
        let time_ms = self.now_ms();
        if id.len() > REQUEST_ID_BYTES_MAX {
            let expected = format!("at most {REQUEST_ID_BYTES_MAX} bytes");
            return Err(ApiError::invalid_length(Reason::InvalidArgument, "request_id", id.len(), &expected));
        }
        let command = if id.is_empty() {
            CleanupCommand::Erase { time_ms, every_ms, after: None }
        } else {
            CleanupCommand::EraseOnce { time_ms, every_ms, request: xxh3_64(id.as_bytes()) }
        };
        self.change(&MetaCommand::Cleanup(Box::new(command)), deadline).await?;
        // The response needs the newest map. An older map would have the number of an earlier, completed erasure.
        let map = self.cluster.newest_map(deadline).await.ok_or_else(|| self.cluster.no_metadata_leader())?;
        Ok(v1::EraseClusterResponse { number: map.erasure().number })
    }

    async fn handle_get_erasure(
        &self,
        _: v1::GetErasureRequest,
        deadline: Deadline,
    ) -> Result<v1::GetErasureResponse, ApiError> {
        let map = self.cluster.known_map(deadline).await?;
        let of_node = |node| async move {
            let reported = status_of(&self.cluster, node).await.map(|status| status.erasure.unwrap_or_default());
            v1::NodeErasure { node_id: node.get(), answers: reported.is_some(), ..reported.unwrap_or_default() }
        };
        let erasure = map.erasure();
        let nodes = Vec::from_iter(map.nodes.keys().copied());
        Ok(v1::GetErasureResponse {
            number: erasure.number,
            request_time: (erasure.number > 0).then(|| convert::timestamp(erasure.time_ms)),
            every: erasure.every_ms.and_then(|ms| Duration::from_millis(ms).try_into().ok()),
            nodes: stream::iter(nodes).map(of_node).buffered(PEER_CALLS_AT_ONCE).collect().await,
        })
    }
}
