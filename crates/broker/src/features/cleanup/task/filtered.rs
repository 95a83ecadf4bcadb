//! Finds the unread messages that a subscription's filter doesn't match. Only a subscription with a subscriber settles
//! them itself, and one without must not keep a queue from freeing them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_filter::Filter;
use quorate_model::partition::OffsetFilter;
use quorate_model::{Offset, SubscriptionId};
use tokio::time::Instant;

use super::LedPartition;
use crate::log::read::filtering::PacedFilter as _;
use crate::platform::error::ApiError;
use crate::platform::limits::{DISPATCH_READ_BYTES, RETENTION_PROPOSAL_TIME};
use crate::platform::partition::Partition;
use crate::routing::batch_parts::records;

/// For how long one search of a partition evaluates filters. The next one continues.
const TIME_AT_ONCE: Duration = Duration::from_millis(200);

/// The progress of one subscription's search.
#[derive(Clone)]
pub(super) struct Unwanted {
    text: String,
    filter: Arc<Filter>,
    /// The result so far: it skips the searched messages, except those that match or for which the filter fails.
    pub(super) unmatched: OffsetFilter,
}

impl LedPartition<'_> {
    /// Begins the subscriptions that must begin before a trim. One with a filter would count all removed messages as
    /// lost, and one that takes the unhandled jobs learns only then which those are.
    pub(super) async fn begin_subscriptions(&self) -> Result<(), ApiError> {
        for info in self.map.subscriptions_of(self.id.topic) {
            if !self.look(|machine| machine.subscriptions().get(info.id).is_some())
                && (!info.filter.is_empty() || self.map.takes_unhandled(info).is_some())
                && !self.map.is_importing(self.id.topic)
            {
                let begin = self.cluster.router.begin_subscription(&self.map, info.id, info.start_of(self.id.index));
                self.commit(&begin, RETENTION_PROPOSAL_TIME).await?;
            }
        }
        Ok(())
    }

    /// Advances the searches of these subscriptions, each given with its filter and its first unread offset. Forgets
    /// all others. Outside a queue, a search ends at its first match.
    pub(super) async fn search_unwanted(
        &self,
        searches: &mut BTreeMap<SubscriptionId, Unwanted>,
        filtered: Vec<(SubscriptionId, &str, Offset)>,
        end: Offset,
    ) -> Result<(), ApiError> {
        let is_queue = self.map.cleanup(self.id.topic).is_queue;
        let (mut before, log_start) = (std::mem::take(searches), self.group.progress().borrow().log_start);
        for (id, text, first) in filtered {
            let known = before.remove(&id).filter(|it| it.text == text);
            let Some(filter) =
                known.as_ref().map(|it| Arc::clone(&it.filter)).or_else(|| Filter::compile(text).ok().map(Arc::new))
            else {
                continue;
            };
            let known = known.map(|it| it.unmatched).filter(|it| (it.range.start..=it.range.end).contains(&first));
            let mut unmatched = known.unwrap_or(OffsetFilter { range: first..first, ..OffsetFilter::default() });
            unmatched.trim_to(if is_queue { log_start } else { first });
            searches.insert(id, Unwanted { text: text.to_owned(), filter, unmatched });
        }
        let goes_on = |search: &Unwanted| is_queue || search.unmatched.listed.is_empty();
        let (began, partition) = (Instant::now(), Partition::of(&self.topic, self.id.index)?);
        // The search that is furthest behind holds the most messages.
        while let Some(from) = searches.values().filter(|it| goes_on(it)).map(|it| it.unmatched.range.end).min()
            && from < end
            && began.elapsed() < TIME_AT_ONCE
        {
            let stored = self.group.read(from, DISPATCH_READ_BYTES).await;
            let stored = stored.map_err(|error| ApiError::from_read(error, &self.label()))?;
            let Some(batch_end) = stored.last().map(quorate_storage::StoredBatch::end_offset) else { break };
            for batch in &stored {
                let records: Vec<_> = records(batch, self.id)?.filter(|(at, _)| !self.group.is_deleted(*at)).collect();
                for search in
                    searches.values_mut().filter(|it| goes_on(it) && it.unmatched.range.end < batch.end_offset())
                {
                    for (offset, record) in &records {
                        if *offset >= search.unmatched.range.end
                            && search.filter.evaluate(&partition, *offset, record).await.unwrap_or(true)
                        {
                            search.unmatched.listed.insert(*offset);
                        }
                    }
                    search.unmatched.range.end = batch.end_offset();
                }
            }
            if batch_end <= from {
                break;
            }
        }
        Ok(())
    }
}
