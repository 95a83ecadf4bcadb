//! A message is published over a link so slow that sending it exceeds the ping timeout.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::support::Cluster;
use quorate_client::{Client, Message, tcp_connector};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

const BYTES_PER_SECOND: u32 = 250_000;
const PIECE_BYTES: usize = 10_000;

/// Starts a proxy to a node that throttles what clients send. Returns its address and a connection counter.
fn slow_link(node: String) -> (String, Arc<AtomicUsize>) {
    let socket = TcpSocket::new_v4().unwrap();
    // Keep the receive buffer small. Otherwise the kernel would take the whole message at once.
    socket.set_recv_buffer_size(16 << 10).unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(16).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let connections = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&connections);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            counted.fetch_add(1, Ordering::Relaxed);
            let server = TcpStream::connect(&node).await.unwrap();
            server.set_nodelay(true).unwrap();
            let (mut from_client, mut to_client) = client.into_split();
            let (mut from_server, mut to_server) = server.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut from_server, &mut to_client).await });
            tokio::spawn(async move {
                let mut piece = vec![0; PIECE_BYTES];
                while let Ok(bytes @ 1..) = from_client.read(&mut piece).await {
                    tokio::time::sleep(Duration::from_secs(1) * u32::try_from(bytes).unwrap() / BYTES_PER_SECOND).await;
                    if to_server.write_all(&piece[..bytes]).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    (address, connections)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_message_is_transferred_over_a_slow_link() {
    let cluster = Cluster::start(1);
    cluster.run(&["topic", "create", "films"]).ok();
    let (slow, connections) = slow_link(cluster.node(1).client.clone());
    let dial = tcp_connector();
    let through_it = Arc::new(move |_| dial(slow.clone()));
    let client = Client::builder().servers(cluster.servers()).connector(through_it).build().unwrap();
    let publisher = client.publisher("films").build().await.unwrap();
    let before = connections.load(Ordering::Relaxed);
    publisher.publish(Message::new(vec![7; 1_000_000])).await.unwrap();
    assert_eq!(connections.load(Ordering::Relaxed), before, "no connection was given up for lost");
}
