//! Records who published a message, and keeps clients from forging the provenance of dead letters. A redrive publishes
//! a message to the topic in its attribute `quorate.source_topic`, with the permissions of the caller that runs it.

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
    /// if the caller may not publish to that topic itself.
    pub(crate) fn check_provenance(&self, record: &mut Record) {
        record.publisher = self.publisher();
        if self.is_forged(record) {
            record.distrust_source_topic();
        }
    }

    /// Applies [`Session::check_provenance`] to a valid batch, which is rebuilt only if a record changes.
    pub(super) fn check_provenance_of_batch(
        &self,
        batch: Checked<RecordBatch>,
        to: PartitionId,
    ) -> Result<Checked<RecordBatch>, ApiError> {
        if self.cluster.map.current().access.mode != AccessMode::Closed {
            return Ok(batch);
        }
        Ok(batch.distrusting_source_topics(to, self.publisher().as_ref(), |record| self.is_forged(record))?)
    }

    fn is_forged(&self, record: &Record) -> bool {
        let may_publish = |topic| self.caller.may(&self.cluster.map.current(), Permission::TopicsPublish, topic);
        record.source_topic().is_some_and(|topic| !may_publish(topic))
    }
}
