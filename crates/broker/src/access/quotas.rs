//! Quotas: this node's share of each quota, and how much of it callers use.
//!
//! A request is charged after it is accepted, so that a message larger than one second's share still passes. While the
//! balance is negative, streams are delayed and other requests are refused. [`allocator`] divides the quotas among the
//! nodes.

pub(crate) mod allocator;
pub(crate) mod exchange;
mod meter;
mod throttle;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message;
use quorate_model::access::{Quota, QuotaScope, Resource};
use quorate_model::{ClusterMap, NodeId};
use quorate_proto::{internal, v1};

use self::allocator::QuotaAllocator;
use self::meter::{Meter, as_f64, as_u64};
use self::throttle::THROTTLE_MAX;
use super::caller::Caller;
use crate::net::connections::Connection;
use crate::platform::error::ApiError;

pub(crate) use self::throttle::Throttle;

/// The longest delay of a stream before its quotas are checked again.
const DELAY_MAX: Duration = Duration::from_secs(1);

/// This node's meter for each quota of the cluster.
#[derive(Default)]
pub(crate) struct Quotas {
    meters: Mutex<BTreeMap<QuotaScope, Arc<Meter>>>,
    /// Divides the quotas among the nodes. It is used only while this node leads the metadata group.
    allocator: Mutex<QuotaAllocator>,
}

/// The quotas that limit a request, and the throttle of its connection.
#[derive(Clone, Default)]
pub(crate) struct Meters(Vec<Arc<Meter>>, Option<Arc<Throttle>>);

impl Meters {
    /// Admits a request, unless one of its quotas is exhausted. `spends` is the main resource that it will use.
    pub(crate) fn begin(&self, connection: Option<&Connection>, spends: Option<Resource>) -> Result<(), ApiError> {
        if let Some(connection) = connection {
            self.0.iter().try_for_each(|meter| meter.connect(connection))?;
        }
        self.check(Resource::Requests)?;
        if let Some(resource) = spends {
            self.check(resource)?;
        }
        self.charge(Resource::Requests, 1);
        Ok(())
    }

    /// Fails while the balance of a resource is negative. A throttled connection may have a debt of up to
    /// [`THROTTLE_MAX`]; without that limit, a client could evade its pauses by reconnecting.
    pub(crate) fn check(&self, resource: Resource) -> Result<(), ApiError> {
        let debts = self.0.iter().filter_map(|meter| Some((meter.debt(resource)?, meter)));
        let Some((delay, meter)) = debts.max_by_key(|(delay, _)| *delay) else { return Ok(()) };
        if let Some(throttle) = &self.1 {
            if delay <= THROTTLE_MAX {
                return Ok(());
            }
            throttle.note(meter, resource);
        }
        let limit = meter.lock().quota.get(resource);
        let how = match resource {
            Resource::In => format!("at most {limit} bytes may be published per second"),
            Resource::Out => format!("at most {limit} bytes may be read per second"),
            _ => format!("at most {limit} requests may be made per second"),
        };
        // The node's share may be larger a second later.
        Err(meter.exhausted(resource, &how).after(delay.min(DELAY_MAX)))
    }

    /// Fails if a storage quota is exceeded.
    pub(crate) fn check_storage(&self) -> Result<(), ApiError> {
        self.check_storage_for(0)
    }

