//! [`DiskLevel`]: how full a node's disk is, and so which entries the node and its leaders still accept.

use crate::env::DiskSpace;

/// How full a disk is. Each level also has the effects of those before it. Leaders stop at an earlier level than
/// followers, because an entry that no majority takes would block its group's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskLevel {
    /// At least twice the reserve is free.
    #[default]
    Ample,
    /// Leaders limit the backlog of each topic.
    Short,
    /// Leaders accept messages only while a majority has more space. Dead letters are exempt.
    Low,
    /// Only the reserve is left, so a follower refuses messages, except dead letters and the copies of a rewrite.
    Full,
    /// Leaders stop dead letters too. They leave a part of the reserve to rewrites.
    Spent,
    /// A follower refuses all messages. The rest of the reserve is for a restart.
    Exhausted,
}

impl DiskLevel {
    /// The free bytes below which a disk reaches this level.
    #[must_use]
    pub fn threshold(self, space: DiskSpace) -> u64 {
        let eighths = match self {
            Self::Ample => return u64::MAX,
            Self::Short => 16,
            Self::Low => 10,
            Self::Full => 8,
            Self::Spent => 6,
            Self::Exhausted => 3,
        };
        space.reserve() / 8 * eighths
    }

    /// The level of a disk that had this level at the last check. A level that refuses publishers ends only once
    /// another quarter of the reserve is free, so that it doesn't change with every flush.
    #[must_use]
    pub fn after(self, space: DiskSpace) -> Self {
        let has_reached = |level: &Self| {
            let is_sticky = *level <= self.min(Self::Full);
            space.free < level.threshold(space) + if is_sticky { space.reserve() / 4 } else { 0 }
        };
        [Self::Exhausted, Self::Spent, Self::Full, Self::Low, Self::Short]
            .into_iter()
            .find(has_reached)
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::DiskLevel::{Ample, Exhausted, Full, Low, Short, Spent};
    use super::*;

    #[test]
    fn a_disk_reaches_a_level_at_its_threshold_and_leaves_it_with_more_space() {
        let space = |free_mib: u64| DiskSpace { total: 100 << 30, free: free_mib << 20, max_reserve: None };
        let filling = [4_096, 4_095, 2_559, 2_047, 1_535, 767].map(|free| Ample.after(space(free)));
        assert_eq!(filling, [Ample, Short, Low, Full, Spent, Exhausted]);

        let emptying = [768, 1_536, 2_559, 2_560, 3_072, 4_607, 4_608].map(|free| Exhausted.after(space(free)));
        assert_eq!(emptying, [Spent, Full, Full, Low, Short, Short, Ample]);
        assert_eq!(DiskSpace { total: 300 << 20, ..DiskSpace::default() }.reserve(), 100 << 20);
        assert_eq!(Ample.after(DiskSpace { max_reserve: Some(DiskSpace::MIN_RESERVE), ..space(512) }), Ample);
    }
}
