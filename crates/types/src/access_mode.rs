//! [`AccessMode`]: whether a cluster is open, observed or closed.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Whether a cluster enforces access control.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum AccessMode {
    /// Access control is off: no caller needs a key.
    #[default]
    Open,
    /// Permissive: all requests are served, and those that `Closed` would reject are counted and listed.
    Observed,
    /// Access control is enforced: callers need credentials and a matching grant.
    Closed,
}

impl AccessMode {
    /// All modes.
    pub const ALL: [AccessMode; 3] = [AccessMode::Open, AccessMode::Observed, AccessMode::Closed];

    /// The mode's name.
    pub const fn as_str(self) -> &'static str {
        match self {
            AccessMode::Open => "open",
            AccessMode::Observed => "observed",
            AccessMode::Closed => "closed",
        }
    }
}

impl fmt::Display for AccessMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for AccessMode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = AccessMode::ALL.into_iter().find(|mode| mode.as_str() == text);
        found.ok_or_else(|| {
            format!("{text:?} is no mode; expected {}", AccessMode::ALL.map(AccessMode::as_str).join(", "))
        })
    }
}
