//! Collects the status of schedules from the leaders of their partitions.

use std::collections::BTreeMap;

use quorate_model::ClusterMap;
use quorate_model::diagnosis::ScheduleFacts;
use quorate_proto::internal::FetchSchedulesRequest;
use quorate_proto::v1;

use crate::platform::deadline::Deadline;
use crate::routing::peers::Traffic;
use crate::session::Session;

impl Session {
    /// The status of the named schedules, as far as their partitions' leaders answer. If `names` is empty, the result
    /// has the schedules that have failed to publish instead.
    pub(super) async fn schedule_statuses(
        &self,
        map: &ClusterMap,
        names: Vec<String>,
        deadline: Deadline,
    ) -> BTreeMap<String, v1::ScheduleStatus> {
        let request = &FetchSchedulesRequest { names };
        let asking = self.ask_all(map, deadline, move |node| {
            Box::pin(async move {
                if node == self.cluster.node {
                    return Some(self.broker.timetable.statuses(&self.cluster, &request.names));
                }
                let mut client = self.cluster.peers.client(node, Traffic::Records)?;
                Some(client.fetch_schedules(request.clone()).await.ok()?.into_inner().statuses)
            })
        });
        let mut all = Vec::from_iter(asking.await.by_node.into_values().flatten());
        // If two nodes both believe that they lead a partition, the status with more occurrences is the newer one. It
        // is sorted last, so that it replaces the other.
        all.sort_by_key(|(_, status)| (status.published_total, status.missed_total));
        let mut statuses = BTreeMap::new();
        statuses.extend(all);
        statuses
    }

    /// The schedules that the caller may see, and that can't publish.
    pub(crate) async fn schedule_facts(&self, map: &ClusterMap, deadline: Deadline) -> Vec<ScheduleFacts> {
        if map.schedules().is_empty() {
            return Vec::new();
        }
        let mut failed = self.schedule_statuses(map, Vec::new(), deadline).await;
        let running = map.schedules().iter().filter(|(_, it)| !it.is_paused && !map.is_importing(it.definition.topic));
        let facts = running.filter_map(|(name, schedule)| {
            let revoked = map.schedule_revoked(schedule).map(|it| it.to_string());
            let is_stopped = revoked.is_some();
            let problem =
                revoked.or_else(|| Some(failed.remove(name.as_str())?.problem)).filter(|it| !it.is_empty())?;
            let topic =
                map.topic_by_id(schedule.definition.topic).filter(|_| self.sees_schedule(map, name, schedule))?;
            Some(ScheduleFacts { name: name.to_string(), topic: topic.name.to_string(), problem, is_stopped })
        });
        facts.collect()
    }
}
