//! The properties that every history must satisfy, one per file, and the coverage check.
//!
//! A checker lists the violations of its property. A run without violations *passes* only if it reached its planned
//! coverage. Otherwise its verdict is *unknown*.

mod aborted;
mod attempts;
mod audited;
mod available;
mod conserved;
mod consistent;
mod contiguous;
mod coverage;
mod dead_acknowledged;
mod dead_once;
mod dead_tried;
mod delivered;
mod deliveries;
mod duplicate;
mod early;
mod ended;
mod expired;
mod invariants;
mod kafka;
mod key_order;
mod linearizable;
mod lost;
mod operations;
mod order;
mod outstanding;
mod phantom;
mod progress;
mod realtime;
mod recreated;
mod redelivered;
mod refused;
mod registers;
mod replicas;
mod resources;
mod rolled_back;
mod sagas;
mod schedules;
#[cfg(test)]
pub(crate) mod script;
mod settled;
mod stale;
mod store;
mod streams;
mod timeline;
mod torn;
mod trimmed;
mod unbroken;
mod unwanted;

use std::fmt;

pub use coverage::Expected;
pub use deliveries::{Deliveries, Delivery};
pub use operations::{Operations, Publish, Read};
pub use outstanding::Outstanding;
pub use replicas::{GroupLogs, LogLine};

use crate::history::History;

/// A property's description, and the function that lists its violations.
type Property = (&'static str, fn(&Operations<'_>) -> Vec<String>);

/// Every property of a history.
const PROPERTIES: [Property; 23] = [
    ("lost write: what was acknowledged is there in the end", lost::check),
    ("phantom read: what is read was sent", phantom::check),
    ("aborted read: what failed is never read", aborted::check),
    ("duplicate: a message has one place", duplicate::check),
    ("inconsistent offsets: a place has one message", consistent::check),
    ("hole: a read from the log start skips and repeats no offset", contiguous::check),
    ("order: messages of one publisher keep their order within a partition", order::check),
    ("real time: what is published after an acknowledgement goes behind it", realtime::check),
    ("stale read: a read sees what was acknowledged before it began", stale::check),
    ("rollback: what was read stays", rolled_back::check),
    ("trimmed too much: retention leaves what it promises", trimmed::check),
    ("phantom delivery: what is delivered was sent", delivered::check),
    ("early: nothing is delivered before its time", early::check),
    ("expired: nothing is delivered after its time", expired::check),
    ("unwanted: nothing is delivered that the filter doesn't match", unwanted::check),
    ("redelivered: what is settled is never delivered again", redelivered::check),
    ("attempts: their number never goes down", attempts::check),
    ("key order: messages of one key are delivered one after another", key_order::check),
    ("dead letter twice: what is given up is in the dead-letter topic once", dead_once::check),
    ("dead and acknowledged: what is acknowledged is no dead letter", dead_acknowledged::check),
    ("dead too early: a dead letter was sent, wanted, and tried often enough", dead_tried::check),
    ("unending: every request ends within its deadline", ended::check),
    ("stuck: partitions make progress once the faults are over", progress::check),
];

/// The result of checking a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing contradicts any property, and the run covered what it should.
    Pass,
    /// The run lacks this coverage.
    Unknown(Vec<String>),
    /// A property doesn't hold.
    Fail(Vec<Violation>),
}

/// A property that doesn't hold, with the evidence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The property.
    pub property: &'static str,
    /// What contradicts it, each in a sentence.
    pub evidence: Vec<String>,
}

/// Evidence shown per property; the rest is counted.
const EVIDENCE_SHOWN: usize = 8;

/// Checks a history against all properties.
#[must_use]
pub fn judge(history: &History) -> Verdict {
    let operations = Operations::of(history);
    let of_history = PROPERTIES.iter().map(|(property, check)| (*property, check(&operations)));
    let others = [
        (
            "available: while a majority is undisturbed, every partition acknowledges",
            available::check(history, &operations),
        ),
        (
            "unsettled: in every subscription all that it wants ends acknowledged, as a dead letter, or expired",
            settled::check(history, &operations),
        ),
        ("uncounted: a subscription's counters add up to its messages", conserved::check(history, &operations)),
        ("broken: no node gives up", unbroken::check(history)),
        ("refused: no client lacks an API key or a right", refused::check(history)),
        ("registers: topics are made, changed and removed in one order", registers::check(history)),
        (
            "recreated: a topic has all that was published to it, and nothing of its predecessors",
            recreated::check(history),
        ),
        ("torn: a transaction is in all of its topics once, or in none", torn::check(history)),
        ("streams: versions are linearizable", streams::check(history)),
        ("values: the keys of a store are linearizable", store::check_values(history)),
        ("tables: readers and watchers of a compacted topic get its last values", store::check_tables(history)),
        ("sagas: each ends completed or compensated, and no action follows a compensation", sagas::check(history)),
        ("occurrences: a schedule publishes each once, or counts it as missed", schedules::check_occurrences(history)),
        (
            "cancellations: a message is cancelled or done, as its cancellation was answered",
            schedules::check_reminders(history, operations.clocks_were_set),
        ),
        ("kafka errors: a client gets only errors that it recovers from", kafka::errors(history)),
        ("kafka transactions: readers see all of a committed one, and nothing of others", kafka::transactions(history)),
        ("kafka offsets: a group has its last commit, and none of a fenced member", kafka::offsets(history)),
        ("audit: the audit log has every change once, and revoked keys open nothing", audited::check(history)),
        ("invariants: Raft's hold at every moment", invariants::check(history)),
        (
            "replicas: all replicas of a group hold the same log, and make the same state of it",
            replicas::check(history),
        ),
        ("resources: no node panics or uses more than it should", resources::check(history)),
    ];

    let violations: Vec<Violation> = of_history
        .chain(others)
        .filter(|(_, evidence)| !evidence.is_empty())
        .map(|(property, evidence)| Violation { property, evidence })
        .collect();
    if !violations.is_empty() {
        return Verdict::Fail(violations);
    }

    let missing = coverage::missing(history, &operations);
    if missing.is_empty() { Verdict::Pass } else { Verdict::Unknown(missing) }
}

impl fmt::Display for Verdict {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pass => write!(out, "pass"),
            Self::Unknown(missing) => {
                write!(out, "unknown")?;
                missing.iter().try_for_each(|what| write!(out, "\n  not covered: {what}"))
            }
            Self::Fail(violations) => {
                write!(out, "fail")?;
                for Violation { property, evidence } in violations {
                    write!(out, "\n  {property}")?;
                    for line in evidence.iter().take(EVIDENCE_SHOWN) {
                        write!(out, "\n    {line}")?;
                    }
                    if evidence.len() > EVIDENCE_SHOWN {
                        write!(out, "\n    and {} more", evidence.len() - EVIDENCE_SHOWN)?;
                    }
                }
                Ok(())
            }
        }
    }
}
