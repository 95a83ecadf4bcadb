//! A backlog that is larger than a gRPC message reaches clients with gRPC's default limit of 4 MiB, at every node.

#![allow(clippy::unwrap_used)]

use quorate_proto::v1;

use crate::nodes::stream::{Stream, subscribers};
use crate::nodes::{Cluster, create, eventually, publish};
use crate::transactions::subscribe;

const COUNT: usize = 25;

#[tokio::test(flavor = "multi_thread")]
async fn large_messages_are_streamed_and_pulled_at_the_first_attempt() {
    let cluster = Cluster::start(3).await;
    let address = cluster.place(1).client;
    create(&address, "scans", 1).await;
    for node in 1..=3 {
        subscribe(&address, "scans", &format!("streamed{node}")).await;
        subscribe(&address, "scans", &format!("pulled{node}")).await;
    }
    publish(&address, "scans", None, &["x".repeat(1_000_000).as_str(); 13]).await;
    publish(&address, "scans", None, &["y".repeat(1_000_000).as_str(); COUNT - 13]).await;

    for node in 1..=3 {
        let address = cluster.place(node).client;
        let streamed = Stream::open(&address, &format!("streamed{node}"), 1_000).await.at_least(COUNT).await;
        let mut client = subscribers(&address).await;
        let mut pulled = Vec::new();
        let pull = v1::PullRequest { subscription: format!("pulled{node}"), max_messages: 1_000, ..Default::default() };
        while pulled.len() < COUNT {
            let more = async || {
                Some(client.pull(pull.clone()).await.unwrap().into_inner().deliveries).filter(|it| !it.is_empty())
            };
            pulled.extend(eventually(&format!("more than {} of {COUNT} are pulled", pulled.len()), more).await);
        }
        for deliveries in [streamed, pulled] {
            let mut got: Vec<_> =
                deliveries.into_iter().map(|it| (it.message.unwrap().offset, it.delivery_attempt)).collect();
            got.sort_unstable();
            assert_eq!(got, (0..).zip([1; COUNT]).collect::<Vec<_>>(), "at node {node}");
        }
    }
    cluster.stop().await;
}
