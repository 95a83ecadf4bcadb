//! Searches the paths along which dead-letter policies pass messages from topic to topic.

use std::collections::{BTreeMap, BTreeSet};

/// The most topics that one search visits, so that checking all subscriptions takes linear time.
const TOPICS_MAX: usize = 64;

/// The last topic before `to` on a path from `from`; `None` if no path is found. `policies` has the dead-letter topics
/// of each topic's subscriptions.
pub fn last_before<T: Copy + Ord>(policies: &BTreeMap<T, BTreeSet<T>>, from: T, to: T) -> Option<T> {
    let mut reached = vec![from];
    for searched in 0..TOPICS_MAX {
        let topic = *reached.get(searched)?;
        let Some(next) = policies.get(&topic) else { continue };
        if next.contains(&to) {
            return Some(topic);
        }
        let new = next.iter().filter(|it| !reached.contains(it)).take(TOPICS_MAX - reached.len());
        reached.extend(Vec::from_iter(new));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_cycles_hide_no_path() {
        let policies = BTreeMap::from_iter((0..40).map(|topic| (topic, BTreeSet::from_iter(0..=topic + 1))));
        assert_eq!(last_before(&policies, 0, 40), Some(39));
        assert_eq!(last_before(&policies, 0, 41), None);
    }
}
