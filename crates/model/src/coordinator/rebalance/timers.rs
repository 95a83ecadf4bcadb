//! The timeouts of sessions and rebalances.

use super::{Member, Phase, Rebalancer};

impl Member {
    /// When the member's session ends. A member that waits for an answer can't send heartbeats, so it has no such time,
    /// unless it is new.
    fn due_ms(&self) -> Option<u64> {
        (self.waiting.is_none() || self.is_new).then_some(self.expires_ms)
    }
}

impl Rebalancer {
    /// When [`Rebalancer::tick`] next has something to do, unless heartbeats arrive.
    pub fn due_ms(&self) -> Option<u64> {
        let phase = match self.phase {
            Phase::Empty => None,
            Phase::Gathering { until_ms, .. } | Phase::Joining { until_ms } => Some(until_ms),
            Phase::Running { sync_by_ms } => sync_by_ms,
        };
        self.members.values().filter_map(Member::due_ms).chain(self.offered.values().copied()).chain(phase).min()
    }

    /// Removes the members whose time is up, and ends a rebalance that has waited long enough.
    pub fn tick(&mut self, now_ms: u64) {
        self.offered.retain(|_, expires_ms| *expires_ms > now_ms);
        let is_sync_over = matches!(self.phase, Phase::Running { sync_by_ms: Some(by_ms) } if by_ms <= now_ms);
        if is_sync_over {
            self.phase = Phase::Running { sync_by_ms: None };
        }
        let is_late = |it: &Member| it.due_ms().is_some_and(|ms| ms <= now_ms) || (is_sync_over && !it.has_synced);
        let late: Vec<String> = self.members.iter().filter(|(_, it)| is_late(it)).map(|(id, _)| id.clone()).collect();
        for id in &late {
            self.drop_member(id);
        }
        self.rebalance_without(now_ms, late);
        match self.phase {
            Phase::Gathering { until_ms, limit_ms, delay_ms, has_grown } if until_ms <= now_ms => {
                if has_grown && now_ms < limit_ms {
                    let until_ms = limit_ms.min(now_ms + delay_ms);
                    self.phase = Phase::Gathering { until_ms, limit_ms, delay_ms, has_grown: false };
                } else {
                    self.complete_join(now_ms);
                }
            }
            Phase::Joining { until_ms } if until_ms <= now_ms => self.complete_join(now_ms),
            _ => {}
        }
    }
}
