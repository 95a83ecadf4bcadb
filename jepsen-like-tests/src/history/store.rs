//! The operations of the `store` workload. Every value is a number that is put only once.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// An operation on a key-value store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StoreAction {
    /// An operation on one key.
    Value {
        /// The key.
        key: String,
        /// The operation.
        operation: ValueOperation,
    },
    /// Builds a table from a listing, a watch or a read of the log.
    Table {
        /// How it was built.
        source: String,
        /// Whether it was complete after the last write.
        is_final: bool,
        /// The values; known after `ok`.
        values: BTreeMap<String, u64>,
    },
    /// In the end: the number of finished rewrites of the store.
    Rewrites(u64),
}

/// An operation on a key as a register. `None` stands for no value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ValueOperation {
    /// Puts or deletes.
    Set(Option<u64>),
    /// Puts or deletes the second value if the key has the first.
    Swap(Option<u64>, Option<u64>),
    /// The result of a swap that found another value than this one.
    Differs(Option<u64>),
    /// Gets; the value is known after `ok`.
    Get(Option<u64>),
}

impl StoreAction {
    /// Its name in a report.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Value { operation: ValueOperation::Set(_), .. } => "put or delete",
            Self::Value { operation: ValueOperation::Swap(..) | ValueOperation::Differs(_), .. } => "compare-and-set",
            Self::Value { operation: ValueOperation::Get(_), .. } => "get",
            Self::Table { .. } => "table",
            Self::Rewrites(_) => "count of rewrites",
        }
    }
}
