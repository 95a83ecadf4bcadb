//! Records who published a message, and keeps clients from forging the attributes of dead letters and their copies. A
//! redrive may copy a message to the topic in its attribute `quorate.source_topic`, with the permissions of the caller
//! that runs it.

use std::sync::Arc;

use quorate_model::access::{AccessMode, Permission};
use quorate_model::{PartitionId, Record, RecordBatch};

use super::Session;
use crate::log::rules::checked::Checked;
use crate::platform::error::ApiError;

impl Session {
    /// The `publisher_id` of the caller's messages. `None` in an open cluster.
    pub(crate) fn publisher(&self) -> Option<Arc<str>> {
        let map = self.cluster.map.current();
        if map.access.mode == AccessMode::Open {
            return None;
        }
        self.caller.identity(&map).map(|identity| identity.to_string().into())
    }

    /// Sets the caller as the publisher. Renames the attribute `quorate.source_topic` to `quorate.claimed_source_topic`
    /// if the caller may not publish to that topic itself. Removes `quorate.redriven_to`, which a handler passes on if
    /// it publishes a redriven message again.
    pub(crate) fn check_provenance(&self, record: &mut Record) {
        record.publisher = self.publisher();
        self.correct_provenance(record);
    }

    /// Applies [`Session::check_provenance`] to a valid batch, which is rebuilt only if a record changes.
    pub(super) fn check_provenance_of_batch(
        &self,
        batch: Checked<RecordBatch>,
        to: PartitionId,
    ) -> Result<Checked<RecordBatch>, ApiError> {
        Ok(batch.with_provenance(to, self.publisher().as_ref(), |record| self.correct_provenance(record))?)
    }

    /// Returns whether the record has changed.
    fn correct_provenance(&self, record: &mut Record) -> bool {
        let is_forged = record.source_topic().is_some_and(|topic| !self.may(Permission::TopicsPublish, topic));
        if is_forged {
            record.distrust_source_topic();
        }
        record.remove_address() || is_forged
    }
}
