//! How a topic's local retention and its partitions' tiers are shown.

use std::time::Duration;

use quorate_client::{LocalRetention, TierStatus};
use quorate_model::period::duration_text;
use serde::Serialize;

use crate::values::counted;

#[derive(Serialize)]
pub(super) struct LocalRetentionRow {
    #[serde(skip_serializing_if = "Option::is_none")]
    age: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<u64>,
}

impl LocalRetentionRow {
    pub(super) fn of(LocalRetention { age, bytes }: LocalRetention) -> Self {
        Self { age: age.map(duration_text), bytes }
    }

    pub(super) fn line(&self) -> String {
        let limits = Vec::from_iter(self.age.clone().into_iter().chain(self.bytes.map(|bytes| counted(bytes, "byte"))));
        format!("local        {}, then in the tier", limits.join(" or "))
    }
}

#[derive(Serialize)]
pub(super) struct TierRow {
    local_start_offset: u64,
    local_bytes: u64,
    stored_bytes: u64,
    objects: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    blocked_by: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    why: String,
    blocked_seconds: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    damage: Vec<String>,
}

impl TierRow {
    pub(super) fn of(status: &TierStatus) -> Self {
        let TierStatus { local_start_offset, local_bytes, stored_bytes, objects, blocked_by, why, damage, .. } =
            status.clone();
        let blocked_seconds = status.blocked_for.as_secs();
        Self { local_start_offset, local_bytes, stored_bytes, objects, blocked_by, why, blocked_seconds, damage }
    }

    pub(super) fn clauses(self) -> Vec<String> {
        let Self { local_start_offset, local_bytes, stored_bytes, why, .. } = self;
        let objects = counted(self.objects, "object");
        let time = duration_text(Duration::from_secs(self.blocked_seconds));
        let sizes =
            format!("{local_bytes} bytes local from offset {local_start_offset}, {stored_bytes} bytes in {objects}");
        let blocked = (!why.is_empty()).then(|| format!("the tier waits: {why} (for {time})"));
        [sizes].into_iter().chain(blocked).chain(self.damage).collect()
    }
}
