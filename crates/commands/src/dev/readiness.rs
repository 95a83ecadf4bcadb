//! Waits until the nodes of a development cluster are ready, asking each at its own address.

use super::advertise;
use super::cluster::{DevCluster, DevNode};
use super::process::ProcessState;
use super::secure;
use crate::failure::Failure;
use quorate_client::{Cause, Client, ClientBuilder, ClusterView, HealthStatus, Reason, RetrySettings};
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Startup timeout. Creating three databases takes a while on a slow machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Poll interval while a node starts.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Timeout of one request; a running node responds within milliseconds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// What must be true of a node before it counts as ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ready {
    /// The node responds to a request. Without a majority of running nodes, it can't become any readier than that.
    Answers,
    /// The node's health service reports it as ready.
    Serves,
    /// The node is ready, and can reach every node of the cluster.
    SeesAll,
}

/// Waits until each of `nodes` is ready, or until one of their processes ends.
pub(crate) async fn wait(cluster: &DevCluster, nodes: &[u64], ready: Ready) -> Result<(), Failure> {
    let deadline = Instant::now() + TIMEOUT;
    for id in nodes {
        let node = cluster.node(*id)?;
        while !is_ready(cluster, node, ready).await? {
            for id in nodes {
                let other = cluster.node(*id)?;
                if other.state() == ProcessState::Gone {
                    return Err(failure_with_log(other, "stopped before it was ready"));
                }
            }
            if Instant::now() >= deadline {
                return Err(failure_with_log(node, &format!("is not ready after {} s", TIMEOUT.as_secs())));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Asks the node whether it is ready.
async fn is_ready(cluster: &DevCluster, node: &DevNode, ready: Ready) -> Result<bool, Failure> {
    let once = RetrySettings { total: REQUEST_TIMEOUT, attempt: REQUEST_TIMEOUT, ..RetrySettings::default() };
    let client = client_of(cluster).servers([&node.client]).retry(once).build()?;
    let view = match timeout(REQUEST_TIMEOUT, client.cluster().get()).await {
        Ok(Ok(view)) => view,
        // A refusal for lack of a key shows that the node serves. A closed cluster reveals no more than that without a
        // key, so the node counts as ready.
        Ok(Err(error)) => return Ok(matches!(error.cause(), Cause::Known(Reason::Unauthenticated))),
        Err(_) => return Ok(false),
    };
    // The response may come from another node that had this port before.
    let itself = view.answered_by.is_some_and(|answering| answering.get() == node.id);
    Ok(itself
        && match ready {
            Ready::Answers => true,
            Ready::Serves => serves(&client, node).await,
            Ready::SeesAll => cluster.nodes.iter().all(|other| sees(&view, other)) && serves(&client, node).await,
        })
}

/// Prepares a client with the administrator's key in the cluster's directory, or else with the key file that
/// `QUORATE_KEY_FILE` names. The client connects to the nodes directly, even if they advertise a proxy.
pub(crate) fn client_of(cluster: &DevCluster) -> ClientBuilder {
    let mut builder = Client::builder().servers(cluster.client_addresses());
    if let Some(connector) = advertise::direct_connector(&cluster.nodes) {
        builder = builder.connector(connector);
    }

    let named = || std::env::var_os("QUORATE_KEY_FILE").filter(|file| !file.is_empty()).map(PathBuf::from);
    match secure::key_file(&cluster.directory).or_else(named) {
        Some(file) => builder.api_key_file(file),
        None => builder,
    }
}

/// Whether the node's health service reports it as ready, at the address that the node advertises now.
async fn serves(client: &Client, node: &DevNode) -> bool {
    let nodes = client.cluster().health(REQUEST_TIMEOUT).await.unwrap_or_default();
    nodes.iter().any(|health| {
        // After a restart, the map may still have the address that the node advertised before.
        let is_current = node.advertised.as_ref().is_none_or(|address| *address == health.address);
        health.node_id == node.id && is_current && matches!(health.status, HealthStatus::Ready)
    })
}

/// Whether the node that sent `view` can reach `node`, and knows its current address.
fn sees(view: &ClusterView, node: &DevNode) -> bool {
    view.nodes.iter().any(|(id, seen)| id.get() == node.id && seen.reachable && seen.address == node.public_address())
}

/// Builds the failure of a node's start, with the end of its log, which usually names the cause.
fn failure_with_log(node: &DevNode, what: &str) -> Failure {
    Failure::new(format!("node {} {what}; the end of its log:\n{}", node.id, node.log_tail()))
        .advise(format!("read {}", node.log().display()))
}
