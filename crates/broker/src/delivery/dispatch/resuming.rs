//! Starts the dispatch actors that have work although no consumer has attached. One kind of work is dead letters that
//! an earlier actor has left unsent. The other is leases from the previous leader, whose expiry must be counted as a
//! failed attempt.

use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::RaftGroup;
use quorate_model::SubscriptionId;

use super::Dispatch;
use crate::log::led_partition::LedPartition;
use crate::platform::background::Background;
use crate::platform::partition::Partition;

/// How often a node checks the partitions that it leads.
const PERIOD: Duration = Duration::from_secs(1);

pub(crate) fn start(tasks: &Background, dispatch: &Arc<Dispatch>) {
    tasks.every("delivery_resume", PERIOD, Arc::clone(dispatch), |dispatch, (): &mut ()| {
        dispatch.cluster.router.groups().list().iter().for_each(|group| dispatch.resume_actors(group));
        Box::pin(async { Ok(()) })
    });
}

impl Dispatch {
    /// Starts the actors of a partition that have work and don't run yet. Each start appends a log entry. But an actor
    /// runs until the leadership ends, so letters that can't be published don't cause an entry in every period.
    fn resume_actors(&self, group: &RaftGroup) {
        let leadership = group.leadership();
        // At a shutdown, the stored leases are on their way to the next leader.
        if !leadership.is_self || self.cluster.draining.is_cancelled() {
            return;
        }

        let with_letters = group.look(|machine| Vec::from_iter(machine.subscriptions().with_unsent_letters()));
        let mut with_work: Vec<SubscriptionId> = with_letters.unwrap_or_default();
        with_work.extend(self.leases.subscriptions(group.id(), leadership.term));
        if with_work.is_empty() {
            return;
        }

        // While the topic is being imported, the cluster that it comes from publishes the dead letters.
        let led = LedPartition::of(&self.cluster, group).filter(|led| !led.map.is_importing(led.id.topic));
        let Some(led) = led else { return };
        let Ok(partition) = Partition::of(&led.topic, led.id.index) else { return };
        for id in with_work {
            if let Some(subscription) = led.map.subscription_by_id(id) {
                self.of(group, &partition, subscription);
            }
        }
    }
}
