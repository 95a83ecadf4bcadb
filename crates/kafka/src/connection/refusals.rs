//! Tells the operator of requests that the node refuses, because their clients often tell nobody.

use quorate_broker::Principal;
use quorate_kafka_wire::{Api, RequestHeader};
use quorate_model::diagnosis::ClientRefusal;
use quorate_model::level::KAFKA_LEVEL;
use tokio::io::AsyncRead;
use tokio::time::timeout;

use super::READY_WAIT;
use super::frames::{BUFFER_BYTES, Frames};

pub(super) fn report(principal: &Principal, header: &RequestHeader, refusal: ClientRefusal) {
    let request = match Api::from_key(header.api_key) {
        Some(api) => format!("{} version {}", api.name(), header.version),
        None => format!("API {} version {}", header.api_key, header.version),
    };
    principal.report_refusal(&header.client_id, &request, refusal);
}

/// Reports a request whose API or version isn't offered.
pub(super) fn report_unsupported(principal: &Principal, header: &RequestHeader) {
    let is_too_old = Api::from_key(header.api_key).is_some_and(|api| header.version < *api.versions().start());
    report(principal, header, if is_too_old { ClientRefusal::TooOld } else { ClientRefusal::NotOffered });
}

/// Reports a connection that isn't served, if the cause is that the cluster's feature level lacks Kafka's protocol.
/// Reads the first request, because only that has the client id.
pub(super) async fn report_if_level_is_too_low<R: AsyncRead + Unpin>(principal: &Principal, frames: &mut Frames<R>) {
    let map = principal.session(false).metadata();
    // A node that is still looking for its cluster doesn't know the level.
    if map.metadata.replicas.is_empty() || map.writable_level() >= KAFKA_LEVEL {
        return;
    }
    if let Ok(Some(header)) = timeout(READY_WAIT, first_header(frames)).await {
        report(principal, &header, ClientRefusal::UpgradeUnfinished);
    }
}

/// Reads a request that is small enough to need no reservation of memory, and returns its header.
async fn first_header<R: AsyncRead + Unpin>(frames: &mut Frames<R>) -> Option<RequestHeader> {
    let length = frames.length(BUFFER_BYTES).await.ok()?;
    let frame = frames.content(length).await.ok()?;
    let (header, _) = RequestHeader::decode(frame).ok()?;
    Some(header)
}
