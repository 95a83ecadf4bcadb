//! Tests that one caller of a closed cluster can use only its share of each limit of the metadata.

use quorate_model::meta::caller_limits::SharedLimit;
use quorate_model::meta::catalog::{CatalogCommand, Kind};
use quorate_model::meta::import::{ImportCommand, Origin};
use quorate_model::{ClusterId, GroupId, Reason, TopicId};

use super::owners::{attributed, topic};
use super::*;

/// A closed cluster of this feature level, in which `key:a` and `key:b` own their prefixes.
fn teams(level: u32) -> Cluster {
    let mut cluster = Cluster::new();
    let client_address = "a:1".to_owned();
    let peer_address = "a:2".to_owned();
    let zone = String::new();
    let info = NodeInfo { client_address, peer_address, store_id: 1, zone, level };
    cluster.apply(&MetaCommand::Node(NodeCommand::Register { node: NodeId::new(1), info })).unwrap();
    cluster.key("", "admin", 1).unwrap();
    for (caller, role, names) in
        [("key:admin", Role::Admin, "*"), ("key:a", Role::Owner, "a.*"), ("key:b", Role::Owner, "b.*")]
    {
        cluster.grant("", caller, role, names).unwrap();
    }
    cluster.change("key:admin", AccessChange::SetMode(AccessMode::Closed)).unwrap();
    cluster
}

/// Creates resources until the team is refused. Returns their number, and the refusal.
fn fill(cluster: &mut Cluster, team: &str, command: impl Fn(&str) -> MetaCommand) -> (usize, MetaRejected) {
    let create = |number| attributed(&format!("key:{team}"), false, &command(&format!("{team}.n{number}")));
    (0..).find_map(|number| Some((number, cluster.apply(&create(number)).err()?))).unwrap()
}

fn schema(name: &str, expected: Option<u64>, bytes: Option<usize>) -> MetaCommand {
    let name = name.to_owned();
    let bytes = bytes.map(|bytes| vec![0; bytes]);
    MetaCommand::Catalog(Box::new(CatalogCommand {
        kind: Kind::Schema,
        name,
        expected,
        bytes,
        owner: None,
        change: None,
    }))
}

#[test]
fn from_level_5_on_a_team_gets_as_many_schemas_as_at_level_4_and_leaves_room_for_another_team() {
    let filled = |level| {
        let mut cluster = teams(level);
        let [a, b] = ["a", "b"].map(|team| fill(&mut cluster, team, |name| schema(name, None, Some(250_000))));
        (cluster, a, b.0)
    };
    let (_, alone, none) = filled(4);
    let (mut cluster, shared, some) = filled(5);
    assert_eq!((alone.0, none, shared.0, some), (25, 0, 25, 6));
    assert!(matches!(alone.1, MetaRejected::CatalogFull { .. }));
    assert_eq!(shared.1.reason(), Reason::CatalogFull);
    assert!(shared.1.to_string().starts_with("key:a would have 6501"), "{}", shared.1);

    let version = cluster.0.as_meta().unwrap().cluster_map().catalog.get(Kind::Schema, "a.n0").unwrap().version;
    let by_a = |bytes| attributed("key:a", false, &schema("a.n0", Some(version), bytes));
    assert!(cluster.apply(&by_a(Some(250_001))).is_err(), "a team beyond its share gets no more");
    cluster.apply(&by_a(Some(200_000))).expect("but it can free some");
    cluster.apply(&attributed("key:admin", false, &schema("shared", None, Some(400_000)))).unwrap();
}

#[test]
fn a_team_gets_as_many_partitions_as_at_level_4_and_leaves_room_for_another_team() {
    let mut cluster = teams(5);
    let [a, b] = ["a", "b"].map(|team| fill(&mut cluster, team, |name| topic(name, 1_000)));
    assert_eq!((a.0, a.1.reason(), b.0), (100, Reason::TooManyPartitions, 25));
}

#[test]
fn a_caller_that_is_alone_gets_what_each_limit_was_at_level_4() {
    for limit in SharedLimit::ALL {
        let is_over = |own| quorate_model::meta::caller_limits::exceeds_share(own, own, limit.total(5));
        assert!(!is_over(limit.total(4)) && is_over(limit.total(4) + 1), "{limit}");
    }
}

#[test]
fn labels_cannot_make_the_metadata_larger_than_a_checkpoint_and_leave_room_for_a_small_team() {
    let labelled = |name: &str| {
        let MetaCommand::CreateTopic(new) = topic(name, 1) else { unreachable!() };
        let labels = (0..64).map(|number| (format!("{number:063}"), "x".repeat(63))).collect();
        MetaCommand::CreateTopic(NewTopic { labels, ..new })
    };
    let mut cluster = teams(5);
    cluster.change("key:admin", AccessChange::SetMode(AccessMode::Open)).unwrap();
    (0..10_600).for_each(|number| _ = cluster.apply(&labelled(&format!("a.old{number}"))).unwrap());
    let (_, refused) = fill(&mut cluster, "a", labelled);
    assert!(matches!(refused, MetaRejected::MetadataFull { .. }), "{refused}");
    let MetaCommand::CreateTopic(topic) = labelled("a.restored") else { unreachable!() };
    let origin = Origin { cluster: ClusterId::new(9), group: GroupId::new(9), until_ms: None };
    let import = ImportCommand::Begin { topic, id: TopicId::new(9), keeps_id: false, origin };
    let refused = cluster.apply(&attributed("key:a", false, &MetaCommand::Import(Box::new(import))));
    assert!(matches!(refused, Err(MetaRejected::MetadataFull { .. })), "{refused:?}");
    cluster.apply(&attributed("key:b", false, &labelled("b.orders"))).unwrap();
    let encoded = cluster.0.as_meta().unwrap().cluster_map().encode();
    assert!(ClusterMap::decode(&encoded).is_ok());
}
