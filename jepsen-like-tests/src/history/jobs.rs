//! The operations of the `mixed` workload. A job's name is unique, and begins with the letter of its kind.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// A setting or an operation that a run may combine with others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Feature {
    /// The first subscription takes only one kind of jobs.
    Filter,
    /// A second subscription takes another kind.
    SecondSubscription,
    /// A route forwards a third kind to the next queue.
    Route,
    /// Subscriptions and the route are deleted, and created again without a start.
    Recreate,
    /// Subscriptions seek to the start and to the end.
    Seek,
    /// Jobs have priorities and delays. Some aren't due during the run.
    Delay,
    /// Jobs expire.
    Expiry,
    /// Jobs are deleted.
    Delete,
    /// Deleted data is erased.
    Erase,
    /// Workers give jobs up, and those are redriven.
    DeadLetter,
    /// Workers acknowledge jobs in transactions that publish to the next queue.
    Transaction,
    /// The queue keeps its unhandled jobs.
    Keep,
    /// The queue has a limit.
    Limit,
    /// A compacted topic gets values, which are compacted and deleted.
    Table,
    /// A backup runs with stalls, and is restored.
    Backup,
    /// A mirror runs with interruptions, and is promoted.
    Mirror,
}

impl Feature {
    /// Every feature.
    pub const ALL: [Self; 16] = [
        Self::Filter,
        Self::SecondSubscription,
        Self::Route,
        Self::Recreate,
        Self::Seek,
        Self::Delay,
        Self::Expiry,
        Self::Delete,
        Self::Erase,
        Self::DeadLetter,
        Self::Transaction,
        Self::Keep,
        Self::Limit,
        Self::Table,
        Self::Backup,
        Self::Mirror,
    ];

    /// Every pair of these features, the lesser one first.
    #[must_use]
    pub fn pairs(features: &BTreeSet<Self>) -> BTreeSet<(Self, Self)> {
        features.iter().flat_map(|first| features.range(first..).skip(1).map(|second| (*first, *second))).collect()
    }
}

/// A topic of the workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobTopic {
    /// The queue that publishers write to.
    First,
    /// The queue that gets the routed jobs, and the results of transactions.
    Next,
    /// The dead-letter topic of the first queue.
    Failed,
}

/// An operation on jobs. Without a topic, it concerns the first queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobAction {
    /// A feature has had its effect.
    Used(Feature),
    /// Publishes a job.
    Publish {
        /// The job.
        job: String,
        /// Whether it is due during the run.
        is_due: bool,
        /// Whether it may expire during the run.
        expires: bool,
    },
    /// A worker has received a job.
    Delivered(JobTopic, String),
    /// Acknowledges a job, or gives it up.
    Handle {
        /// The job's topic.
        topic: JobTopic,
        /// The job.
        job: String,
        /// The topic to which this moves it.
        successor: Option<JobTopic>,
    },
    /// Deletes a job. It is `ok` only if this request has deleted it.
    Delete(String),
    /// Creates a subscription or a route without a start. `None` takes all kinds.
    Subscribe(String, Option<char>),
    /// Deletes it.
    Unsubscribe(String),
    /// Seeks to the end.
    Skip,
    /// Redrives dead letters.
    Redrive,
    /// In the end: the queue has refused a job at this limit, although its workers had nothing to do.
    Refused(u64),
    /// In the end: the content of a topic that has no subscription any more.
    Stored {
        /// The topic.
        topic: JobTopic,
        /// Its jobs.
        jobs: Vec<String>,
        /// Its counter of removed jobs that nobody had handled.
        counted: u64,
    },
    /// In the end: the jobs that a new subscription without a start has then received.
    Recovered(Vec<String>),
    /// Puts a value into the table, as `KEY=VALUE`.
    Put(String),
    /// The table has had these values, each as `KEY=VALUE`. Recorded before and after each change.
    Table(Vec<String>),
    /// A backup's run or a mirror's sync. If it is `ok`, the copy claims to have all that was acknowledged before it.
    Copy(Feature),
    /// That kind of copy reads no more from its source.
    CopyEnded(Feature),
    /// The content of that copy, after its restore or promotion.
    Copied(Feature, Box<Copied>),
}

/// The contents of a backup or a mirror, as clients have read them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copied {
    /// The jobs that the first queue has stored.
    pub stored: BTreeSet<String>,
    /// Whether that queue has a subscription or a route.
    pub has_subscription: bool,
    /// The jobs that its subscriptions have delivered.
    pub delivered: BTreeSet<String>,
    /// The jobs in the next queue and in the dead-letter topic.
    pub moved: BTreeSet<String>,
    /// The values of the table, each as `KEY=VALUE`.
    pub table: Vec<String>,
}

impl JobAction {
    /// Its name in a report.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Used(_) => "use of a feature",
            Self::Publish { .. } => "publish",
            Self::Delivered(..) => "delivery",
            Self::Handle { successor: None, .. } => "ack",
            Self::Handle { successor: Some(JobTopic::Failed), .. } => "dead letter",
            Self::Handle { .. } => "transaction",
            Self::Delete(_) => "deletion",
            Self::Subscribe(..) | Self::Unsubscribe(_) => "change of subscriptions",
            Self::Skip => "seek to the end",
            Self::Redrive => "redrive",
            Self::Refused(_) => "refusal",
            Self::Stored { .. } | Self::Recovered(_) => "read of results",
            Self::Put(_) => "put",
            Self::Table(_) => "read of the table",
            Self::Copy(_) | Self::CopyEnded(_) => "copy",
            Self::Copied(..) => "read of a copy",
        }
    }
}
