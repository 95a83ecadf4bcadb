//! How a cluster uses its zones (docs/design/placement.md). The settings are replicated, because nodes that disagreed
//! would keep moving leaders and consumers back and forth.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::legacy::ZONE_NAME_LEVEL;
use crate::meta::kafka_settings::refused;
use crate::meta::kafka_settings::table::quoted;
use crate::meta::{ClusterMap, MetaMachine, MetaRejected, MetaReply};
use crate::{NodeId, Replica};

/// The cluster's settings for zones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::meta) struct Zones {
    pub(in crate::meta) leader_zone: Option<LeaderZone>,
    /// Whether Kafka's consumers fetch in their own zone.
    pub(in crate::meta) kafka_reads_in_zone: bool,
}

/// The zone that is preferred for leaders.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::meta) enum LeaderZone {
    Name(String),
    /// Feature level 4 stores only the hash of the name. At level 5, the name replaces it once a node is in that zone.
    Hash(u64),
}

impl LeaderZone {
    fn is(&self, zone: &str) -> bool {
        match self {
            Self::Name(name) => name == zone,
            Self::Hash(hash) => *hash == xxh3_64(zone.as_bytes()),
        }
    }
}

/// A change of the settings for zones. `None` leaves a setting as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZonesChange {
    /// The zone that is preferred for leaders; empty: none.
    pub leader_zone: Option<String>,
    /// Whether Kafka's consumers fetch in their own zone.
    pub kafka_reads_in_zone: Option<bool>,
}

impl ZonesChange {
    pub(in crate::meta) fn described(&self) -> String {
        let leaders = self.leader_zone.iter().map(|zone| format!("leader_zone {}", quoted(zone)));
        Vec::from_iter(leaders.chain(self.kafka_reads_in_zone.map(|is| format!("kafka_reads_in_zone {is}")))).join(", ")
    }
}

impl ClusterMap {
    /// A node's zone, if it has one.
    pub fn zone_of(&self, node: NodeId) -> Option<&str> {
        Some(self.nodes.get(&node)?.zone.as_str()).filter(|zone| !zone.is_empty())
    }

    /// The zone that is preferred for leaders. `None` if there is no such zone, or no node is in it.
    pub fn leader_zone(&self) -> Option<&str> {
        let preferred = self.parts.zones.leader_zone.as_ref()?;
        self.nodes.values().map(|info| info.zone.as_str()).find(|zone| preferred.is(zone))
    }

    /// Like [`ClusterMap::leader_zone`], but from feature level 5 on also while no node is in that zone.
    pub fn configured_leader_zone(&self) -> Option<&str> {
        match self.parts.zones.leader_zone.as_ref()? {
            LeaderZone::Name(name) => Some(name),
            LeaderZone::Hash(_) => self.leader_zone(),
        }
    }

    /// A group's replicas in the order in which they should lead.
    pub fn by_preference(&self, replicas: &[Replica]) -> Vec<Replica> {
        let mut replicas = replicas.to_vec();
        if let Some(zone) = self.leader_zone() {
            replicas.sort_by_key(|replica| self.zone_of(replica.node) != Some(zone));
        }
        replicas
    }

    /// Whether Kafka's consumers fetch in the zone that their `client.rack` names.
    pub fn kafka_reads_in_zone(&self) -> bool {
        self.parts.zones.kafka_reads_in_zone
    }

    /// Finds a zone whose failure would leave a Raft group of three or more replicas without a majority. `None` in a
    /// cluster with only one zone.
    pub fn zone_with_majority(&self, replicas: &[Replica]) -> Option<&str> {
        let zones = || replicas.iter().filter_map(|replica| self.zone_of(replica.node));
        let zone = zones().find(|zone| 2 * zones().filter(|other| other == zone).count() >= replicas.len())?;
        (replicas.len() >= 3 && self.nodes.values().any(|info| info.zone != zone)).then_some(zone)
    }
}

impl MetaMachine {
    pub(in crate::meta) fn update_zones(&mut self, change: ZonesChange) -> Result<MetaReply, MetaRejected> {
        let zones: BTreeSet<_> = self.nodes.known.values().map(|it| &it.zone).filter(|it| !it.is_empty()).collect();
        if let Some(unknown) = change.leader_zone.as_ref().filter(|zone| !zone.is_empty() && !zones.contains(zone)) {
            let known =
                if zones.is_empty() { "none sets node.zone".to_owned() } else { format!("they are in {zones:?}") };
            return Err(refused("leader_zone", format!("no node is in {}; {known}", quoted(unknown))));
        }
        let settings = &mut Arc::make_mut(&mut self.parts).zones;
        if let Some(zone) = change.leader_zone {
            settings.leader_zone = (!zone.is_empty()).then(|| LeaderZone::Hash(xxh3_64(zone.as_bytes())));
        }
        settings.kafka_reads_in_zone = change.kafka_reads_in_zone.unwrap_or(settings.kafka_reads_in_zone);
        self.name_leader_zone();
        Ok(self.reply_with_version(true))
    }

    /// Replaces the hash of the preferred zone by its name, once the cluster's feature level can store names. Until
    /// then, even the state in memory has only the hash, because a replica that was restored from a checkpoint must
    /// have the same state as one that has applied every command.
    pub(in crate::meta) fn name_leader_zone(&mut self) {
        let Some(hashed @ LeaderZone::Hash(_)) = &self.parts.zones.leader_zone else { return };
        let node = self.nodes.known.values().find(|info| hashed.is(&info.zone));
        if let Some(info) = node.filter(|_| self.nodes.level >= ZONE_NAME_LEVEL) {
            Arc::make_mut(&mut self.parts).zones.leader_zone = Some(LeaderZone::Name(info.zone.clone()));
        }
    }
}
