//! Further clusters of one node, as the targets of mirrors and restores.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_model::FEATURE_LEVEL;

use super::invariants::Running;
use super::machine::{Disks, Machine, MachineState, Stop, StopState, config, disk, run_node};
use super::{Scale, SimWorld, access_to, name};
use crate::world::Access;

/// The id of the first such node. It is above those of the nodes that replace lost ones.
const FIRST_NODE: u64 = 901;

impl SimWorld {
    /// Starts a further cluster of one node. The methods that take a node's id work for that node too.
    ///
    /// # Errors
    /// If the node's configuration is refused.
    pub fn add_cluster(&mut self) -> Result<Access, String> {
        let tier = self.scale.tier.as_ref().map(|(_, grace_ms)| (Arc::default(), *grace_ms));
        let node = FIRST_NODE + self.spare_clusters;
        self.spare_clusters += 1;
        let scale =
            Scale { initial_voters: node, tier, zone_packet_ms: None, rereads_disks: false, ..self.scale.clone() };
        let disk = disk(node, scale.sync_ms.clone(), false, &self.trace);
        let machine = Machine(Arc::new(Mutex::new(MachineState {
            disk_bytes: None,
            disk: disk.disk.clone(),
            config: config(node, &[node], &scale)?,
            number: node,
            level: FEATURE_LEVEL,
            clock_off_s: Arc::default(),
            rewrites: false,
            tiers_topics: false,
            outdated: None,
        })));
        let stop = Stop::new(StopState::Run);
        self.nodes.push(node);
        self.disks.push(disk);
        self.machines.push(machine.clone());
        self.stops.push(stop.clone());

        self.sim.host(name(node), move || {
            let running = run_node(machine.clone(), stop.clone(), Disks::default(), Running::default());
            async move { Ok(running.await?) }
        });
        Ok(access_to(&[node], false))
    }
}
