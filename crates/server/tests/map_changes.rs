//! The responses of `WatchCluster` after a change of the cluster map.

#![allow(clippy::unwrap_used)]

use quorate_proto::v1;
use tonic::{Status, Streaming};

use crate::access::{access, close, grant, key, with_key};
use crate::nodes::{self, Cluster, TEST_TIMEOUT, refusal};

struct Watch(Streaming<v1::WatchClusterResponse>);

impl Watch {
    async fn open(address: &str, key: &str, changes: bool, topics: Option<&[&str]>) -> Result<Self, Status> {
        let names = topics.unwrap_or_default().iter().map(|name| (*name).to_owned());
        let request = v1::WatchClusterRequest { changes, only_topics: topics.is_some(), topics: names.collect() };
        Ok(Self(nodes::clusters(address).await.watch_cluster(with_key(key, request)).await?.into_inner()))
    }

    async fn next(&mut self) -> v1::WatchClusterResponse {
        tokio::time::timeout(TEST_TIMEOUT, self.0.message()).await.expect("a response comes").unwrap().unwrap()
    }

    /// The next changes that concern a topic: `-name` for a removed one, and `name/index` for a partition.
    async fn changes(&mut self) -> String {
        loop {
            let response = self.next().await;
            let removed = response.removed_topics.iter().map(|name| format!("-{name}"));
            let all: Vec<_> = removed.chain(partitions(&response.changes.unwrap())).collect();
            if !all.is_empty() {
                return all.join(" ");
            }
        }
    }

    /// Waits for the removal of a topic. Its partitions may lose their leaders first.
    async fn removal(&mut self, topic: &str) {
        while !self.changes().await.starts_with(&format!("-{topic}")) {}
    }
}

fn partitions(map: &v1::ClusterMap) -> Vec<String> {
    let all = map.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |it| (&topic.name, it.partition)));
    all.map(|(topic, index)| format!("{topic}/{index}")).collect()
}

async fn subscribe(address: &str, topic: &str) {
    let subscription = v1::Subscription { name: "work".to_owned(), topic: topic.to_owned(), ..Default::default() };
    let request = v1::CreateSubscriptionRequest { subscription: Some(subscription), ..Default::default() };
    nodes::subscriptions(address).await.create_subscription(request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_gets_only_the_changes_of_its_topics() {
    let cluster = Cluster::start(1).await;
    let address = &cluster.place(1).client;
    for topic in ["a", "b"] {
        nodes::create(address, topic, 2).await;
    }
    let mut named = Watch::open(address, "", true, Some(&["a", "later"])).await.unwrap();
    let mut all = Watch::open(address, "", true, None).await.unwrap();
    let first = named.next().await.cluster.unwrap();
    assert_eq!((partitions(&first), first.nodes.len()), (vec!["a/0".to_owned(), "a/1".to_owned()], 1));
    let whole = all.next().await.cluster.unwrap();
    assert_eq!(partitions(&whole).len(), 4);

    // A new subscription changes only the version.
    subscribe(address, "a").await;
    let changes = all.next().await.changes.unwrap();
    assert!(changes.version > whole.version && changes.nodes.is_empty() && changes.topics.is_empty(), "{changes:?}");

    nodes::grow(address, "b", 3).await;
    assert_eq!(all.changes().await, "b/2");
    nodes::create(address, "later", 1).await;
    assert_eq!(partitions(&named.next().await.changes.unwrap()), ["later/0"], "nothing was sent before");

    let delete = v1::DeleteTopicRequest { name: "later".to_owned(), ..Default::default() };
    nodes::topics(address).await.delete_topic(delete).await.unwrap();
    let again = nodes::create(address, "later", 2).await;
    named.removal("later").await;
    let map = nodes::watch_until(address, |map| map.topics.len() == 3).await;
    assert_eq!(map.topics[2].topic_id, again.topic_id, "a new stream has the new topic");

    let refused = async |topics: &[&str]| refusal(&Watch::open(address, "", true, Some(topics)).await.err().unwrap());
    assert_eq!(refused(&["a"; 1001]).await.2["limit"], "1000");
    assert_eq!(refused(&["no spaces"]).await.1, "INVALID_NAME");
    drop((named, all));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_gets_a_whole_cluster_map_only_for_changes_that_its_grants_let_it_see() {
    let cluster = Cluster::start(1).await;
    let address = &cluster.place(1).client;
    for topic in ["a", "b"] {
        nodes::create(address, topic, 1).await;
    }
    let admin = close(address).await;
    let secret = key(address, &admin, "team").await;
    grant(address, &admin, "key:team", "publisher", "a").await.unwrap();
    let mut whole = Watch::open(address, &secret, false, None).await.unwrap();
    let mut named = Watch::open(address, &secret, true, Some(&["b"])).await.unwrap();
    assert_eq!(partitions(&whole.next().await.cluster.unwrap()), ["a/0"]);
    assert!(named.next().await.cluster.unwrap().topics.is_empty(), "naming a topic doesn't reveal it");

    key(address, &admin, "unrelated").await;
    grant(address, &admin, "key:team", "publisher", "b").await.unwrap();
    assert_eq!(partitions(&whole.next().await.cluster.unwrap()), ["a/0", "b/0"]);
    assert_eq!(named.changes().await, "b/0");

    let revoke =
        v1::RevokeRoleRequest { caller: "key:team".to_owned(), role: "publisher".to_owned(), pattern: "b".to_owned() };
    access(address).await.revoke_role(with_key(&admin, revoke)).await.unwrap();
    assert_eq!(named.changes().await, "-b");
    drop((named, whole));
    cluster.stop().await;
}
