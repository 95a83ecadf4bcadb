//! [`KnownClusterId`]: the id that every request carries, so that a node of another cluster refuses it.

use std::sync::{Arc, OnceLock};

use http::{HeaderMap, HeaderName, HeaderValue};
use tonic::metadata::MetadataMap;

const HEADER: &str = "quorate-cluster-id";

/// The first cluster id that a client has learned. All its channels share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct KnownClusterId(Arc<OnceLock<HeaderValue>>);

impl KnownClusterId {
    /// Learns the id of a cluster map, which is hexadecimal. It is empty until the cluster has one.
    pub(crate) fn learn_from_map(&self, id: &str) {
        self.learn(u64::from_str_radix(id, 16).ok());
    }

    /// Learns the id in a response's metadata, which is decimal. It is absent until the cluster has one.
    pub(crate) fn learn_from_response(&self, metadata: &MetadataMap) {
        self.learn(metadata.get(HEADER).and_then(|id| id.to_str().ok()?.parse().ok()));
    }

    fn learn(&self, id: Option<u64>) {
        if let Some(id) = id.filter(|id| *id != 0) {
            self.0.get_or_init(|| id.into());
        }
    }

    pub(super) fn add_to(&self, headers: &mut HeaderMap) {
        if let Some(id) = self.0.get() {
            headers.insert(const { HeaderName::from_static(HEADER) }, id.clone());
        }
    }
}