    /// Fails if a storage quota would be exceeded with `bytes` more.
    pub(crate) fn check_storage_for(&self, bytes: u64) -> Result<(), ApiError> {
        let full = self.0.iter().find_map(|meter| {
            let state = meter.lock();
            let limit = state.quota.get(Resource::Storage);
            let used = state.total.get(Resource::Storage);
            (limit > 0 && used.saturating_add(bytes) >= limit).then_some((meter, limit, used))
        });
        let Some((meter, limit, used)) = full else { return Ok(()) };
        let more = if bytes > 0 { format!(", the blob has {bytes}") } else { String::new() };
        let how = format!("its topics store {used} bytes{more}, and the limit is {limit}");
        Err(meter.exhausted(Resource::Storage, &how).after(DELAY_MAX))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Charges messages that are about to be published. Fails if a storage quota is exceeded.
    pub(crate) fn charge_message(&self, request: &impl Message) -> Result<(), ApiError> {
        if !self.is_empty() {
            self.check_storage()?;
            self.charge(Resource::In, request.encoded_len());
        }
        Ok(())
    }

    pub(crate) fn charge(&self, resource: Resource, amount: usize) {
        let amount = u64::try_from(amount).unwrap_or(u64::MAX);
        self.0.iter().for_each(|meter| meter.lock().charge(resource, amount));
        if let Some(throttle) = &self.1 {
            self.0.iter().for_each(|meter| throttle.note(meter, resource));
        }
    }

    /// How much of a resource may be used within the next second. Returns `None` if no quota limits it.
    pub(crate) fn room(&self, resource: Resource) -> Option<u64> {
        self.0.iter().filter_map(|meter| meter.room(resource)).min()
    }

    /// How long to wait before calling [`Meters::room`] again.
    pub(crate) fn pause(&self, resource: Resource) -> Duration {
        self.delay(resource).unwrap_or(DELAY_MAX)
    }

    /// How long a stream has to wait until it may use more. At most a second, because shares change.
    pub(crate) fn delay(&self, resource: Resource) -> Option<Duration> {
        self.0.iter().filter_map(|meter| meter.debt(resource)).max().map(|delay| delay.min(DELAY_MAX))
    }
}

/// Bytes for several topics that have passed the quota check but aren't charged yet.
#[derive(Default)]
#[must_use]
pub(crate) struct Charges(Vec<(Meters, usize)>);

impl Charges {
    pub(crate) fn charge(self) {
        self.0.iter().for_each(|(meters, bytes)| meters.charge(Resource::In, *bytes));
    }
}

impl Quotas {
    /// Checks the quotas of a caller and of each topic for messages of these sizes.
    pub(crate) fn publishing<'a>(
        &self,
        map: &ClusterMap,
        caller: &Caller,
        messages: impl Iterator<Item = (&'a str, usize)>,
    ) -> Result<Charges, ApiError> {
        if map.access.quotas.is_empty() {
            return Ok(Charges::default());
        }
        let mut topics: BTreeMap<&str, usize> = BTreeMap::new();
        messages.for_each(|(topic, bytes)| *topics.entry(topic).or_default() += bytes);
        let allowed = |(topic, bytes)| {
            let meters = self.on(map, caller, [topic]);
            meters.check(Resource::In).and_then(|()| meters.check_storage()).map(|()| (meters, bytes))
        };
        topics.into_iter().map(allowed).collect::<Result<_, _>>().map(Charges)
    }

    /// The quotas that apply to a caller and these resource names.
    pub(crate) fn on<'a>(&self, map: &ClusterMap, caller: &Caller, names: impl IntoIterator<Item = &'a str>) -> Meters {
        if map.access.quotas.is_empty() {
            return Meters::default();
        }
        let quotas = map.access.quotas_on(&caller.identities(map), names);
        if quotas.is_empty() {
            return Meters::default();
        }
        let nodes = nodes(map);
        let mut meters = self.meters.lock();
        let found = quotas.into_iter().map(|(scope, quota)| meter(&mut meters, scope, quota, nodes));
        Meters(found.collect(), caller.throttle.clone())
    }

