//! The description of one setting.

use super::VARIABLE_PREFIX;

/// One setting.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    /// `section.key`, as in the file and in `--set section.key=value`.
    pub name: &'static str,
    /// The type of its value.
    pub kind: Kind,
    /// The default value; `None` if the setting is required.
    pub default: Option<&'static str>,
    /// The description, printed above the key in the configuration template.
    pub about: &'static str,
}

/// The type of a setting's value.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// Any text; empty counts as absent.
    Text,
    /// `host:port`; empty counts as absent.
    Address,
    /// An integer within `min..=max`. Keys that end in `_bytes` or `_ms` also accept values with a unit, such as
    /// `64MiB` and `15min`.
    Integer {
        /// Smallest accepted value.
        min: u64,
        /// Largest accepted value.
        max: u64,
    },
    /// A memory size. `auto` takes a share of `limits.memory_bytes`. An explicit size within `min..=max` is in
    /// addition to that budget.
    Share {
        /// The share of `limits.memory_bytes` that `auto` takes, as numerator and denominator.
        fraction: (u64, u64),
        /// Smallest accepted value.
        min: u64,
        /// Largest accepted value.
        max: u64,
    },
    /// One of a few words.
    Choice(&'static [&'static str]),
    /// `NODE_ID=host:port`, several separated by commas; an array of strings in the file.
    Voters,
}

impl Key {
    /// The environment variable that sets it: `QUORATE_<SECTION>_<KEY>`.
    #[must_use]
    pub fn variable(&self) -> String {
        format!("{VARIABLE_PREFIX}{}", self.name.replace('.', "_").to_uppercase())
    }

    /// The part before the dot.
    #[must_use]
    pub fn section(&self) -> &'static str {
        self.name.split_once('.').map_or(self.name, |(section, _)| section)
    }

    /// The part after the dot.
    #[must_use]
    pub fn field(&self) -> &'static str {
        self.name.split_once('.').map_or(self.name, |(_, field)| field)
    }
}
