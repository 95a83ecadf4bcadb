//! Sick disks and snapshots in the simulated world.

use super::SimWorld;
use crate::world::{Order, World as _};

impl SimWorld {
    pub(super) fn execute_order(&mut self, order: &Order) -> Result<bool, String> {
        match *order {
            Order::SlowDisk(node, ms) => self.slow_syncs(node, ms),
            Order::HangDisk(node) => self.disk(node).disk.set_hung(true),
            Order::HealDisk(node) => {
                self.slow_syncs(node, 0);
                self.disk(node).disk.set_hung(false);
            }
            Order::Snapshot(node) => _ = self.snapshots.insert(node, self.disk(node).disk.snapshot()),
            // The invariants also cover the entries that the nodes commit by themselves.
            Order::Restore(_) if !self.is_at_rest() => return Ok(false),
            Order::Restore(ref older) => self.restore(older)?,
            Order::Start(node) => self.start(node),
        }
        Ok(true)
    }

    fn restore(&mut self, older: &[u64]) -> Result<(), String> {
        for (position, node) in self.nodes.clone().into_iter().enumerate() {
            self.kill(node);
            let mut machine = self.machines[position].lock();
            machine.config.cluster.accept_older_data = true;
            if older.contains(&node) {
                machine.disk = self.snapshots.remove(&node).ok_or(format!("node {node} has no snapshot"))?;
                self.disks[position].disk = machine.disk.clone();
                self.kept.lock().insert(machine.number, machine.disk.clone());
            }
        }
        self.invariants.on_restore();
        Ok(())
    }
}
