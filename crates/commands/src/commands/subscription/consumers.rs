//! The consumers in `quorate subscription get`. Each partition reports its own, so their figures are summed here.

use std::collections::BTreeMap;

use quorate_client::{Consumer, ConsumerKind, ConsumerState};
use serde::Serialize;

/// The names of the states, the worst last.
const STATES: [&str; 4] = ["unknown", "healthy", "slow", "failing"];

/// A consumer as JSON.
#[derive(Serialize)]
pub(super) struct ConsumerRow {
    #[serde(flatten)]
    identity: Identity,
    /// The worst state in any partition.
    state: &'static str,
    acknowledged_total: u64,
    failed_total: u64,
    acknowledged_per_second: f64,
    in_flight_messages: u64,
}

#[derive(Serialize, PartialEq, Eq, PartialOrd, Ord)]
struct Identity {
    kind: &'static str,
    caller: String,
    address: String,
    node_id: u64,
    name: String,
}

impl ConsumerRow {
    /// Sums the figures of the consumers that have the same identity.
    pub(super) fn merged<'a>(consumers: impl Iterator<Item = &'a Consumer>) -> Vec<Self> {
        let mut alike: BTreeMap<Identity, Vec<&Consumer>> = BTreeMap::new();
        consumers.for_each(|it| alike.entry(Identity::of(it)).or_default().push(it));
        let severity = |it: &&Consumer| match it.state {
            ConsumerState::Healthy => 1,
            ConsumerState::Slow => 2,
            ConsumerState::Failing => 3,
            _ => 0,
        };
        let row = |(identity, all): (Identity, Vec<&Consumer>)| Self {
            identity,
            state: STATES[all.iter().map(severity).max().unwrap_or(0)],
            acknowledged_total: all.iter().map(|it| it.acknowledged_total).sum(),
            failed_total: all.iter().map(|it| it.failed_total).sum(),
            acknowledged_per_second: all.iter().map(|it| it.acknowledged_per_second).sum(),
            in_flight_messages: all.iter().map(|it| it.in_flight_messages).sum(),
        };
        alike.into_iter().map(row).collect()
    }

    pub(super) fn text(&self) -> String {
        let Identity { kind, caller, address, node_id, name } = &self.identity;
        let part = |word: &str, text: &str| if text.is_empty() { String::new() } else { format!(" {word} {text}") };
        let who =
            format!("{kind}{}{} at node {node_id}{}", part("by", caller), part("from", address), part("as", name));
        if self.state == STATES[0] {
            return who;
        }
        format!(
            "{who}: {}, {:.1}/s, {} acknowledged, {} failed, {} in flight",
            self.state,
            self.acknowledged_per_second,
            self.acknowledged_total,
            self.failed_total,
            self.in_flight_messages
        )
    }
}

impl Identity {
    fn of(it: &Consumer) -> Self {
        let kind = match it.kind {
            ConsumerKind::Stream => "stream",
            ConsumerKind::Pull => "pull",
            ConsumerKind::Push => "push",
            ConsumerKind::Route => "route",
            _ => "unknown",
        };
        Self {
            kind,
            caller: it.caller.clone(),
            address: it.address.clone(),
            node_id: it.node_id,
            name: it.name.clone(),
        }
    }
}
