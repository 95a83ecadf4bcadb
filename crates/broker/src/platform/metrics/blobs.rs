//! The metrics of blobs.

use prometheus::{IntCounter, IntGauge};

use super::MetricFactory;

pub(crate) struct BlobMetrics {
    pub(crate) received_bytes: IntCounter,
    pub(crate) sent_bytes: IntCounter,
    pub(crate) stored_bytes: IntGauge,
    pub(crate) deleted: IntCounter,
    pub(crate) store_errors: IntCounter,
    pub(crate) cleanups_failed: IntCounter,
}

impl BlobMetrics {
    pub(super) fn new(make: &MetricFactory) -> Result<Self, prometheus::Error> {
        let stored = "Bytes in the blob store at the last clean-up. Only the metadata group's leader reports them.";
        let failed = "Clean-up passes that ended early. Unused blobs are kept while passes fail.";
        Ok(Self {
            received_bytes: make.counter("blob_received_bytes_total", "Bytes of blobs received from publishers.")?,
            sent_bytes: make.counter("blob_sent_bytes_total", "Bytes of blobs sent to readers.")?,
            stored_bytes: make.gauge("blob_stored_bytes", stored)?,
            deleted: make.counter("blobs_deleted_total", "Unused blobs that the clean-up has deleted.")?,
            store_errors: make.counter("blob_store_errors_total", "Operations on the blob store that failed.")?,
            cleanups_failed: make.counter("blob_cleanups_failed_total", failed)?,
        })
    }
}
