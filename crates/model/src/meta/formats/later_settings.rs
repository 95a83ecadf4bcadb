//! [`LaterSettings`]: the exported settings that need feature level 6 or a higher one.
//!
//! In this file, a *command* is a run of the command line that makes a backup or a mirror, and not a Raft command.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError};
use crate::ids::TopicId;
use crate::limits::CHECKPOINT_BYTES_MAX;
use crate::meta::schedules::{Schedule, Schedules, Timing};
use crate::names::ScheduleName;
use crate::partition::Payload;

const WHAT: &str = "later settings";
const VERSION: u8 = 1;

/// The tags of the parts. They are never reused.
const INTERVAL_STARTS: u8 = 1;
const AWAITING_NODES: u8 = 2;

/// The settings that the commands of 0.4.0 can't decode. Backups contain them.
///
/// They are encoded as a list of tagged parts. A reader skips the tags that it doesn't know, so that a released command
/// can still copy a newer cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LaterSettings {
    interval_starts: BTreeMap<ScheduleName, IntervalStart>,
    /// The topics that get the default replication factor once their cluster has enough nodes.
    pub(super) awaiting_nodes: BTreeSet<TopicId>,
}

/// Feature level 5 can't store an interval with a start, so such a schedule is exported without its start, and paused.
/// These are the original values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct IntervalStart {
    start_ms: u64,
    is_paused: bool,
}

impl LaterSettings {
    /// Encodes the settings for a backup or a mirror. Empty if there are none.
    pub fn encode(&self) -> Bytes {
        let mut parts = Vec::new();
        if !self.interval_starts.is_empty() {
            parts.push(Payload(codec::encode(INTERVAL_STARTS, &self.interval_starts)));
        }
        if !self.awaiting_nodes.is_empty() {
            parts.push(Payload(codec::encode(AWAITING_NODES, &self.awaiting_nodes)));
        }
        if parts.is_empty() { Bytes::new() } else { codec::encode(VERSION, &parts) }
    }

    /// Decodes [`LaterSettings::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut settings = Self::default();
        if bytes.is_empty() {
            return Ok(settings);
        }
        let parts: Vec<Payload> = codec::decode(WHAT, VERSION, CHECKPOINT_BYTES_MAX, bytes)?;
        for Payload(part) in &parts {
            if part.first() == Some(&INTERVAL_STARTS) {
                settings.interval_starts = codec::decode(WHAT, INTERVAL_STARTS, CHECKPOINT_BYTES_MAX, part)?;
            } else if part.first() == Some(&AWAITING_NODES) {
                settings.awaiting_nodes = codec::decode(WHAT, AWAITING_NODES, CHECKPOINT_BYTES_MAX, part)?;
            }
        }
        Ok(settings)
    }

    /// Takes the start times out of exported schedules. It also pauses those schedules: an older command would copy
    /// them without their starts, and the copies would then publish at other times.
    pub(super) fn take_from(schedules: &mut Schedules) -> Self {
        let mut interval_starts = BTreeMap::new();
        let original = schedules.clone();
        for (name, schedule) in original.iter() {
            let Timing::IntervalFrom { interval_ms, start_ms } = schedule.definition.timing else { continue };
            interval_starts.insert(name.clone(), IntervalStart { start_ms, is_paused: schedule.is_paused });

            let mut schedule = Schedule::clone(schedule);
            schedule.definition.timing = Timing::Interval(interval_ms);
            schedule.is_paused = true;
            schedules.insert(name.clone(), Arc::new(schedule));
        }
        Self { interval_starts, ..Self::default() }
    }

    /// Undoes [`LaterSettings::take_from`].
    pub(super) fn add_to(self, schedules: &mut Schedules) {
        for (name, IntervalStart { start_ms, is_paused }) in self.interval_starts {
            let Some(schedule) = schedules.get(&name) else { continue };
            let Timing::Interval(interval_ms) = schedule.definition.timing else { continue };

            let mut schedule = Schedule::clone(schedule);
            schedule.definition.timing = Timing::IntervalFrom { interval_ms, start_ms };
            schedule.is_paused = is_paused;
            schedules.insert(name, Arc::new(schedule));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exported_setting_with_an_unknown_tag_is_skipped() {
        let parts = vec![Payload(codec::encode(200, &"unknown"))];
        assert_eq!(LaterSettings::decode(&codec::encode(VERSION, &parts)), Ok(LaterSettings::default()));
    }
}
