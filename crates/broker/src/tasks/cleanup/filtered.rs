//! Finds the unread messages that a subscription's filter doesn't match. Only a subscription with a subscriber settles
//! them itself, and one without must not keep a queue from freeing them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use quorate_model::{Offset, SubscriptionId};
use tokio::time::Instant;

use super::LedPartition;
use crate::error::ApiError;
use crate::filter::Filter;
use crate::limits::DISPATCH_READ_BYTES;
use crate::limits::RETENTION_PROPOSAL_TIME;
use crate::partition::Partition;
use crate::routing::fetch::records;

/// For how long one search of a partition evaluates filters. The next one continues.
const TIME_AT_ONCE: Duration = Duration::from_millis(200);

/// The progress of one subscription's search.
#[derive(Clone)]
pub(super) struct Unwanted {
    text: String,
    filter: Arc<Filter>,
    /// The filter matches no message here.
    pub(super) offsets: Range<Offset>,
    /// The message after them matches, or the filter fails for it.
    has_match: bool,
}

impl LedPartition<'_> {
    /// A subscription that begins after a trim counts all removed messages as lost, whatever its filter.
    pub(super) async fn begin_filtered_subscriptions(&self) -> Result<(), ApiError> {
        for info in self.map.subscriptions_of(self.id.topic).iter().filter(|info| !info.filter.is_empty()) {
            if !self.look(|machine| machine.subscriptions().get(info.id).is_some())
                && self.map.imports.get(&self.id.topic).is_none_or(|it| it.is_finished)
            {
                let begin = self.cluster.router.begin_subscription(info.id, info.start_of(self.id.index));
                self.commit(&begin, RETENTION_PROPOSAL_TIME).await?;
            }
        }
        Ok(())
    }

    /// Advances the searches of these subscriptions, each given with its filter and its first unread offset. Forgets
    /// all others.
    pub(super) async fn search_unwanted(
        &self,
        searches: &mut BTreeMap<SubscriptionId, Unwanted>,
        filtered: Vec<(SubscriptionId, &str, Offset)>,
        end: Offset,
    ) -> Result<(), ApiError> {
        let mut before = std::mem::take(searches);
        for (id, text, first) in filtered {
            let known = before.remove(&id).filter(|it| it.text == text);
            let Some(filter) =
                known.as_ref().map(|it| Arc::clone(&it.filter)).or_else(|| Filter::compile(text).ok().map(Arc::new))
            else {
                continue;
            };
            let search = known.filter(|it| (it.offsets.start..=it.offsets.end).contains(&first));
            let new = || Unwanted { text: text.to_owned(), filter, offsets: first..first, has_match: false };
            searches.insert(id, search.unwrap_or_else(new));
        }
        let (began, partition) = (Instant::now(), Partition::of(&self.topic, self.id.index)?);
        // The search that is furthest behind holds the most messages.
        while let Some(from) = searches.values().filter(|it| !it.has_match).map(|it| it.offsets.end).min()
            && from < end
            && began.elapsed() < TIME_AT_ONCE
        {
            let stored = self.group.read(from, DISPATCH_READ_BYTES).await;
            let stored = stored.map_err(|error| ApiError::from_read(error, &self.label()))?;
            let Some(batch_end) = stored.last().map(quorate_storage::StoredBatch::end_offset) else { break };
            for batch in &stored {
                let records: Vec<_> = records(batch, self.id)?.filter(|(at, _)| !self.group.is_deleted(*at)).collect();
                for search in searches.values_mut().filter(|it| it.offsets.end < batch.end_offset()) {
                    for (offset, record) in &records {
                        if !search.has_match && *offset >= search.offsets.end {
                            search.has_match =
                                search.filter.evaluate(&partition, *offset, record).await.unwrap_or(true);
                            search.offsets.end = *offset;
                        }
                    }
                    if !search.has_match {
                        search.offsets.end = batch.end_offset();
                    }
                }
            }
            if batch_end <= from {
                break;
            }
        }
        Ok(())
    }
}
