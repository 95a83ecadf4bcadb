//! Tests a route on a topic's newest messages, without publishing anything.

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_filter::{Filter, Message};
use quorate_model::{Offset, Record, Route, TopicState};
use quorate_proto::v1;

use super::task::rule::{Chosen, Rule};
use crate::features::schemas::engine::topic_schema;
use crate::log::convert;
use crate::log::read::sample::{sample, sample_size};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{TEST_FILTER_SHOWN, TEST_ROUTE_DATA_BYTES};
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;

/// A trial takes no more messages once this many bytes of messages wait to be validated against schemas.
const UNCHECKED_BYTES_MAX: usize = 16 << 20;

/// One dry run of a route.
pub(crate) struct Trial<'a> {
    cluster: &'a Cluster,
    filter: Option<Filter>,
    rule: Rule,
    result: v1::TestRouteResponse,
    /// The messages that must still be validated against the schemas of their destinations. That happens after the
    /// sampling, because validation is asynchronous.
    unchecked: Vec<(Partition, Offset, Record, Chosen)>,
    unchecked_bytes: usize,
}

impl<'a> Trial<'a> {
    pub(crate) fn new(cluster: &'a Cluster, filter: &str, route: &Route) -> Result<Self, ApiError> {
        Ok(Self {
            cluster,
            filter: Filter::optional(filter)?,
            rule: Rule::of(route)?,
            result: Default::default(),
            unchecked: Vec::new(),
            unchecked_bytes: 0,
        })
    }

    pub(crate) async fn run(
        self,
        source: &TopicState,
        last: u32,
        deadline: Deadline,
    ) -> Result<v1::TestRouteResponse, ApiError> {
        let cluster = self.cluster;
        let trial = Mutex::new(self);
        let visit = |(): &mut (), partition: &Partition, offset, record| {
            trial.lock().add(partition, offset, record);
        };
        sample(cluster, source, sample_size(last)?, deadline, &visit).await?;
        let mut trial = trial.into_inner();
        for (source, offset, record, chosen) in std::mem::take(&mut trial.unchecked) {
            let chosen = deadline.limit(chosen.validated(cluster, &record)).await.map_err(|_| ApiError::expired())?;
            let counted =
                chosen.map_err(|why| why.to_string()).and_then(|it| trial.count(&source, offset, record, &it));
            counted.unwrap_or_else(|error| trial.fail(&source, offset, error));
        }
        Ok(trial.result)
    }

    fn add(&mut self, source: &Partition, offset: Offset, record: Record) {
        if self.unchecked_bytes < UNCHECKED_BYTES_MAX {
            self.result.tested += 1;
            self.route(source, offset, record).unwrap_or_else(|error| self.fail(source, offset, error));
        }
    }

    fn fail(&mut self, source: &Partition, offset: Offset, error: String) {
        self.result.failed += 1;
        let message_id = convert::message_id(source.id, offset);
        self.result.failure.get_or_insert(v1::FilterFailure { message_id, error });
    }

    fn route(&mut self, source: &Partition, offset: Offset, record: Record) -> Result<(), String> {
        let topic = source.topic.as_str();
        if let Some(filter) = &self.filter
            && !filter
                .matches(&Message::new(topic, source.id, offset, &record))
                .map_err(|why| format!("filter: {why}"))?
        {
            return Ok(());
        }
        let record = self.rule.transform(topic, source.id, offset, record).map_err(|why| why.to_string())?;
        let chosen = self.rule.partitions(self.cluster, source.id, &record).map_err(|why| why.to_string())?;
        let map = self.cluster.map.current();
        if chosen.to.iter().all(|to| topic_schema(&map, to.topic.as_str()).is_none()) {
            return self.count(source, offset, record, &chosen);
        }
        // The bytes are copied, because slices would keep their whole batch in memory.
        let [data, ordering_key] = [&record.data, &record.ordering_key].map(|bytes| Bytes::copy_from_slice(bytes));
        self.unchecked_bytes += crate::delivery::dispatch::content_bytes(&record);
        self.unchecked.push((source.clone(), offset, Record { data, ordering_key, ..record }, chosen));
        Ok(())
    }

    fn count(&mut self, source: &Partition, offset: Offset, record: Record, chosen: &Chosen) -> Result<(), String> {
        let topic = source.topic.as_str();
        let to: Vec<String> = chosen.to.iter().map(|partition| partition.topic.to_string()).collect();
        to.iter().for_each(|topic| *self.result.destinations.entry(topic.clone()).or_default() += 1);
        if let Some((_, why)) = chosen.left_out.first() {
            return Err(why.to_string());
        }
        self.result.routed += 1;
        if self.result.samples.len() < TEST_FILTER_SHOWN {
            let data = Bytes::copy_from_slice(&record.data[..record.data.len().min(TEST_ROUTE_DATA_BYTES)]);
            let message = convert::received_message(topic, source.id, offset, Record { data, ..record });
            self.result.samples.push(v1::RoutedMessage { message: Some(message), to });
        }
        Ok(())
    }
}
