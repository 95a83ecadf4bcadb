//! Accepts a node's clients, and distinguishes Kafka's protocol from HTTP by the first byte, which is inside TLS if the
//! client uses that. After this byte, an HTTP connection doesn't pass through here.

use std::future::Future;
use std::io;
use std::sync::Arc;

use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::stream::{self, Stream, StreamExt};
use quorate_broker::connections::{Acceptor, Guarded};
use quorate_broker::node::ListenerContext;
use quorate_consensus::Listener;
use quorate_kafka::{FrontEnd, Listener as Origin};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Returns the stream of HTTP connections, and the future that accepts all connections and serves those of Kafka
/// clients. The future ends when the node drains and its Kafka connections have closed.
pub(super) fn accept(
    client: Listener,
    dedicated: Option<Listener>,
    acceptor: Acceptor,
    kafka: Option<FrontEnd>,
    ListenerContext { metrics, draining, .. }: ListenerContext,
) -> (impl Stream<Item = io::Result<Guarded>>, impl Future<Output = ()>) {
    // The channel needs no limit of its own, because the acceptor limits the number of connections.
    let (http, incoming) = unbounded();
    let accepting = async move {
        let listeners = [(Origin::Client, client)].into_iter().chain(dedicated.map(|it| (Origin::Kafka, it)));
        let listeners = listeners.map(|(origin, listener)| listener.incoming.map(move |it| (origin, it)).boxed());
        let mut accepted = stream::select_all(listeners);
        let tasks = TaskTracker::new();
        let silent = Arc::new(acceptor.silent_permits());
        while let Some(Some((origin, connection))) = draining.run_until_cancelled(accepted.next()).await {
            let Some(connection) = connection.ok().and_then(|connection| acceptor.admit(connection)) else { continue };
            let connection = connection.counted_in(&metrics.open_connections);
            match &kafka {
                Some(kafka) => drop(tasks.spawn(route(
                    connection,
                    origin,
                    kafka.clone(),
                    http.clone(),
                    Arc::clone(&silent),
                    draining.clone(),
                ))),
                None => drop(http.unbounded_send(Ok(connection))),
            }
        }
        drop(accepted);
        tasks.close();
        tasks.wait().await;
    };
    (incoming, accepting)
}

async fn route(
    mut connection: Guarded,
    origin: Origin,
    kafka: FrontEnd,
    http: UnboundedSender<io::Result<Guarded>>,
    silent: Arc<Semaphore>,
    draining: CancellationToken,
) {
    let Some(Ok(first)) = draining.run_until_cancelled(connection.peek(&silent)).await else { return };
    if origin == Origin::Client && !quorate_kafka::begins_frame(first) {
        // If the HTTP server has ended, sending fails, and dropping the connection closes it.
        let _ = http.unbounded_send(Ok(connection));
        return;
    }
    kafka.serve(connection.unguarded(), origin).await;
}
