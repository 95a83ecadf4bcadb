//! Searches the paths along which dead-letter policies pass messages from topic to topic.

use std::collections::{BTreeMap, BTreeSet};

/// The most topics that one search visits, so that checking all subscriptions takes linear time.
const TOPICS_MAX: usize = 64;

/// Searches a chain of dead-letter policies that leads from the topic `from` to the topic `to`, and returns the last
/// topic before `to` in it. `None` if no chain is found. `policies` maps each topic to the dead-letter topics of its
/// subscriptions.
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
    fn a_dead_letter_path_is_found_among_many_cycles() {
        let policies = BTreeMap::from_iter((0..40).map(|topic| (topic, BTreeSet::from_iter(0..=topic + 1))));
        assert_eq!(last_before(&policies, 0, 40), Some(39));
        assert_eq!(last_before(&policies, 0, 41), None);
    }
}
