//! [`TierStatuses`]: the blockers and the damage that the tier's workers have found, for status and metrics.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorate_consensus::RaftGroup;
use quorate_model::{GroupId, Offset};
use quorate_proto::v1;
use tokio::time::Instant;

/// The reason why a partition's tier makes no progress.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum TierBlocker {
    #[error("{0}")]
    Store(String),
    #[error("{0}")]
    Configuration(String),
    #[error("the message at offset {0} has a priority or a delay")]
    Priority(Offset),
    #[error("a Kafka transaction is open")]
    Transaction,
    #[error("a replica is being moved")]
    Replica,
    #[error("ids of messages or requests are within the deduplication window")]
    Deduplication,
    #[error("the log is being rewritten")]
    Rewrite,
    #[error("tier.upload_bytes_per_second is 0")]
    Paused,
}

#[derive(Clone, Default)]
struct TierFindings {
    blocked: Option<(TierBlocker, Instant)>,
    damage: Vec<String>,
}

/// The blocker and the damage of each partition that has a tier worker on this node.
#[derive(Default)]
pub(crate) struct TierStatuses(Mutex<BTreeMap<GroupId, TierFindings>>);

impl TierBlocker {
    fn kind(&self) -> &'static str {
        match self {
            Self::Store(_) => "store",
            Self::Configuration(_) => "configuration",
            Self::Priority(_) => "priority",
            Self::Transaction => "transaction",
            Self::Replica => "replica",
            Self::Deduplication => "deduplication",
            Self::Rewrite => "rewrite",
            Self::Paused => "paused",
        }
    }
}

impl TierStatuses {
    /// Sets a partition's blocker. Its time restarts only if the last blocker was of another kind.
    pub(crate) fn block(&self, group: GroupId, blocker: Option<TierBlocker>) {
        let mut all = self.0.lock();
        let blocked = &mut all.entry(group).or_default().blocked;
        let same = blocked.take().filter(|(before, _)| Some(before.kind()) == blocker.as_ref().map(TierBlocker::kind));
        *blocked = blocker.map(|blocker| (blocker, same.map_or_else(Instant::now, |(_, since)| since)));
    }

    pub(crate) fn set_damage(&self, group: GroupId, damage: Vec<String>) {
        self.0.lock().entry(group).or_default().damage = damage;
    }

    pub(crate) fn remove(&self, group: GroupId) {
        self.0.lock().remove(&group);
    }

    /// The status of a led partition; `None` if it has no objects, and its topic no local retention.
    pub(crate) fn of(&self, group: &RaftGroup, has_local_retention: bool) -> Option<v1::TierStatus> {
        let TierFindings { blocked, damage } = self.0.lock().get(&group.id()).cloned().unwrap_or_default();
        let (blocker, since) = blocked.unzip();
        group.look(|machine| {
            let manifest = machine.tier().manifest.as_ref();
            (has_local_retention || manifest.is_some() || blocker.is_some()).then(|| v1::TierStatus {
                local_start_offset: machine.local_start().get(),
                local_bytes: machine.local_bytes(),
                stored_bytes: manifest.map_or(0, |it| it.stored_bytes),
                objects: manifest.map_or(0, |it| it.objects),
                blocked_by: blocker.as_ref().map_or("", TierBlocker::kind).to_owned(),
                why: blocker.map(|it| it.to_string()).unwrap_or_default(),
                blocked_for: since.and_then(|since| since.elapsed().try_into().ok()),
                damage,
            })
        })?
    }
}
