//! [`Mismatch`]: a difference between the cluster and the model.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::operations::TopicName;

/// A difference between the cluster and the model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mismatch {
    /// The kind of difference, without names or numbers. Shrinking keeps the kind, and known faults refer to it.
    pub kind: String,
    /// The topic whose events may explain the difference.
    pub(super) topic: Option<TopicName>,
    /// The topic in which a copy is missing. Its events may explain the difference too, such as a full queue.
    pub(super) destination: Option<TopicName>,
    detail: String,
}

impl Mismatch {
    pub(super) fn new(kind: &str, topic: TopicName, detail: String) -> Self {
        Self { kind: kind.to_owned(), topic: Some(topic), destination: None, detail }
    }

    pub(super) fn in_cluster(kind: &str, detail: String) -> Self {
        Self { kind: kind.to_owned(), topic: None, destination: None, detail }
    }

    /// Extends the kind, so that a known fault can require the remark.
    pub(super) fn with_remark(self, remark: &str) -> Self {
        Self { kind: format!("{}, {remark}", self.kind), ..self }
    }

    pub(super) fn with_destination(self, destination: TopicName) -> Self {
        Self { destination: Some(destination), ..self }
    }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.topic {
            Some(topic) => write!(f, "{} ({topic}: {})", self.kind, self.detail),
            None => write!(f, "{} ({})", self.kind, self.detail),
        }
    }
}
