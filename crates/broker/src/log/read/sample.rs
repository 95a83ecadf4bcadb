//! Tests a filter on a topic's newest messages, without side effects.

use std::sync::Arc;

use futures::stream::{self, StreamExt, TryStreamExt};
use quorate_filter::Filter;
use quorate_model::{Offset, Reason, Record, SubscriptionName, TopicName, TopicState};
use quorate_proto::v1;
use quorate_proto::v1::test_filter_request::Source;

use super::filtering::{PacedFilter as _, Verdict};
use super::{Fetched, Start};
use crate::log::convert;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{PEER_CALLS_AT_ONCE, TEST_FILTER_DEFAULT, TEST_FILTER_MAX, TEST_FILTER_SHOWN};
use crate::platform::partition::Partition;
use crate::platform::yielding::pace;
use crate::routing::cluster::Cluster;
use crate::routing::router::Routing;

pub(crate) async fn test_filter(
    cluster: &Cluster,
    request: v1::TestFilterRequest,
    deadline: Deadline,
) -> Result<v1::TestFilterResponse, ApiError> {
    let v1::TestFilterRequest { source, filter: text, last } = request;
    let last = sample_size(last)?;
    let (topic, own) = subject(cluster, source.ok_or_else(|| ApiError::missing("topic or subscription"))?).await?;
    let text = if text.is_empty() { own } else { text };
    if text.is_empty() {
        return Err(ApiError::missing("filter"));
    }
    let filter = Filter::compile_new(&text)?;
    let try_one =
        |tried: &mut _, partition: &Partition, offset, record| try_one(tried, partition, &filter, offset, record);
    let parts = sample(cluster, &topic, last, deadline, &try_one).await?;
    Ok(parts.into_iter().fold(v1::TestFilterResponse::default(), added))
}

/// Validates the number of messages to test.
pub(crate) fn sample_size(last: u32) -> Result<u32, ApiError> {
    match last {
        0 => Ok(TEST_FILTER_DEFAULT),
        1..=TEST_FILTER_MAX => Ok(last),
        _ => {
            let expected = format!("1 to {TEST_FILTER_MAX}, or 0 for {TEST_FILTER_DEFAULT}");
            Err(ApiError::invalid(Reason::InvalidArgument, "last", &last, &expected))
        }
    }
}

/// Adds a message to the result for its partition.
type Visit<'a, T> = &'a (dyn Fn(&mut T, &Partition, Offset, Record) + Sync);

/// Visits the newest `last` messages of a topic, split evenly among its partitions. Returns a result for each
/// partition.
pub(crate) async fn sample<T: Default>(
    cluster: &Cluster,
    topic: &TopicState,
    last: u32,
    deadline: Deadline,
    visit: Visit<'_, T>,
) -> Result<Vec<T>, ApiError> {
    let each = u64::from(last).div_ceil(u64::from(topic.partition_count().max(1)));
    let tried = stream::iter(Partition::all(topic)?)
        .map(|partition| async move { try_on(cluster, &partition, visit, each, deadline).await })
        .buffered(PEER_CALLS_AT_ONCE)
        .try_collect();
    deadline.limit(tried).await.map_err(|_| ApiError::expired())?
}

/// Resolves the source to a topic. If the source is a subscription, also returns its filter.
async fn subject(cluster: &Cluster, source: Source) -> Result<(Arc<TopicState>, String), ApiError> {
    match source {
        Source::Topic(name) => {
            let name = TopicName::parse(&name).map_err(|error| ApiError::from(error).with("field", &"topic"))?;
            Ok((cluster.topic(name.as_str()).await?, String::new()))
        }
        Source::Subscription(name) => {
            let name = SubscriptionName::parse(&name)?;
            let found = cluster.find(|map| {
                let subscription = map.subscription(name.as_str())?;
                Some((Arc::clone(map.topic_by_id(subscription.topic)?), subscription.filter.clone()))
            });
            found.await?.ok_or_else(|| ApiError::subscription_not_found(&name))
        }
    }
}

async fn try_on<T: Default>(
    cluster: &Cluster,
    partition: &Partition,
    visit: Visit<'_, T>,
    last: u64,
    deadline: Deadline,
) -> Result<T, ApiError> {
    let options = cluster.fetch_to_end(Start::Last(last));
    let mut fetch = cluster.fetch(partition, Routing::Forward, deadline, &options).await?;
    let mut tried = T::default();
    while let Some(fetched) = fetch.content.try_next().await? {
        let Fetched::Batch(stored) = fetched else { continue };
        let (records, _memory) = cluster.reads.decoder().records(&stored, partition.id).await?;
        for (offset, record) in records {
            if offset >= fetch.start {
                // Let other tasks run. The cost is estimated from the size, because `visit` doesn't report it.
                pace(32 * record.data.len()).await;
                visit(&mut tried, partition, offset, record);
            }
        }
    }
    Ok(tried)
}

fn try_one(tried: &mut v1::TestFilterResponse, partition: &Partition, filter: &Filter, offset: Offset, record: Record) {
    tried.tested += 1;
    let topic = partition.topic.as_str();
    let (verdict, _) = filter.decide(partition, offset, &record);
    match verdict {
        Verdict::Take => {
            tried.matched += 1;
            if tried.matches.len() < TEST_FILTER_SHOWN {
                let shown = Record { data: Default::default(), ..record };
                tried.matches.push(convert::received_message(topic, partition.id, offset, shown));
            }
        }
        Verdict::Pass => {}
        Verdict::Failed(failure) => {
            tried.failed += 1;
            tried.failure.get_or_insert_with(|| v1::FilterFailure {
                message_id: convert::message_id(partition.id, offset),
                error: failure.to_string(),
            });
        }
    }
}

fn added(mut sum: v1::TestFilterResponse, part: v1::TestFilterResponse) -> v1::TestFilterResponse {
    sum.tested += part.tested;
    sum.matched += part.matched;
    sum.failed += part.failed;
    sum.matches.extend(part.matches);
    sum.matches.truncate(TEST_FILTER_SHOWN);
    sum.failure = sum.failure.or(part.failure);
    sum
}