    /// Reports this node's use since the last report, and how much it would use without quotas. `stored` contains, for
    /// each scope, the bytes of the partitions that this node leads.
    pub(crate) fn report(
        &self,
        map: &ClusterMap,
        node: NodeId,
        since: Duration,
        stored: &BTreeMap<QuotaScope, u64>,
    ) -> internal::ShareQuotasRequest {
        let mut meters = self.meters.lock();
        // The meter of a deleted quota stays while it counts connections, because the quota may be set again.
        meters.retain(|scope, meter| map.access.quotas.contains_key(scope) || meter.lock().connections > 0);
        let nodes = nodes(map);
        let mut used = Vec::new();
        let mut wanted = Vec::new();
        for (scope, quota) in &map.access.quotas {
            let meter = meter(&mut meters, scope, quota, nodes);
            let mut state = meter.lock();
            let per_second = |units: u64| as_u64(as_f64(units) / since.as_secs_f64().max(0.001));
            let mut uses = Quota::default();
            let mut wants = Quota::default();
            for (rate, resource) in state.rates.iter_mut().zip(Resource::RATES) {
                let use_ = per_second(std::mem::take(&mut rate.used));
                uses.set(resource, use_);
                // Asks for 25 % headroom, so that a caller's rate can grow before the next share arrives.
                let more = if std::mem::take(&mut rate.is_short) { u64::MAX } else { use_.saturating_add(use_ / 4) };
                wants.set(resource, more);
            }
            uses.set(Resource::Connections, state.connections);
            uses.set(Resource::Storage, stored.get(scope).copied().unwrap_or_default());
            used.push(to_wire(scope, &uses));
            wanted.push(to_wire(scope, &wants));
        }
        internal::ShareQuotasRequest { node_id: node.get(), used, wanted }
    }

    /// Applies the shares that the metadata leader has assigned to this node.
    pub(crate) fn take(&self, map: &ClusterMap, answer: &internal::ShareQuotasResponse) {
        let mut meters = self.meters.lock();
        let nodes = nodes(map);
        for (share, total) in answer.shares.iter().zip(&answer.used) {
            let Some((scope, share)) = from_wire(share) else { continue };
            let (Some(quota), Some((_, total))) = (map.access.quotas.get(&scope), from_wire(total)) else { continue };
            let meter = meter(&mut meters, &scope, quota, nodes);
            let mut state = meter.lock();
            for (rate, resource) in state.rates.iter_mut().zip(Resource::RATES) {
                rate.set_share(share.get(resource));
            }
            state.connections_max = share.get(Resource::Connections);
            state.total = total;
        }
    }

    /// Falls back to an equal share of every quota, when the metadata leader doesn't answer.
    pub(crate) fn share_equally(&self, map: &ClusterMap) {
        let nodes = nodes(map);
        for meter in self.meters.lock().values() {
            meter.lock().share_equally(nodes);
        }
    }

    /// Computes the part of each quota that the reporting node may use. Runs on the metadata leader.
    pub(crate) fn share(
        &self,
        map: &ClusterMap,
        request: &internal::ShareQuotasRequest,
        is_up: impl Fn(NodeId) -> bool,
    ) -> internal::ShareQuotasResponse {
        self.allocator.lock().answer(map, request, is_up)
    }

    /// Returns the cluster's quotas, and in the same order how much of each is in use.
    pub(crate) fn show(&self, map: &ClusterMap) -> (Vec<v1::Quota>, Vec<v1::Quota>) {
        let meters = self.meters.lock();
        let total = |scope: &QuotaScope| {
            let mut total = meters.get(scope).map(|meter| meter.lock().total.clone()).unwrap_or_default();
            if let QuotaScope::Names(names) = scope {
                Resource::COUNTS.into_iter().for_each(|resource| total.set(resource, map.count(names, resource)));
            }
            total
        };
        let quotas = map.access.quotas.iter();
        quotas.map(|(scope, quota)| (to_wire(scope, quota), to_wire(scope, &total(scope)))).unzip()
    }
}

/// The meter of a quota, updated to the current limits.
fn meter(meters: &mut BTreeMap<QuotaScope, Arc<Meter>>, scope: &QuotaScope, quota: &Quota, nodes: u64) -> Arc<Meter> {
    let Some(meter) = meters.get(scope) else {
        let meter = Arc::new(Meter::new(scope, quota, nodes));
        meters.insert(scope.clone(), Arc::clone(&meter));
        return meter;
    };
    let mut state = meter.lock();
    state.adopt(quota, nodes);
    drop(state);
    Arc::clone(meter)
}

