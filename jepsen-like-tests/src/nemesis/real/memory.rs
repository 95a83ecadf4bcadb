//! Limits a node's memory to just above its usage. It loses its page cache first, and is then OOM-killed.

use fastrand::Rng;

use super::{Begun, any_node};
use crate::nemesis::Fault;
use crate::world::real::RealWorld;

struct Memory {
    node: u64,
    before: (u64, u64),
    met: u64,
    killed: u64,
}

pub(super) fn begin(world: &mut RealWorld, rng: &mut Rng) -> Result<Begun, String> {
    let node = any_node(world, rng);
    let above_mib = rng.u64(0..=6);
    let before = world.memory_failures(node)?;
    world.allow_exit(node, true);
    world.limit_memory(node, Some(above_mib << 20))?;
    let detail = format!("node {node} may have {above_mib} MiB more than it holds");
    Ok((Box::new(Memory { node, before, met: 0, killed: 0 }), detail))
}

impl Fault<RealWorld> for Memory {
    fn end(&mut self, world: &mut RealWorld) -> Result<bool, String> {
        world.limit_memory(self.node, None)?;
        let (met, killed) = world.memory_failures(self.node)?;
        self.met = met - self.before.0;
        self.killed = killed - self.before.1;
        // The node may have exited because of earlier file damage. The world restarts it in that case.
        let found_damage = world.damaged_node() == Some(self.node) && world.refusal(self.node).is_some();
        if !world.is_running(self.node) && self.killed == 0 && !found_damage {
            return Err(format!("node {} gave up for want of memory:\n{}", self.node, world.output(self.node)));
        }
        world.allow_exit(self.node, false);
        if !found_damage {
            world.start(self.node)?;
        }
        Ok(self.met > 0)
    }

    fn outcome(&self) -> String {
        format!("met its limit {} times, killed {} times", self.met, self.killed)
    }
}
