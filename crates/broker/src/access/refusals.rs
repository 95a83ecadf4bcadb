//! Records requests that were refused, or that a closed cluster would refuse. Operators review them before closing a
//! cluster.

use std::collections::BTreeMap;
use std::net::IpAddr;

use parking_lot::Mutex;
use quorate_model::access::Permission;
use quorate_proto::v1;

use super::caller::Credential;
use super::needs::Refusal;
use crate::platform::limits::REFUSALS_REMEMBERED;

/// Identifies a refusal: caller, permission and resource name where known, and the address of an anonymous caller.
type RefusalKey = (String, String, String, String);

/// How many callers and addresses get their own count of refused attempts. The rest share one count.
const ATTEMPTS_MAX: usize = 100;

/// The most recent refusals of this node.
#[derive(Default)]
pub(crate) struct Refusals(Mutex<RefusalLog>);

#[derive(Default)]
struct RefusalLog {
    /// The recent refusals. Repeated ones share an entry, which counts them.
    refusals: BTreeMap<RefusalKey, v1::Refusal>,
    /// Counts of refused attempts that aren't in the audit log yet.
    attempts: BTreeMap<Attempt, u64>,
}

/// A refused attempt for the audit log: an invalid key or token, or an access change without permission.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Attempt {
    /// The client's address. It is empty if the entry covers several addresses.
    pub(crate) address: String,
    /// The caller's identity. It is empty if the caller is unauthenticated.
    pub(crate) caller: String,
    /// The permission that the caller lacks; empty if unknown.
    pub(crate) permission: String,
    /// Name of the topic, subscription or key that was to be changed, or of the user whose password was wrong.
    pub(crate) name: String,
}

impl Refusals {
    /// Records a refusal for the operators' list, and counts it for the audit log if it is an [`Attempt`].
    pub(crate) fn note(&self, refusal: &Refusal, address: Option<IpAddr>, now_ms: u64) {
        let (caller, permission, name) = refusal.facts();
        self.list_only(v1::Refusal { caller, permission, name, ..Default::default() }, address, now_ms);

        let address = address.map(|address| address.to_string()).unwrap_or_default();
        let attempt = match refusal {
            Refusal::Unknown(Credential::None, _) => None,
            Refusal::Unknown(Credential::WrongPassword(Some(user)), _) => {
                Some(Attempt { address, name: user.to_string(), ..Attempt::default() })
            }
            Refusal::Unknown(..) => Some(Attempt { address, ..Attempt::default() }),
            Refusal::Denied(_, need) => {
                let is_of_access = matches!(need.permission, Permission::AccessGrant | Permission::AccessChange);
                let (caller, permission, name) = refusal.facts();
                is_of_access.then_some(Attempt { address, caller, permission, name })
            }
        };
        if let Some(attempt) = attempt {
            let attempts = &mut self.0.lock().attempts;
            let has_room = attempts.len() < ATTEMPTS_MAX || attempts.contains_key(&attempt);
            *attempts.entry(if has_room { attempt } else { Attempt::default() }).or_default() += 1;
        }
    }

    /// Records a refusal for the operators' list, by its caller, permission and name.
    pub(crate) fn list_only(&self, refusal: v1::Refusal, address: Option<IpAddr>, now_ms: u64) {
        let address = address.map(|address| address.to_string()).unwrap_or_default();
        let new = v1::Refusal { address: address.clone(), ..refusal };
        let key = key_of(&new);

        // If the list is full, the refusal that hasn't recurred for the longest time makes room.
        let known = &mut self.0.lock().refusals;
        if known.len() >= REFUSALS_REMEMBERED && !known.contains_key(&key) {
            let oldest = known.iter().min_by_key(|(_, refusal)| refusal.last_ms).map(|(key, _)| key.clone());
            oldest.map(|oldest| known.remove(&oldest));
        }
        let noted = known.entry(key).or_insert(new);
        noted.count += 1;
        noted.last_ms = now_ms;
        noted.address = address;
    }

    pub(crate) fn list(&self) -> Vec<v1::Refusal> {
        self.0.lock().refusals.values().cloned().collect()
    }

    /// Returns the counts of refused attempts since the last call, for the audit log.
    pub(crate) fn take_attempts(&self) -> BTreeMap<Attempt, u64> {
        std::mem::take(&mut self.0.lock().attempts)
    }
}

/// The key under which equal refusals are counted. The address is part of it only if the caller is unidentified.
fn key_of(refusal: &v1::Refusal) -> RefusalKey {
    let v1::Refusal { caller, permission, name, address, .. } = refusal.clone();
    let address =
        if ["key:", "jwt:", "cert:"].iter().any(|kind| caller.starts_with(kind)) { String::new() } else { address };
    (caller, permission, name, address)
}

/// The refusals of several nodes as one list, the most recent first.
pub(crate) fn merged(lists: impl IntoIterator<Item = Vec<v1::Refusal>>) -> Vec<v1::Refusal> {
    let mut all = BTreeMap::<RefusalKey, v1::Refusal>::new();
    for refusal in lists.into_iter().flatten() {
        let key = key_of(&refusal);
        let count = all.get(&key).map_or(0, |known| known.count);
        let newest =
            all.remove(&key).filter(|known| known.last_ms > refusal.last_ms).unwrap_or_else(|| refusal.clone());
        all.insert(key, v1::Refusal { count: count + refusal.count, ..newest });
    }
    let mut merged: Vec<_> = all.into_values().collect();
    merged.sort_by_key(|refusal| std::cmp::Reverse(refusal.last_ms));
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_of_all_nodes_are_counted_together() {
        let of =
            |name: &str, count, last_ms| v1::Refusal { name: name.to_owned(), count, last_ms, ..Default::default() };
        let merged = merged([vec![of("a", 2, 10), of("b", 1, 30)], vec![of("a", 3, 20)]]);
        assert_eq!(merged, [of("b", 1, 30), of("a", 5, 20)]);
    }

    #[test]
    fn failed_logins_are_counted_by_address() {
        let refusals = Refusals::default();
        for last in 0..200 {
            let address = Some(IpAddr::from([10, 0, 0, last]));
            refusals.note(&Refusal::Unknown(Credential::Unreadable, None), address, 1);
            refusals.note(&Refusal::Unknown(Credential::None, None), address, 1);
        }
        let failed = refusals.take_attempts();
        let of = |address: &str| failed[&Attempt { address: address.to_owned(), ..Attempt::default() }];
        assert_eq!((failed.len(), of("10.0.0.7"), of("")), (ATTEMPTS_MAX + 1, 1, 100));
        assert!(refusals.take_attempts().is_empty());
    }

    #[test]
    fn wrong_passwords_are_counted_by_known_user() {
        let refusals = Refusals::default();
        for user in [Some("billing"), Some("billing"), Some("shop"), None] {
            refusals.note(&Refusal::Unknown(Credential::WrongPassword(user.map(Into::into)), None), None, 1);
        }
        let of = |name: &str, count: u64| (Attempt { name: name.to_owned(), ..Attempt::default() }, count);
        assert_eq!(refusals.take_attempts(), BTreeMap::from([of("", 1), of("billing", 2), of("shop", 1)]));
    }

    #[test]
    fn repeated_refusals_share_one_entry() {
        let refusals = Refusals::default();
        for now_ms in 1..=3 {
            refusals.note(&Refusal::Unknown(Credential::None, None), None, now_ms);
        }
        assert_eq!(refusals.list(), [v1::Refusal { count: 3, last_ms: 3, ..Default::default() }]);
    }
}
