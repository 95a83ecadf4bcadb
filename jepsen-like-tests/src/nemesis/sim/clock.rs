//! Sets a node's wall clock wrong, by seconds or by days. The node must follow the other nodes' clocks.

use fastrand::Rng;

use super::{Begun, any_node};
use crate::nemesis::Fault;
use crate::world::sim::SimWorld;

/// Clock offsets in seconds, from less than nodes tolerate to more than any retention, delay or expiry.
const OFF_S: [i64; 6] = [1, 60, 3_600, 864_000, -3_600, -864_000];

struct Clock {
    node: u64,
}

pub(super) fn begin(world: &mut SimWorld, rng: &mut Rng) -> Result<Begun, String> {
    let node = any_node(world, rng);
    let off_s = OFF_S[rng.usize(..OFF_S.len())];
    world.set_clock(node, off_s);
    Ok((Box::new(Clock { node }), format!("clock of node {node} set to {off_s:+} s")))
}

impl Fault<SimWorld> for Clock {
    fn end(&mut self, world: &mut SimWorld) -> Result<bool, String> {
        world.set_clock(self.node, 0);
        Ok(world.is_running(self.node))
    }
}
