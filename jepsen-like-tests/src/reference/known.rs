//! [`KnownFaults`]: the faults that are found and not yet mended. The file `known-faults.toml` explains its fields.

use std::collections::BTreeMap;
use std::str::FromStr;

use serde::Deserialize;

use super::mismatch::Mismatch;

/// The known faults, each by the name of its saved sequence.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct KnownFaults(BTreeMap<String, KnownFault>);

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct KnownFault {
    /// The kinds of mismatch that the fault causes.
    mismatches: Vec<String>,
    /// Patterns for the events that must have happened to the topic, in this order.
    #[serde(default)]
    after: Vec<String>,
    /// Only what the cluster shows is wrong, so the model stays in step with the cluster.
    #[serde(default)]
    continues: bool,
}

/// Whether a text contains all parts of a pattern. `*` separates the parts, and `|` separates alternatives.
fn matches(pattern: &str, text: &str) -> bool {
    pattern.split('|').any(|alternative| alternative.split('*').all(|part| text.contains(part.trim())))
}

impl KnownFaults {
    /// The names of all known faults.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Finds the fault that explains a mismatch after these events, and says whether the sequence can continue. If
    /// several do, the one with the most conditions is the most specific.
    pub(super) fn explain(&self, mismatch: &Mismatch, events: &[String]) -> Option<(&str, bool)> {
        let explaining = self.0.iter().filter(|(_, fault)| {
            let mut events = events.iter();
            fault.mismatches.iter().any(|pattern| matches(pattern, &mismatch.kind))
                && fault.after.iter().all(|pattern| events.any(|event| matches(pattern, event)))
        });
        let (name, fault) = explaining.max_by_key(|(_, fault)| fault.after.len())?;
        Some((name, fault.continues))
    }
}

impl FromStr for KnownFaults {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        toml::from_str(text).map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_explains_only_its_mismatches_after_its_events_in_their_order() {
        let text =
            "[lost]\nmismatches = ['too few * jobs']\nafter = ['delete-subscription', 'update * queue=true | copy']";
        let known: KnownFaults = text.parse().expect("a valid list");
        let explains = |kind: &str, events: &[&str]| {
            let events = Vec::from_iter(events.iter().map(|event| (*event).to_owned()));
            known.explain(&Mismatch::in_cluster(kind, String::new()), &events).is_some()
        };

        assert!(explains("too few reported jobs", &["delete-subscription", "audit", "update-topic queue=true"]));
        assert!(explains("too few reported jobs", &["delete-subscription", "copy method=mirror"]));
        assert!(!explains("too many reported jobs", &["delete-subscription", "update-topic queue=true"]));
        assert!(!explains("too few reported jobs", &["update-topic queue=true", "delete-subscription"]));
        assert!(!explains("too few reported jobs", &["delete-subscription", "update-topic queue=false"]));
    }
}
