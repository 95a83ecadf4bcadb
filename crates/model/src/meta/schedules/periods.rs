//! The periods in which schedules ran, until they were paused or got a new timing.
//!
//! The occurrences that were still due at that moment are kept. Only the partition's leader knows which those are, so
//! the metadata remembers the period, and the leader publishes them once the schedule runs again.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Schedule, ScheduleChange, Timing};
use crate::legacy::SCHEDULE_DETAILS_LEVEL;
use crate::meta::maps::SharedMap;
use crate::meta::{ClusterMap, MetaMachine};
use crate::names::ScheduleName;

/// The most periods that are remembered for one schedule. The oldest is forgotten, with any occurrences still due.
const PERIODS_MAX: usize = 4;
/// The most schedules for which periods are remembered. All periods together then take under 1 MiB.
const SCHEDULES_MAX: usize = 500;

/// The ended periods of each schedule, the oldest first.
pub(in crate::meta) type PeriodsBySchedule = SharedMap<ScheduleName, Vec<EndedPeriod>>;

/// A time during which a schedule ran with one timing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedPeriod {
    /// The timing.
    pub timing: Timing,
    /// The period's occurrences are after this time.
    pub since_ms: u64,
    /// The time of the pause, or of the new timing.
    pub until_ms: u64,
}

impl ClusterMap {
    /// The last ended periods of a schedule, the oldest first.
    pub fn ended_periods(&self, name: &ScheduleName) -> &[EndedPeriod] {
        self.parts.ended_periods.get(name).map(Vec::as_slice).unwrap_or_default()
    }
}

impl MetaMachine {
    /// The period of `old` that ends if the change is accepted.
    pub(super) fn period_ended_by(&self, change: &ScheduleChange, old: &Schedule) -> Option<EndedPeriod> {
        if old.is_paused || self.nodes.level < SCHEDULE_DETAILS_LEVEL {
            return None;
        }
        let until_ms = match change {
            ScheduleChange::PauseAt(time_ms) => *time_ms,
            ScheduleChange::Put { new, .. } if new.definition.timing != old.definition.timing => new.since_ms,
            _ => return None,
        };
        Some(EndedPeriod { timing: old.definition.timing.clone(), since_ms: old.since_ms, until_ms })
    }

    pub(super) fn remember_period(&mut self, name: &ScheduleName, period: EndedPeriod) {
        let all = &mut Arc::make_mut(&mut self.parts).ended_periods;
        let periods = all.get_or_default(name);
        periods.push(period);
        if periods.len() > PERIODS_MAX {
            periods.remove(0);
        }

        if all.len() > SCHEDULES_MAX {
            let oldest = all.iter().min_by_key(|(_, periods)| periods.last().map(|it| it.until_ms));
            if let Some(name) = oldest.map(|(name, _)| name.clone()) {
                all.remove(&name);
            }
        }
    }

    /// Forgets the periods of deleted schedules.
    pub(in crate::meta) fn prune_ended_periods(&mut self) {
        if self.parts.ended_periods.keys().any(|name| !self.parts.schedules.contains_key(name)) {
            let schedules = self.parts.schedules.clone();
            Arc::make_mut(&mut self.parts).ended_periods.retain(|name, _| schedules.contains_key(name));
        }
    }
}
