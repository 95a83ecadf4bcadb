//! Divides quotas among the nodes by their use and demand. Runs on the metadata leader.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_model::access::{Quota, QuotaScope, Resource, divide};
use quorate_model::{ClusterMap, NodeId};
use quorate_proto::internal;
use tokio::time::Instant;

use super::{from_wire, nodes, to_wire};

/// How long a node's report stays valid. Nodes report every second.
const REPORT_TIME: Duration = Duration::from_secs(3);

/// The last report of each node.
#[derive(Default)]
pub(super) struct QuotaAllocator(BTreeMap<NodeId, Report>);

struct Report {
    at: Instant,
    /// For each quota, the node's use and its unthrottled demand.
    uses: BTreeMap<QuotaScope, (Quota, Quota)>,
}

impl QuotaAllocator {
    /// Stores a node's report, and returns its shares.
    pub(super) fn answer(
        &mut self,
        map: &ClusterMap,
        request: &internal::ShareQuotasRequest,
        is_up: impl Fn(NodeId) -> bool,
    ) -> internal::ShareQuotasResponse {
        let node = NodeId::new(request.node_id);
        let uses = request.used.iter().zip(&request.wanted);
        let uses = uses.filter_map(|(used, wanted)| {
            let (scope, used) = from_wire(used)?;
            Some((scope, (used, from_wire(wanted)?.1)))
        });
        self.0.insert(node, Report { at: Instant::now(), uses: uses.collect() });
        self.0.retain(|node, report| map.nodes.contains_key(node) && report.at.elapsed() < REPORT_TIME);
        let up: Vec<NodeId> = map.nodes.keys().copied().filter(|other| *other == node || is_up(*other)).collect();
        let quotas = map.access.quotas.iter();
        let answers = quotas.map(|(scope, quota)| {
            let (share, total) = self.share(scope, quota, node, &up, nodes(map));
            (to_wire(scope, &share), to_wire(scope, &total))
        });
        let (shares, used) = answers.unzip();
        internal::ShareQuotasResponse { shares, used }
    }

    /// Returns the part of a quota that `node` may use, and how much of the quota all nodes use together.
    fn share(&self, scope: &QuotaScope, quota: &Quota, node: NodeId, up: &[NodeId], nodes: u64) -> (Quota, Quota) {
        let total = Quota::of(|resource| {
            // Ignores nodes that are down: other nodes lead their partitions now.
            let reports = self.0.iter().filter(|(node, _)| up.contains(node));
            let used = reports.filter_map(|(_, report)| report.uses.get(scope));
            used.fold(0, |sum, (used, _)| sum.saturating_add(used.get(resource)))
        });

        // A rate is divided among the nodes that are up, according to their demand.
        let place = up.iter().position(|other| *other == node);
        let rate = |resource| {
            // A node that hasn't reported takes an equal share.
            let equal = quota.get(resource) / nodes;
            let wanted = |node: &NodeId| match self.0.get(node) {
                Some(report) => report.uses.get(scope).map_or(0, |(_, wanted)| wanted.get(resource)),
                None => equal,
            };
            let shares = divide(quota.get(resource), &up.iter().map(wanted).collect::<Vec<u64>>());
            place.and_then(|place| shares.get(place).copied()).unwrap_or(equal)
        };

        // A node keeps its connections, and gets an equal part of the unused ones. Other limits aren't divided.
        let share = Quota::of(|resource| match resource {
            Resource::In | Resource::Out | Resource::Requests => rate(resource),
            Resource::Connections => {
                let own = self.0.get(&node).and_then(|report| report.uses.get(scope));
                let own = own.map_or(0, |(used, _)| used.get(resource));
                own + quota.get(resource).saturating_sub(total.get(resource)).div_ceil(nodes)
            }
            Resource::Storage
            | Resource::Topics
            | Resource::Partitions
            | Resource::Subscriptions
            | Resource::Schemas => quota.get(resource),
        });
        (share, total)
    }
}
