//! Cuts and restores a link repeatedly, every fraction of a second or every few seconds.

use fastrand::Rng;

use super::{Begun, any, any_node, links_between, others};
use crate::nemesis::Fault;
use crate::world::World as _;
use crate::world::real::{LinkRule, RealWorld};

struct Flapping {
    a: u64,
    b: u64,
    /// The link is up for this long, and then down for as long.
    half_period_ms: u64,
    next_ms: u64,
    is_cut: bool,
    cuts: u64,
    dropped_before: u64,
}

pub(super) fn begin(world: &mut RealWorld, rng: &mut Rng) -> Result<Begun, String> {
    let a = any_node(world, rng);
    let b = any(&others(world, a), rng);
    let half_period_ms = rng.u64(100..2_000);
    let next_ms = world.now_ms();
    let dropped_before = world.dropped(LinkRule::Cut)?;
    let flapping = Flapping { a, b, half_period_ms, next_ms, is_cut: false, cuts: 0, dropped_before };
    Ok((Box::new(flapping), format!("link between nodes {a} and {b} cut every {} ms", 2 * half_period_ms)))
}

impl Flapping {
    fn switch(&mut self, world: &RealWorld) -> Result<(), String> {
        let links = links_between(&[self.a], &[self.b]);
        self.is_cut = !self.is_cut;
        self.cuts += u64::from(self.is_cut);
        if self.is_cut { world.apply_rule(LinkRule::Cut, &links) } else { world.remove_rule(LinkRule::Cut, &links) }
    }
}

impl Fault<RealWorld> for Flapping {
    fn advance(&mut self, world: &mut RealWorld) -> Result<bool, String> {
        if world.now_ms() >= self.next_ms {
            self.next_ms = world.now_ms() + self.half_period_ms;
            self.switch(world)?;
        }
        Ok(false)
    }

    fn end(&mut self, world: &mut RealWorld) -> Result<bool, String> {
        if self.is_cut {
            self.switch(world)?;
        }
        let dropped = world.dropped(LinkRule::Cut)? > self.dropped_before;
        Ok(dropped && world.is_running(self.a) && world.is_running(self.b))
    }

    fn outcome(&self) -> String {
        format!("{} times", self.cuts)
    }
}
