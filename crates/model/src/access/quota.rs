//! Quotas: usage limits for one caller, or for all callers together on a name pattern.
//!
//! A quota is cluster-wide: [`divide`] gives each node its part of a rate.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Caller, Pattern};
use crate::sabotage::{Bug, is_planted};

/// A resource that a quota can limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Resource {
    /// Bytes of messages published per second.
    In,
    /// Bytes of messages read or delivered per second.
    Out,
    /// Requests per second.
    Requests,
    /// Open connections.
    Connections,
    /// Bytes that topics store. The same limit applies separately to schemas and snapshots.
    Storage,
    /// Number of topics.
    Topics,
    /// Number of partitions of all topics.
    Partitions,
    /// Number of subscriptions, including routes and schedules.
    Subscriptions,
    /// Number of schemas.
    Schemas,
}

impl Resource {
    /// All resources.
    pub const ALL: [Resource; 9] = [
        Resource::In,
        Resource::Out,
        Resource::Requests,
        Resource::Connections,
        Resource::Storage,
        Resource::Topics,
        Resource::Partitions,
        Resource::Subscriptions,
        Resource::Schemas,
    ];

    /// The resources that the metadata group counts. Limiting them needs feature level 3.
    pub const COUNTS: [Resource; 4] =
        [Resource::Topics, Resource::Partitions, Resource::Subscriptions, Resource::Schemas];

    /// The resources that are limited per second.
    pub const RATES: [Resource; 3] = [Resource::In, Resource::Out, Resource::Requests];

    /// Whether the resource is one of [`Resource::COUNTS`].
    pub fn is_count(self) -> bool {
        Self::COUNTS.contains(&self)
    }

    /// The name on the command line.
    pub const fn as_str(self) -> &'static str {
        match self {
            Resource::In => "in",
            Resource::Out => "out",
            Resource::Requests => "requests",
            Resource::Connections => "connections",
            Resource::Storage => "storage",
            Resource::Topics => "topics",
            Resource::Partitions => "partitions",
            Resource::Subscriptions => "subscriptions",
            Resource::Schemas => "schemas",
        }
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An amount of each resource. As a limit, 0 means unlimited.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota(BTreeMap<Resource, u64>);

impl Quota {
    /// Builds a quota by calling `amount` for each resource.
    pub fn of(amount: impl Fn(Resource) -> u64) -> Self {
        let amounts = Resource::ALL.into_iter().map(|resource| (resource, amount(resource)));
        Self(amounts.filter(|(_, amount)| *amount > 0).collect())
    }

    /// The amount of a resource.
    pub fn get(&self, resource: Resource) -> u64 {
        self.0.get(&resource).copied().unwrap_or_default()
    }

    /// Replaces the amount of a resource.
    pub fn set(&mut self, resource: Resource, amount: u64) {
        if amount == 0 {
            self.0.remove(&resource);
        } else {
            self.0.insert(resource, amount);
        }
    }

    /// Whether the quota sets no limit.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limits: Vec<String> = self.0.iter().map(|(resource, amount)| format!("{resource} {amount}")).collect();
        f.write_str(&if limits.is_empty() { "no limit".to_owned() } else { limits.join(", ") })
    }
}

/// The callers or resources that a quota applies to. In text form, callers contain a colon and patterns don't.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum QuotaScope {
    /// One caller, or all members of a group together.
    Caller(Caller),
    /// All callers together, on the topics and subscriptions with these names.
    Names(Pattern),
}

impl QuotaScope {
    /// Whether this scope can limit the resource. Connections are limited only per caller, storage and counts only
    /// per name pattern.
    pub fn limits(&self, resource: Resource) -> bool {
        match self {
            QuotaScope::Caller(_) => resource != Resource::Storage && !resource.is_count(),
            QuotaScope::Names(_) => resource != Resource::Connections,
        }
    }
}

impl fmt::Display for QuotaScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            QuotaScope::Caller(caller) => caller.fmt(f),
            QuotaScope::Names(pattern) => pattern.fmt(f),
        }
    }
}

impl FromStr for QuotaScope {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let scope = if text.contains(':') {
            text.parse().map(QuotaScope::Caller).map_err(|error: super::CallerError| error.to_string())
        } else {
            Pattern::parse(text).map(QuotaScope::Names).map_err(|error| error.to_string())
        };
        scope.map_err(|error| format!("{error}; for one caller, use key:NAME"))
    }
}

/// Each node gets at least an equal part of a limit divided by this number, so that new callers can start on an idle
/// node.
const START_SHARE: u64 = 20;

/// Divides a limit among nodes. `wanted` has each node's demand, and the result has each node's part, in the same
/// order. Whatever no node asks for is divided equally. The sum never exceeds the limit.
pub fn divide(limit: u64, wanted: &[u64]) -> Vec<u64> {
    let nodes = u64::try_from(wanted.len()).unwrap_or(u64::MAX).max(1);
    if is_planted(Bug::QuotaPerNode) {
        return vec![limit; wanted.len()];
    }
    let start = limit / nodes / START_SHARE;
    let mut shares = vec![start; wanted.len()];
    let mut left = limit - start * nodes;
    let mut modest_first: Vec<usize> = (0..wanted.len()).collect();
    modest_first.sort_by_key(|node| wanted[*node]);
    for (node, others) in modest_first.into_iter().zip((1..=nodes).rev()) {
        let more = wanted[node].saturating_sub(start).min(left / others);
        shares[node] += more;
        left -= more;
    }
    shares.into_iter().map(|share| share + left / nodes).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::collection::vec;
    use proptest::prelude::{Just, any, prop_assert, prop_oneof, proptest};

    use super::*;

    const MORE: u64 = u64::MAX;

    #[test]
    fn a_quota_is_split_among_nodes_by_demand_and_the_remainder_evenly() {
        assert_eq!(divide(900, &[0, 0, 0]), [300; 3]);
        assert_eq!(divide(900, &[MORE, 0, 0]), [870, 15, 15], "a node where nothing happens can begin");
        assert_eq!(divide(900, &[MORE, MORE, MORE]), [300; 3]);
        assert_eq!(divide(900, &[100, MORE, MORE]), [100, 400, 400]);
        assert_eq!(divide(900, &[100, 200, 300]), [200, 300, 400]);
        assert_eq!(divide(2, &[0, MORE, 0]), [0, 2, 0]);
        assert_eq!(divide(7, &[]), [0; 0]);
    }

    proptest! {
        #[test]
        fn node_shares_sum_to_the_limit_up_to_rounding(
            limit in prop_oneof![0..100_u64, any::<u64>()],
            wanted in vec(prop_oneof![Just(0), Just(MORE), 0..100_u64, any::<u64>()], 1..9),
        ) {
            let sum: u64 = divide(limit, &wanted).into_iter().sum();
            let rounded_away = limit - sum;
            prop_assert!(rounded_away < wanted.len() as u64, "{}", rounded_away);
        }
    }

    #[test]
    fn a_quota_scope_parses_as_a_caller_or_a_name_pattern() {
        for text in ["key:billing", "group:team a", "payments.*", "*", "orders"] {
            assert_eq!(text.parse::<QuotaScope>().unwrap().to_string(), text);
        }
        assert_eq!(
            "pay*".parse::<QuotaScope>().unwrap_err(),
            "\"pay*\" is no pattern; expected `*`, a name, or the beginning of names followed by `.*` or `-*`; \
             for one caller, use key:NAME"
        );
    }
}
