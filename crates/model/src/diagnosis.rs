//! The rules that find causes of problems in a cluster's status and metrics, each with its remedy.
//!
//! A node collects the [`Facts`] for the RPC `Diagnose`. `quorate diagnose` also collects some through the public API.

mod backups;
mod certificates;
mod compaction;
mod consumers;
pub mod dead_letter_paths;
mod facts;
mod groups;
mod hardware;
mod kafka_clients;
mod losses;
mod nodes;
mod open_transactions;
mod owners;
mod refusals;
mod replicas;
mod rule;
mod schedules;
mod settings;
mod tasks;
#[cfg(test)]
mod tests;
mod tier;

use crate::ids::NodeId;

pub use self::compaction::CleanupFacts;
pub use self::consumers::stopped;
pub use self::facts::{Facts, GroupFacts, MetricsSample, NodeFacts, NodeMetrics, PendingFacts, SubscriptionFacts};
pub use self::groups::{DeadLetterReaderFacts, UncommittedFacts};
pub use self::kafka_clients::{ClientRefusal, RefusedClientFacts};
pub use self::owners::OwnerlessFacts;
pub use self::refusals::RefusalFacts;
pub use self::replicas::TWO_REPLICAS_WARNING;
pub use self::rule::{Rule, RuleInfo, Severity};
pub use self::schedules::ScheduleFacts;
pub use self::tasks::TaskFacts;
pub use self::tier::TierFacts;

/// A problem as an operator observes it. It selects the rules to check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Symptom {
    /// Publishing fails.
    Publishing,
    /// Latency is high.
    Latency,
    /// Messages pile up.
    Backlog,
    /// Messages are consumed twice.
    Duplicates,
    /// Transactions seem deadlocked.
    Transactions,
    /// Throughput doesn't grow.
    Bottleneck,
    /// A disk damages data, replicas differ, or a clock is wrong.
    Hardware,
    /// The last backup is late or incomplete.
    Backup,
}

/// One cause of a symptom.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The rule that has found this cause.
    pub rule: Rule,
    /// The subject of the finding.
    pub subject: Subject,
    /// The cause of the problem.
    pub cause: String,
    /// The recommended action. Commands are between backticks.
    pub remedy: String,
}

/// The part of the cluster that a [`Finding`] concerns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// No single resource.
    Cluster,
    /// A node.
    Node(NodeId),
    /// A topic, by name.
    Topic(String),
    /// A subscription, by name.
    Subscription(String),
    /// A consumer group, by name.
    Group(String),
}

impl Symptom {
    /// All symptoms, in the order in which they are reported.
    pub const ALL: [Self; 8] = [
        Self::Publishing,
        Self::Latency,
        Self::Backlog,
        Self::Duplicates,
        Self::Transactions,
        Self::Bottleneck,
        Self::Hardware,
        Self::Backup,
    ];

    /// The name in the API and on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Publishing => "publishing",
            Self::Latency => "latency",
            Self::Backlog => "backlog",
            Self::Duplicates => "duplicates",
            Self::Transactions => "transactions",
            Self::Bottleneck => "bottleneck",
            Self::Hardware => "hardware",
            Self::Backup => "backup",
        }
    }

    /// Finds the causes of this symptom, the likeliest first.
    #[must_use]
    pub fn causes(self, facts: &Facts) -> Vec<Finding> {
        match self {
            Self::Publishing => [
                nodes::publishing(facts),
                certificates::faults(facts),
                replicas::without_tolerance(facts),
                replicas::in_one_zone(facts),
                replicas::behind(facts),
                refusals::repeated(facts),
                kafka_clients::refused(facts),
                nodes::versions(facts),
                nodes::held_upgrade(facts),
                settings::converting(facts),
                schedules::failing(facts),
                schedules::time_zones(facts),
            ]
            .concat(),
            Self::Latency => nodes::latency(facts),
            Self::Backlog => [
                losses::faults(facts),
                open_transactions::faults(facts),
                consumers::backlog(facts),
                groups::lag(facts),
                groups::without_commit(facts),
                compaction::growing(facts),
                tier::blocked(facts),
                tasks::faults(facts),
                settings::unusable(facts),
                settings::risky_dead_letters(facts),
                nodes::omitted_series(facts),
                consumers::dead_letters(facts),
                owners::missing(facts),
            ]
            .concat(),
            Self::Duplicates => [consumers::duplicates(facts), groups::reading_dead_letters(facts)].concat(),
            Self::Transactions => {
                [consumers::transactions(facts), consumers::sagas(facts), open_transactions::faults(facts)].concat()
            }
            Self::Bottleneck => [refusals::reached_shares(facts), nodes::bottleneck(facts)].concat(),
            Self::Hardware => [replicas::differences(facts), tier::damaged(facts), hardware::faults(facts)].concat(),
            Self::Backup => backups::faults(facts),
        }
    }
}

impl Subject {
    fn subscription(name: &str) -> Self {
        Self::Subscription(name.to_owned())
    }

    fn found(self, rule: Rule, cause: String, remedy: impl Into<String>) -> Finding {
        Finding { rule, subject: self, cause, remedy: remedy.into() }
    }
}