fn nodes(map: &ClusterMap) -> u64 {
    u64::try_from(map.nodes.len()).unwrap_or(u64::MAX).max(1)
}

/// Converts quota amounts to protobuf.
pub(crate) fn to_wire(scope: &QuotaScope, amounts: &Quota) -> v1::Quota {
    let of = |resource| Some(amounts.get(resource));
    v1::Quota {
        scope: scope.to_string(),
        in_bytes_per_second: of(Resource::In),
        out_bytes_per_second: of(Resource::Out),
        requests_per_second: of(Resource::Requests),
        connections: of(Resource::Connections),
        storage_bytes: of(Resource::Storage),
        topics: of(Resource::Topics),
        partitions: of(Resource::Partitions),
        subscriptions: of(Resource::Subscriptions),
        schemas: of(Resource::Schemas),
    }
}

/// The amounts in a protobuf quota with their field names, in the order of [`Resource::ALL`].
pub(crate) fn amounts(quota: &v1::Quota) -> [(Resource, &'static str, Option<u64>); Resource::ALL.len()] {
    [
        (Resource::In, "in_bytes_per_second", quota.in_bytes_per_second),
        (Resource::Out, "out_bytes_per_second", quota.out_bytes_per_second),
        (Resource::Requests, "requests_per_second", quota.requests_per_second),
        (Resource::Connections, "connections", quota.connections),
        (Resource::Storage, "storage_bytes", quota.storage_bytes),
        (Resource::Topics, "topics", quota.topics),
        (Resource::Partitions, "partitions", quota.partitions),
        (Resource::Subscriptions, "subscriptions", quota.subscriptions),
        (Resource::Schemas, "schemas", quota.schemas),
    ]
}

/// Reads the amounts that another node sent; `None` if the scope can't be read.
fn from_wire(quota: &v1::Quota) -> Option<(QuotaScope, Quota)> {
    let mut known = Quota::default();
    for (resource, _, amount) in amounts(quota) {
        known.set(resource, amount.unwrap_or_default());
    }
    Some((quota.scope.parse().ok()?, known))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use quorate_model::{MetaCommand, NodeInfo, Reason};
    use tokio::time::Instant;

    use super::*;

    /// The size of each test message. With `PAUSE` it sets the rate of an unthrottled caller.
    const MESSAGE: usize = 20_000;
    const PAUSE: Duration = Duration::from_millis(5);

    fn map(scope: &str, resource: Resource, limit: u64) -> ClusterMap {
        use quorate_model::{AccessChange, AccessCommand, MetaMachine, NodeCommand};
        let mut machine = MetaMachine::new();
        for node in (1..=3).map(NodeId::new) {
            let info = NodeInfo {
                client_address: format!("n{node}:1"),
                peer_address: format!("n{node}:2"),
                store_id: node.get(),
                zone: String::new(),
                level: quorate_model::level::FEATURE_LEVEL,
            };
            machine.apply(MetaCommand::Node(NodeCommand::Register { node, info }));
        }
        let change = AccessChange::SetQuota { scope: scope.parse().unwrap(), limits: vec![(resource, limit)] };
        machine.apply(MetaCommand::Access(AccessCommand { by: Vec::new(), change }));
        machine.cluster_map()
    }

    /// Publishes as fast as the quota allows for 30 s, and returns the bytes per second. `busy` returns the nodes that
    /// get traffic in a given second.
    async fn published(map: &ClusterMap, busy: impl Fn(u64) -> Vec<usize>) -> u64 {
        let nodes: [Quotas; 3] = Default::default();
        let mut bytes = 0;
        for second in 0..30 {
            let until = Instant::now() + Duration::from_secs(1);
            while Instant::now() < until {
                for node in busy(second) {
                    let meters = nodes[node].on(map, &Caller::default(), ["orders"]);
                    if meters.begin(None, Some(Resource::In)).is_ok() {
                        meters.charge(Resource::In, MESSAGE);
                        bytes += MESSAGE;
                    }
                }
                tokio::time::sleep(PAUSE).await;
            }
            for (node, number) in nodes.iter().zip(1..) {
                let report = node.report(map, NodeId::new(number), Duration::from_secs(1), &BTreeMap::new());
                node.take(map, &nodes[0].share(map, &report, |_| true));
            }
        }
        u64::try_from(bytes).unwrap() / 30
    }

    #[tokio::test(start_paused = true)]
    async fn a_rate_quota_limits_the_combined_traffic_of_all_nodes() {
        let map = map("orders", Resource::In, 1_000_000);
        let everywhere = published(&map, |_| vec![0, 1, 2]).await;
        let at_one = published(&map, |_| vec![1]).await;
        let moving = published(&map, |second| vec![usize::try_from(second / 10).unwrap()]).await;
        // When the traffic moves, the new node has to wait for its share.
        for (rate, least) in [(everywhere, 900_000), (at_one, 900_000), (moving, 800_000)] {
            assert!((least..1_100_000).contains(&rate), "{everywhere} {at_one} {moving} B/s");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_message_above_the_rate_quota_is_accepted_and_throttles_the_next_one() {
        let map = map("*", Resource::In, 3_000);
        let quotas = Quotas::default();
        let meters = quotas.on(&map, &Caller::default(), ["orders"]);
        meters.begin(None, Some(Resource::In)).unwrap();
        meters.charge(Resource::In, 10_000);
        let refused = meters.begin(None, Some(Resource::In)).unwrap_err();
        assert_eq!(refused.reason(), Reason::RateLimited);
        assert_eq!(refused.message(), "the quota of * is used up: at most 3000 bytes may be published per second");
        assert_eq!(meters.delay(Resource::In), Some(DELAY_MAX));
        meters.begin(None, None).unwrap();
        // A node's share is 1,000 bytes per second.
        tokio::time::sleep(Duration::from_millis(9_001)).await;
        meters.begin(None, Some(Resource::In)).unwrap();
        assert_eq!(meters.delay(Resource::In), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_throttled_connection_pauses_for_an_overdrawn_quota_and_is_refused_only_beyond_the_longest_pause() {
        let map = map("*", Resource::In, 3_000);
        let quotas = Quotas::default();
        let throttle = Arc::new(Throttle::default());
        let caller = Caller { throttle: Some(Arc::clone(&throttle)), ..Caller::default() };
        let meters = quotas.on(&map, &caller, ["orders"]);
        // A node's share is 1,000 bytes per second, and the first second's is available at once.
        meters.charge(Resource::In, 6_000);
        meters.check(Resource::In).unwrap();
        assert_eq!(throttle.remaining(), Duration::from_secs(5));
        let begun = Instant::now();
        throttle.pause().await;
        assert_eq!((begun.elapsed().as_secs(), throttle.remaining()), (5, Duration::ZERO));

        meters.charge(Resource::In, 40_000);
        assert_eq!(meters.check(Resource::In).unwrap_err().reason(), Reason::RateLimited);
        assert_eq!(throttle.remaining(), THROTTLE_MAX);
        quotas.on(&self::map("*", Resource::In, 6_000), &caller, ["orders"]);
        assert_eq!(throttle.remaining(), Duration::ZERO, "a new limit ends the pause");
    }

    #[tokio::test(start_paused = true)]
    async fn storage_quota_refuses_further_messages() {
        let map = map("pay.*", Resource::Storage, 3_000);
        let quotas = Quotas::default();
        let on = |name| quotas.on(&map, &Caller::default(), [name]);
        on("pay.eu").check_storage().unwrap();
        let report =
            quotas.report(&map, NodeId::new(1), Duration::from_secs(1), &[("pay.*".parse().unwrap(), 3_000)].into());
        quotas.take(&map, &quotas.share(&map, &report, |_| true));
        let refused = on("pay.eu").check_storage().unwrap_err();
        assert_eq!((refused.reason(), refused.fact("limit_name")), (Reason::RateLimited, Some("storage")));
        on("orders").check_storage().unwrap();
    }
}
