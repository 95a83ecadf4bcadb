//! Further clusters of one node, as the targets of mirrors and restores. No fault reaches them.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_client::Client;
use quorate_model::FEATURE_LEVEL;

use super::env::wall_clock_ms;
use super::invariants::Running;
use super::machine::{Disks, Machine, MachineState, Stop, StopState, config, disk, run_node};
use super::{Scale, SimWorld, client_address, connector, name};
use crate::world::Access;

/// The id of the first such node. It is above those of the nodes that replace lost ones.
const FIRST_NODE: u64 = 901;

impl SimWorld {
    pub(super) fn start_spare_cluster(&mut self) -> Result<Access, String> {
        let node = FIRST_NODE + self.spare_clusters;
        self.spare_clusters += 1;
        let scale = Scale {
            initial_voters: node,
            tier: None,
            zone_packet_ms: None,
            rereads_disks: false,
            ..self.scale.clone()
        };
        let machine = Machine(Arc::new(Mutex::new(MachineState {
            disk: disk(node, scale.sync_ms.clone(), false, &self.trace).disk,
            config: config(node, &[node], &scale)?,
            number: node,
            level: FEATURE_LEVEL,
            clock_off_s: Arc::default(),
            rewrites: false,
            tiers_topics: false,
            outdated: None,
        })));
        self.sim.host(name(node), move || {
            let running = run_node(machine.clone(), Stop::new(StopState::Run), Disks::default(), Running::default());
            async move { Ok(running.await?) }
        });
        let servers = vec![client_address(node)];
        Ok(Access::new([node], false, (servers.clone(), connector()), move |_| {
            Client::builder().servers(servers.clone()).connector(connector()).wall_clock(wall_clock_ms).build()
        }))
    }
}
