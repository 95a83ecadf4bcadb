//! Chooses the node for a request, as a pure function of the known leader and the open connections.

/// The candidate nodes for a request. Addresses are `host:port`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidates<'a> {
    /// The partition's leader, where known.
    pub(crate) leader: Option<&'a str>,
    /// The address of a seed node, which is a node whose cluster map this client watches.
    pub(crate) seed: Option<&'a str>,
    /// All known addresses: first the configured ones, then those of the map.
    pub(crate) others: &'a [&'a str],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Choice<'a> {
    /// The leader itself.
    Direct(&'a str),
    /// A node that passes the request on.
    Forwarded(&'a str),
}

impl<'a> Candidates<'a> {
    /// Chooses the leader if this client can reach it, and otherwise any reachable node. So one reachable node is
    /// enough, whatever addresses the other nodes advertise.
    pub(crate) fn choose(self, is_up: impl Fn(&str) -> bool) -> Option<Choice<'a>> {
        // `is_up` also starts dialling, so call it for the leader even if the request is forwarded this time.
        if let Some(leader) = self.leader.filter(|leader| is_up(leader)) {
            return Some(Choice::Direct(leader));
        }
        let forwarders = self.seed.into_iter().chain(self.others.iter().copied());
        forwarders.into_iter().find(|address| is_up(address)).map(Choice::Forwarded)
    }
}

#[cfg(test)]
mod tests {
    use super::{Candidates, Choice};

    const OTHERS: &[&str] = &["a", "b", "c"];

    #[test]
    fn requests_go_directly_to_a_reachable_leader() {
        let candidates = Candidates { leader: Some("b"), seed: Some("a"), others: OTHERS };
        assert_eq!(candidates.choose(|_| true), Some(Choice::Direct("b")));
    }

    #[test]
    fn requests_go_through_the_seed_node_if_the_leader_is_unreachable() {
        let candidates = Candidates { leader: Some("b"), seed: Some("a"), others: OTHERS };
        assert_eq!(candidates.choose(|address| address != "b"), Some(Choice::Forwarded("a")));
    }

    #[test]
    fn without_a_known_leader_any_reachable_node_forwards() {
        let candidates = Candidates { leader: None, seed: Some("a"), others: OTHERS };
        assert_eq!(candidates.choose(|address| address == "c"), Some(Choice::Forwarded("c")));
        assert_eq!(candidates.choose(|_| false), None);
    }
}
