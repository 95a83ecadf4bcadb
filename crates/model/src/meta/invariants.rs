//! The invariants of the metadata. Development builds check them after each command.
//!
//! A violation panics the replica. So each invariant must hold after any command, even a malicious one, and in every
//! state that a release may have stored. A rule that only the broker enforces, before it proposes, is no invariant.

use super::subscriptions::owners::uses;
use super::{MetaMachine, PartitionState, TopicState};
use crate::invariant::{Violation, require};
use crate::machine::{Applied, Effect};

/// The most resources with which the whole state is checked after each command. Some tests create thousands. The test
/// `meta_cost` counts the allocations of commands, so its smaller cluster must stay above this number.
const CHECKED_RESOURCES_MAX: usize = 48;

impl MetaMachine {
    /// Checks the invariants of the whole state. It visits every resource.
    pub fn check_invariants(&self) -> Result<(), Violation> {
        self.check_recounts()?;
        self.topics.values().try_for_each(|topic| self.check_partitions(topic))?;
        self.check_references()?;
        require("a command that leaves obsolete state requests pruning", !self.lacks_pruning_request())
    }

    /// Checks the result of one command, and also the whole state while that is small.
    pub(super) fn check_step(&self, version_before: u64, applied: &Applied) -> Result<(), Violation> {
        let is_announced = applied.effects.contains(&Effect::MapChanged);
        require("the map's version never falls", self.version >= version_before)?;
        require("exactly the new versions of the map are announced", is_announced == (self.version > version_before))?;

        if self.resource_count() <= CHECKED_RESOURCES_MAX { self.check_invariants() } else { Ok(()) }
    }

    fn resource_count(&self) -> usize {
        self.nodes.known.len()
            + self.topics.partition_count()
            + self.subscriptions.table.len()
            + self.catalog.document_count()
            + self.parts.share_groups.len()
            + self.parts.schedules.len()
    }

    /// A restarted replica rebuilds all indexes and totals from the resources. If a running replica had other values,
    /// the two replicas would decide differently.
    fn check_recounts(&self) -> Result<(), Violation> {
        require("the indexes and totals of topics equal a recount", self.topics.equals_recount())?;
        require(
            "the indexes and the size of subscriptions equal a recount",
            self.subscriptions.table.equals_recount(),
        )?;
        require("the size of the catalog equals a recount", self.catalog.equals_recount())?;
        require("the size of the owners equals a recount", self.owners.equals_recount())?;
        require("the size of the push destinations equals a recount", self.details.controls.equals_recount())?;
        require("the size of the Kafka settings equals a recount", self.details.kafka.equals_recount())?;
        require("the size of the share groups equals a recount", self.parts.share_groups.equals_recount())?;
        require("the size of the schedules equals a recount", self.parts.schedules.equals_recount())
    }

    fn check_partitions(&self, topic: &TopicState) -> Result<(), Violation> {
        for (partition, state) in topic.partition_ids() {
            let group = state.group;
            require("a Raft group belongs to one partition", self.topics.partition_of(group) == Some(partition))?;
            require("a partition's Raft group isn't deleted", !self.tombstones.contains(&group))?;
            require("the id of a Raft group is never allocated again", group < self.next_group)?;
            self.check_replicas(state)?;
        }
        Ok(())
    }

    /// This applies only to partitions: the metadata group's first replicas are recorded without any check.
    fn check_replicas(&self, state: &PartitionState) -> Result<(), Violation> {
        require("a partition has a replica", !state.replicas.is_empty())?;
        for replica in state.present() {
            let on_same_node = state.present().filter(|other| other.node == replica.node).count();
            require("a node holds at most one replica of a partition", on_same_node == 1)?;
            require("a replica's node is in the cluster", self.nodes.known.contains_key(&replica.node))?;
            require("the id of a replica is never allocated again", replica.id < self.next_replica)?;
        }
        Ok(())
    }

    /// Checks the references that a deletion either respects or removes at once. Pruning removes the other ones.
    fn check_references(&self) -> Result<(), Violation> {
        for subscription in self.subscriptions.table.values() {
            let has_topics = uses(subscription, &self.routes).all(|used| self.topics.contains(&used.topic()));
            require("the topics that a subscription reads and publishes to exist", has_topics)?;
            require("the id of a subscription is never allocated again", subscription.id < self.subscriptions.next)?;
        }

        let is_of_topics =
            self.imports.keys().chain(self.deduplication_windows.keys()).all(|id| self.topics.contains(id));
        require("imports and deduplication windows end with their topic", is_of_topics)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::Arc;

    use super::*;
    use crate::meta::numbered::{Setting, Settings};
    use crate::{
        FEATURE_LEVEL, MetaCommand, NewTopic, NodeCommand, NodeId, NodeInfo, Retention, SubscriptionId, TopicId,
    };

    const ORDERS: TopicId = TopicId::new(1);
    const LACKS_REQUEST: Violation = Violation("a command that leaves obsolete state requests pruning");

    /// A cluster with one node and the topic [`ORDERS`].
    fn cluster() -> MetaMachine {
        let info = NodeInfo {
            client_address: "a:1".to_owned(),
            peer_address: "a:2".to_owned(),
            store_id: 1,
            zone: String::new(),
            level: FEATURE_LEVEL,
        };
        let mut machine = MetaMachine::new();
        machine.apply(MetaCommand::Node(NodeCommand::Register { node: NodeId::new(1), info }));
        machine.apply(MetaCommand::CreateTopic(NewTopic {
            time_ms: 0,
            request_id: String::new(),
            name: "orders".parse().unwrap(),
            partitions: 1,
            replication_factor: None,
            retention: Retention::default(),
            max_message_bytes: 1,
            labels: [].into(),
        }));
        assert!(machine.topics.contains(&ORDERS));
        machine
    }

    /// Stores a setting of a subscription that doesn't exist, as a faulty command might.
    fn add_obsolete_setting(machine: &mut MetaMachine) {
        let settings = Settings::from([(Setting::MaxDeliveriesPerSecond, 1)]);
        Arc::make_mut(&mut machine.parts).subscription_settings.insert(SubscriptionId::new(7), settings);
    }

    #[test]
    fn obsolete_state_violates_an_invariant_until_pruning_is_requested() {
        let mut machine = cluster();
        add_obsolete_setting(&mut machine);
        assert_eq!(machine.check_invariants(), Err(LACKS_REQUEST));

        machine.pruning.request();
        assert_eq!(machine.check_invariants(), Ok(()));
        machine.apply(MetaCommand::SkipIds);
        assert!(machine.parts.subscription_settings.is_empty());
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "a command that leaves obsolete state requests pruning")]
    fn a_development_build_panics_at_the_next_command_if_the_state_is_broken() {
        let mut machine = cluster();
        add_obsolete_setting(&mut machine);
        machine.apply(MetaCommand::SkipIds);
    }

    #[test]
    fn a_topic_under_another_name_and_a_replica_without_a_node_violate_invariants() {
        let mut machine = cluster();
        let orders = Arc::clone(machine.topics.with_id(ORDERS).unwrap());
        machine.topics.insert("other".parse().unwrap(), orders);
        assert_eq!(machine.check_invariants(), Err(Violation("the indexes and totals of topics equal a recount")));

        let mut machine = cluster();
        machine.nodes.known.clear();
        assert_eq!(machine.check_invariants(), Err(Violation("a replica's node is in the cluster")));
    }
}
