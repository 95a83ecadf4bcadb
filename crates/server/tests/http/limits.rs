//! Long-lived streams, over gRPC or HTTP, can't use up the capacity that unary calls need.

use quorate_proto::v1;
use quorate_proto::v1::cluster_service_client::ClusterServiceClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::get;
use crate::nodes::{Cluster, channel, eventually, refusal};

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_at_its_limit_of_streaming_rpcs_can_still_make_unary_calls() {
    // The default limit must allow 130 streams on a connection: Google's Node client opens five for each of 26
    // subscriptions.
    for (settings, count) in [(&[][..], 130), (&["limits.streams_per_connection=3"][..], 3)] {
        let cluster = Cluster::start_one_with(settings).await;
        let mut client = ClusterServiceClient::new(channel(&cluster.place(1).client).await);
        let mut open = Vec::new();
        for _ in 0..count {
            open.push(client.watch_cluster(v1::WatchClusterRequest::default()).await.unwrap());
        }
        if !settings.is_empty() {
            let refused = client.watch_cluster(v1::WatchClusterRequest::default()).await.unwrap_err();
            assert_eq!(refusal(&refused).2["limit_name"], "limits.streams_per_connection");
        }
        client.get_cluster(v1::GetClusterRequest {}).await.unwrap();
        drop(open);
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_cannot_use_the_last_quarter_of_a_nodes_request_limit() {
    let cluster = Cluster::start_one_with(&["limits.requests=8"]).await;
    let address = cluster.place(1).client;
    let watch = async || {
        let mut connection = TcpStream::connect(&address).await.unwrap();
        connection.write_all(b"GET /v1/cluster:watch HTTP/1.1\r\nhost: localhost\r\n\r\n").await.unwrap();
        let mut status = [0; 12];
        connection.read_exact(&mut status).await.unwrap();
        status.ends_with(b"200").then_some(connection)
    };
    let mut open = Vec::new();
    for _ in 0..6 {
        open.push(eventually("a stream is served", &watch).await);
    }
    assert!(watch().await.is_none());
    assert_eq!(get(&address, "/v1/topics").await.status, 200);
    drop(open);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn overload_is_reported_to_clients_of_google_as_unavailable() {
    let cluster = Cluster::start_one_with(&["limits.requests=1"]).await;
    let address = cluster.place(1).client;
    let mut client = ClusterServiceClient::new(channel(&address).await);
    let open =
        eventually("a stream", async || client.watch_cluster(v1::WatchClusterRequest::default()).await.ok()).await;
    let refused = get(&address, "/v1/projects/shop/topics").await;
    assert_eq!((refused.status, refused.json()["error"]["status"].as_str()), (503, Some("UNAVAILABLE")));
    drop(open);
    cluster.stop().await;
}
