//! Tests the access rules of feature level 3: subscription owners, quotas on resource counts, and key revocation.

use quorate_model::access::QuotaScope;
use quorate_model::controls::{ControlsChange, Push, PushFormat};
use quorate_model::level::command_level;
use quorate_model::meta::catalog::{CatalogCommand, Kind, ResourceChange};
use quorate_model::meta::details::SubscriptionCommand;
use quorate_model::{
    Attribution, DeadLetterPolicy, MetaMachine, NewSubscription, Reason, RetryPolicy, SubscriptionChange, TopicId,
};

use super::*;
use crate::checkpoint_formats::without_parts;

pub(super) fn attributed(by: &str, adopts: bool, command: &MetaCommand) -> MetaCommand {
    let audited = AuditedCommand::new(String::new(), String::new(), 0, command);
    MetaCommand::Attributed(audited, Attribution { identities: by.split_whitespace().map(caller).collect(), adopts })
}

pub(super) fn topic(name: &str, partitions: u32) -> MetaCommand {
    MetaCommand::CreateTopic(NewTopic {
        time_ms: 0,
        request_id: String::new(),
        name: name.parse().unwrap(),
        partitions,
        replication_factor: Some(1),
        retention: Retention { age_ms: None, bytes: None, messages: None },
        max_message_bytes: 1,
        labels: BTreeMap::new(),
    })
}

/// The command that creates a subscription to topic 1.
fn subscription(name: &str) -> MetaCommand {
    MetaCommand::CreateSubscription(NewSubscription {
        time_ms: 0,
        request_id: String::new(),
        name: name.parse().unwrap(),
        topic: TopicId::new(1),
        start: Vec::new(),
        ack_deadline_ms: 1_000,
        retry: RetryPolicy::Immediate,
        dead_letter: None,
        ordered: false,
        filter: String::new(),
        labels: BTreeMap::new(),
    })
}

fn update(name: &str, dead_letters_to: Option<u64>) -> MetaCommand {
    MetaCommand::UpdateSubscription(SubscriptionChange {
        request_id: String::new(),
        name: name.parse().unwrap(),
        etag: None,
        ack_deadline_ms: None,
        retry: None,
        dead_letter: dead_letters_to
            .map(|topic| Some(DeadLetterPolicy { topic: TopicId::new(topic), max_attempts: 1 })),
        filter: None,
        labels: None,
    })
}

fn quota(scope: &str, resource: Resource, limit: u64) -> AccessChange {
    AccessChange::SetQuota { scope: scope.parse::<QuotaScope>().unwrap(), limits: vec![(resource, limit)] }
}

impl Cluster {
    /// A cluster with access control off, an administrator, and the topics `b.orders` and `b.dead`.
    fn with_topics() -> Self {
        let mut cluster = Self::new();
        let client_address = "a:1".to_owned();
        let peer_address = "a:2".to_owned();
        let zone = String::new();
        let info = NodeInfo { client_address, peer_address, store_id: 1, zone, level: 3 };
        cluster.apply(&MetaCommand::Node(NodeCommand::Register { node: NodeId::new(1), info })).unwrap();
        cluster.key("", "admin", 1).unwrap();
        cluster.grant("", "key:admin", Role::Admin, "*").unwrap();
        for name in ["b.orders", "b.dead"] {
            cluster.apply(&topic(name, 1)).unwrap();
        }
        cluster
    }

    fn close(&mut self) {
        self.change("key:admin", AccessChange::SetMode(AccessMode::Closed)).unwrap();
    }

    fn revoke(&mut self, from: &str) {
        self.change("key:admin", AccessChange::Revoke { caller: caller(from), role: None, pattern: None }).unwrap();
    }

    fn map(&self) -> ClusterMap {
        self.0.as_meta().unwrap().cluster_map()
    }

    /// The reason why a subscription is stopped; empty if it runs.
    fn stopped(&self, name: &str) -> String {
        let map = self.map();
        map.any_revoked(map.subscription(name).unwrap()).map(|revoked| revoked.to_string()).unwrap_or_default()
    }
}

