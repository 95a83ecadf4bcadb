//! Checks that a node's blob store is the one that the other nodes use, before the node acknowledges a blob.

use std::sync::LazyLock;
use std::time::Duration;

use quorate_consensus::Repeats;
use quorate_model::Reason;
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::features::blobs::engine::area::Area;
use crate::platform::background::{Background, Next, report};
use crate::platform::error::ApiError;
use crate::session::Session;

/// The time between two checks in the background.
const CHECK_PERIOD: Duration = Duration::from_secs(60);

/// How long a check waits for the markers of nodes that have just started, and how often it looks for them. Markers are
/// the empty objects by which each node shows that it uses the store, and which keys it has.
const MARKERS_WAIT: Duration = Duration::from_secs(2);
const MARKERS_POLL: Duration = Duration::from_millis(250);

/// Rate-limits the warnings.
static DISAGREEMENTS: LazyLock<Repeats> = LazyLock::new(Repeats::default);

impl Session {
    /// Starts the task that keeps this node's markers in the blob store, and warns if the other nodes use another store
    /// or key. The task ends at once if the node has no store.
    pub fn start_blob_store_check(self, tasks: &Background) {
        tasks.repeat("blob_store_check", Duration::ZERO, self, |session, has_markers| {
            Box::pin(Self::check_blob_store(session, has_markers))
        });
    }

    /// One pass of the task. `has_markers` is whether an earlier pass has written this node's markers.
    async fn check_blob_store(&self, has_markers: &mut bool) -> Next {
        if self.cluster.blobs.settings().is_err() {
            return Next::Never;
        }
        let mut maps = self.cluster.map.watch();
        let Ok(Some(id)) = maps.wait_for(|map| map.id.is_some()).await.map(|map| map.id) else { return Next::Never };
        let Ok(area) = self.cluster.blobs.area(id) else { return Next::Never };

        if *has_markers {
            report("", &self.check_shared(&area).await);
        } else {
            // The other nodes may still be starting, so the first check comes a period later.
            let result = area.update_markers(self.cluster.node).await;
            report("", &result);
            *has_markers = result.is_ok();
        }
        Next::after(if *has_markers { CHECK_PERIOD } else { MARKERS_WAIT })
    }

    /// Fails unless a majority of the nodes use this node's store, and have the key with which it encrypts.
    pub(super) async fn check_shared(&self, area: &Area) -> Result<(), ApiError> {
        let until = Instant::now() + MARKERS_WAIT;
        let why = loop {
            let markers = area.update_markers(self.cluster.node).await?;
            let map = self.cluster.map.current();
            match area.store.disagreement(&markers, &map, map.nodes.len() / 2 + 1) {
                None => return Ok(()),
                Some(why) if Instant::now() >= until => break why,
                Some(_) => sleep(MARKERS_POLL).await,
            }
        };
        self.cluster.metrics.blobs.store_errors.inc();
        if let Some(times) = DISAGREEMENTS.note(0, &why) {
            warn!(why, times, "this node refuses blobs");
        }
        Err(ApiError::new(Reason::BlobStoreUnavailable, format!("node {}: {why}", self.cluster.node)))
    }
}
