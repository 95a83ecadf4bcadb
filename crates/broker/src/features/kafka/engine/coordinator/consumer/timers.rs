//! [`Timers`]: the session and rebalance timeouts of one group's members.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_model::coordinator::consumer::{ConsumerGroup, Heartbeat, JOIN_EPOCH, Partitions};
use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3Default;

/// The timers of each member.
#[derive(Default)]
pub(super) struct Timers(BTreeMap<String, MemberTimers>);

struct MemberTimers {
    /// The time of the member's last heartbeat, or else the time when this leader first saw the member.
    heard: Instant,
    /// The version of the cluster map with which that heartbeat was served.
    map_version: Option<u64>,
    /// The member's epoch and the number of partitions that it must revoke, and since when both are unchanged. The
    /// rebalance timeout counts from then.
    revoking: Option<((i32, usize), Instant)>,
    /// A hash of the partitions that the member has last reported to this leader as its own.
    owned: Option<u64>,
}

fn hash(partitions: &Partitions) -> u64 {
    let mut hash = Xxh3Default::new();
    for partition in partitions {
        hash.update(&partition.topic.get().to_le_bytes());
        hash.update(&partition.index.to_le_bytes());
    }
    hash.digest()
}

impl Timers {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn map_version_of(&self, member: &str) -> Option<u64> {
        self.0.get(member)?.map_version
    }

    /// Notes an accepted heartbeat.
    pub(super) fn heard(&mut self, member: &str, map_version: u64, now: Instant) {
        let timers = self.of(member, now);
        timers.heard = now;
        timers.map_version = Some(map_version);
    }

    /// Notes the partitions that a heartbeat reports, and returns whether the member is known to own just `assigned`.
    pub(super) fn owns(&mut self, beat: &Heartbeat, assigned: &Partitions, now: Instant) -> bool {
        let timers = self.of(&beat.member_id, now);
        timers.owned = beat.owned.as_ref().map(hash).or(timers.owned.filter(|_| beat.epoch != JOIN_EPOCH));
        timers.owned == Some(hash(assigned))
    }

    /// Starts and stops timers to match the group, and returns the members to remove, each with its timeout's name.
    pub(super) fn expired(&mut self, group: &ConsumerGroup, now: Instant) -> Vec<(String, &'static str)> {
        self.0.retain(|id, _| group.member(id).is_some());
        let has_passed = |since: Instant, ms: u32| now.duration_since(since) >= Duration::from_millis(ms.into());
        let mut expired = Vec::new();
        for (id, member) in group.members() {
            let timers = self.of(id, now);
            let step = (member.epoch, member.revoking.len());
            let since = timers.revoking.filter(|(earlier, _)| *earlier == step).map_or(now, |(_, since)| since);
            timers.revoking = (!member.revoking.is_empty()).then_some((step, since));
            if has_passed(timers.heard, member.session_timeout_ms) {
                expired.push((id.to_owned(), "session"));
            } else if timers.revoking.is_some() && has_passed(since, member.rebalance_timeout_ms) {
                expired.push((id.to_owned(), "rebalance"));
            }
        }
        expired
    }

    fn of(&mut self, member: &str, now: Instant) -> &mut MemberTimers {
        self.0.entry(member.to_owned()).or_insert(MemberTimers {
            heard: now,
            map_version: None,
            revoking: None,
            owned: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use quorate_model::TopicId;
    use quorate_model::coordinator::consumer::{ConsumerCommand, Heartbeat};
    use quorate_model::coordinator::{Coordinator, CoordinatorCommand, CoordinatorEntry};

    use super::super::group_in;
    use super::*;

    #[test]
    fn a_member_expires_without_heartbeats_or_if_it_does_not_revoke_in_time() {
        let mut coordinator = Coordinator::default();
        for (member, epoch) in [("slow", 0), ("silent", 0), ("slow", 1)] {
            let beat = Heartbeat {
                member_id: member.to_owned(),
                epoch,
                session_timeout_ms: 45_000,
                rebalance_timeout_ms: Some(60_000),
                names: Some(["t".to_owned()].into()),
                ..Heartbeat::default()
            };
            let decided = group_in(&coordinator, "g").heartbeat(&beat, 1, |_| Some((TopicId::new(1), 2)));
            let change = decided.expect("accepted").1.expect("it changes the member");
            let commands =
                vec![CoordinatorCommand::Consumer(ConsumerCommand::Change { group: "g".to_owned(), change })];
            coordinator.apply(1, CoordinatorEntry { time_ms: 1, cut: false, commands });
        }

        let group = group_in(&coordinator, "g");
        let mut timers = Timers::default();
        let start = Instant::now();
        let mut expired_at = |seconds| {
            let now = start + Duration::from_secs(seconds);
            timers.heard("slow", 1, now);
            timers
                .expired(&group, now)
                .iter()
                .map(|(member, timeout)| format!("{member} {timeout}"))
                .collect::<Vec<_>>()
        };

        assert!(expired_at(0).is_empty() && expired_at(44).is_empty());
        assert_eq!(expired_at(45), ["silent session"]);
        assert_eq!(expired_at(60), ["silent session", "slow rebalance"]);
    }
}