#[test]
fn push_stops_when_the_caller_who_set_its_url_may_no_longer_read_the_topic() {
    let pushing = |url: &str, max_concurrency| {
        let MetaCommand::UpdateSubscription(change) = update("tap", None) else { unreachable!() };
        let push = Push { url: url.to_owned(), format: PushFormat::Raw, max_concurrency, key: None };
        let controls = ControlsChange { push: Some(Some(push)), ..ControlsChange::default() };
        SubscriptionCommand::Update(change).with_controls(Some(controls))
    };
    let mut cluster = Cluster::with_topics();
    cluster.close();
    cluster.grant("key:admin", "key:c", Role::Reader, "b.orders").unwrap();
    cluster.apply(&attributed("key:admin", false, &subscription("tap"))).unwrap();
    cluster.apply(&attributed("key:c", false, &pushing("https://c.example/", 1))).unwrap();
    // A change that keeps the URL keeps the owner.
    cluster.apply(&attributed("key:admin", false, &pushing("https://c.example/", 2))).unwrap();
    cluster.revoke("key:c");
    assert_eq!(cluster.stopped("tap"), "its owner key:c lacks topics.read on b.orders");
    cluster.apply(&attributed("key:admin", false, &pushing("https://admin.example/", 2))).unwrap();
    assert_eq!(cluster.stopped("tap"), "");
}

#[test]
fn a_subscription_stops_using_a_topic_when_its_owner_loses_the_permission() {
    let mut cluster = Cluster::with_topics();
    cluster.close();
    cluster.grant("key:admin", "group:a", Role::Reader, "b.orders").unwrap();
    cluster.grant("key:admin", "key:c", Role::Publisher, "b.dead").unwrap();
    cluster.apply(&attributed("jwt:x group:other group:a", false, &subscription("tap"))).unwrap();
    cluster.apply(&attributed("key:c", false, &update("tap", Some(2)))).unwrap();
    cluster.apply(&attributed("key:admin", false, &update("tap", Some(2)))).unwrap();
    assert_eq!(cluster.stopped("tap"), "");
    cluster.revoke("key:c");
    assert_eq!(cluster.stopped("tap"), "its owner key:c lacks topics.publish on b.dead");
    assert_eq!(cluster.map().delivery_revoked(cluster.map().subscription("tap").unwrap()), None);
    cluster.revoke("group:a");
    assert_eq!(cluster.stopped("tap"), "its owner jwt:x lacks topics.read on b.orders");

    let version = cluster.map().version;
    cluster.apply(&attributed("key:admin", true, &update("tap", None))).unwrap();
    assert_eq!(cluster.stopped("tap"), "");
    assert!(cluster.map().subscription("tap").unwrap().etag > version, "nodes get a new map");
    let details: Vec<_> = cluster.map().audit.events().map(|(_, event)| event.detail.clone()).collect();
    let both = "reads b.orders; dead letters to b.dead";
    assert_eq!(details, ["reads b.orders", both, &format!("{both}; adopted")]);

    cluster
        .apply(&MetaCommand::DeleteSubscription { request_id: String::new(), name: "tap".parse().unwrap() })
        .unwrap();
    assert!(cluster.map().owners.is_empty());
}

#[test]
fn enforcing_access_stops_only_unauthorized_subscriptions_created_afterwards() {
    let mut cluster = Cluster::with_topics();
    cluster.apply(&attributed("key:a", false, &subscription("early"))).unwrap();
    cluster.close();
    cluster.apply(&subscription("of-level-2")).unwrap();
    cluster.apply(&attributed("key:a", false, &subscription("checked-before-the-revocation"))).unwrap();
    assert_eq!([cluster.stopped("early"), cluster.stopped("of-level-2")], ["", ""]);
    assert_ne!(cluster.stopped("checked-before-the-revocation"), "");
}

#[test]
fn a_quota_limits_only_resources_that_match_its_name_pattern() {
    let schema = |name: &str, bytes| {
        let name = name.to_owned();
        let bytes = Some(vec![0; bytes]);
        let command = CatalogCommand { kind: Kind::Schema, name, expected: None, bytes, owner: None, change: None };
        MetaCommand::Catalog(Box::new(command))
    };
    for (resource, limit, [within, beyond, foreign]) in [
        (Resource::Topics, 1, ["a.1", "a.2", "c.1"].map(|name| topic(name, 1))),
        (Resource::Partitions, 3, ["a.1", "a.2", "c.1"].map(|name| topic(name, 3))),
        (Resource::Subscriptions, 1, ["a.1", "quorate.redrive.a.2", "c.1"].map(subscription)),
        (Resource::Schemas, 1, ["a.1", "a.2", "c.1"].map(|name| schema(name, 1))),
        (Resource::Storage, 10, ["a.1", "a.2", "c.1"].map(|name| schema(name, 10))),
    ] {
        let mut cluster = Cluster::with_topics();
        cluster.change("", quota("a.*", resource, limit)).unwrap();
        cluster.apply(&attributed("", false, &within)).unwrap();
        let before = cluster.0.as_meta().unwrap().clone();
        let rejected = cluster.apply(&attributed("", false, &beyond)).unwrap_err();
        assert_eq!(rejected.reason(), Reason::QuotaExceeded);
        assert!(rejected.to_string().contains(&format!("a.* limits {resource} to {limit}")), "{rejected}");
        assert_eq!(cluster.0.as_meta().unwrap(), &before);
        cluster.apply(&attributed("", false, &foreign)).unwrap();
    }
}

