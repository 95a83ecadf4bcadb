//! A machine loses its disk, and returns with an empty one as a new node. An operator must replace the old node with it
//! (`workload/operator.rs`). Until then no other disk is lost, but other faults continue.

use fastrand::Rng;

use super::{Begun, any_node};
use crate::nemesis::Fault;
use crate::world::World as _;
use crate::world::sim::SimWorld;

struct Replacement {
    /// `None`: nothing was lost.
    lost: Option<u64>,
}

pub(super) fn begin(world: &mut SimWorld, rng: &mut Rng) -> Result<Begun, String> {
    let node = any_node(world, rng);
    // A disk that is lost during a rebuild can cost a partition its majority for good (docs/design/repair.md).
    if !world.is_complete() || world.is_rebuilding() {
        return Ok((
            Box::new(Replacement { lost: None }),
            "another disk is still to be replaced or repaired".to_owned(),
        ));
    }
    let lost = world.replace_disk(node)?;
    Ok((Box::new(Replacement { lost: Some(lost) }), format!("machine {node} lost its disk, and with it node {lost}")))
}

impl Fault<SimWorld> for Replacement {
    fn advance(&mut self, world: &mut SimWorld) -> Result<bool, String> {
        Ok(self.lost.is_none_or(|lost| world.has_removed(lost)))
    }

    fn end(&mut self, _: &mut SimWorld) -> Result<bool, String> {
        Ok(self.lost.is_some())
    }
}