#[test]
fn an_owner_can_revoke_a_key_unless_it_has_a_cluster_wide_grant() {
    let mut cluster = Cluster::with_topics();
    for (name, secret, role, pattern) in
        [("a.lead", 2, Role::Owner, "a.*"), ("a.app", 3, Role::Reader, "b.orders"), ("a.ops", 4, Role::Operator, "*")]
    {
        cluster.key("", name, secret).unwrap();
        cluster.grant("", &format!("key:{name}"), role, pattern).unwrap();
    }
    cluster.close();
    let revoke = |name: &str| {
        let change = AccessChange::RevokeKey { name: name.parse().unwrap(), fingerprint: String::new() };
        MetaCommand::Access(AccessCommand { by: vec![caller("key:a.lead")], change })
    };
    assert!(cluster.apply(&revoke("a.app")).is_err(), "an entry of level 2 is replayed as it was applied");
    assert!(cluster.key("key:a.lead", "a.app", 5).is_err(), "a new secret would have the foreign grant");
    let results = ["a.app", "a.ops", "admin"].map(|name| cluster.apply(&attributed("", false, &revoke(name))).is_ok());
    assert_eq!(results, [true, false, false]);
}

#[test]
fn the_formats_of_owners_and_count_quotas_are_stable_and_not_exported_by_default() {
    let note = MetaCommand::AuditPublished { next: 7 };
    let golden = [138, 18, 132, 0, 0, 0, 3, 132, 12, 7, 1, 0, 1, b'a', 1];
    assert_eq!(attributed("key:a", true, &note).encode()[..], golden);
    let counts = MetaCommand::Access(AccessCommand { by: Vec::new(), change: quota("*", Resource::Schemas, 2) });
    assert_eq!(counts.encode()[..], [139, 9, 0, 6, 1, 1, b'*', 1, 8, 2]);
    assert_eq!(command_level(&counts.encode()), 3);

    let owned = attributed("key:admin", false, &subscription("s"));
    let owners = [1, 1, 1, 0, 1, 0, 5, b'a', b'd', b'm', b'i', b'n', 0, 0, 0, 0, 0, 0, 0];
    for (command, end) in [(counts, &[0; 5][..]), (owned, &owners)] {
        let mut cluster = Cluster::with_topics();
        cluster.apply(&command).unwrap();
        let machine = cluster.0.as_meta().unwrap();
        let map = cluster.map();
        for encoded in [machine.checkpoint(), map.encode()] {
            assert!(without_parts(&encoded).ends_with(end), "{encoded:?}");
        }
        assert_eq!(MetaMachine::restore(&machine.checkpoint()).as_ref(), Ok(machine));
        assert_eq!(ClusterMap::decode(&map.encode()).as_ref(), Ok(&map));
        let [plain, whole] = [false, true].map(|access| ClusterMap::decode(&map.encode_for_export(access)).unwrap());
        assert!(plain.access.rules() == 0 && plain.owners.is_empty());
        assert!(whole.access.quotas == map.access.quotas && whole.owners.is_empty());
    }
}

#[test]
fn deleting_a_topic_through_pubsub_neither_stops_nor_resumes_its_subscriptions() {
    let mut cluster = Cluster::with_topics();
    cluster.close();
    for name in ["kept", "revoked"] {
        cluster.grant("key:admin", &format!("key:{name}"), Role::Reader, "b.orders").unwrap();
        cluster.apply(&attributed(&format!("key:{name}"), false, &subscription(name))).unwrap();
    }
    cluster.revoke("key:revoked");
    let name = "b.orders".to_owned();
    let change = Some(ResourceChange::RetireTopic("b.orders".parse().unwrap()));
    let retire = CatalogCommand { kind: Kind::Topic, name, expected: None, bytes: None, owner: None, change };
    cluster.apply(&MetaCommand::Catalog(Box::new(retire))).unwrap();
    assert_eq!(["kept", "revoked"].map(|name| cluster.stopped(name).is_empty()), [true, false]);
}
