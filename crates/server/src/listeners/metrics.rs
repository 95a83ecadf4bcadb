//! Serves metrics and probes over HTTP or HTTPS at `listen.metrics`, for Prometheus and process supervisors.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{RawQuery, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use futures::StreamExt;
use quorate_broker::ApiError;
use quorate_broker::connections::{Connection, ConnectionLimits, RequestKind, guarded};
use quorate_broker::limits::{HEADER_LIST_BYTES, READY_POLL, READY_WAIT_MAX};
use quorate_broker::node::{ListenerContext, Probe};
use quorate_consensus::{Accepted, Listener};
use quorate_model::Reason;
use quorate_model::period::{duration_text, parse_duration};
use tokio::sync::SetOnce;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;

use super::requests::verify_token;

/// The limits on connections. Prometheus and probes need few, and their sockets count among the open files that the
/// node reserves for itself.
const CONNECTIONS: ConnectionLimits =
    ConnectionLimits { total: 64, per_address: 16, idle: Some(Duration::from_secs(20)), age: None };

/// Requests that one connection may have open.
const REQUESTS_PER_CONNECTION: u32 = 8;

/// The shortest time for which `?reserve` may reserve the node's turn to stop. A shorter reservation could end before
/// its answer has reached the caller.
const RESERVE_MIN: Duration = Duration::from_secs(1);

/// The reason why a node that hasn't started isn't ready.
const STARTING: &str = "the node is starting";

/// The node that the probes describe. They are served while it starts, because joining a cluster can take long.
pub(crate) struct ProbedNode {
    /// Whether the node starts by joining a cluster, and has no replicas until then.
    is_joining: bool,
    started: SetOnce<(Probe, ListenerContext)>,
}

impl ProbedNode {
    pub(crate) fn new(is_joining: bool) -> Self {
        Self { is_joining, started: SetOnce::new() }
    }

    /// Reports that the node has started.
    pub(crate) fn set_started(&self, probe: Probe, context: ListenerContext) {
        _ = self.started.set((probe, context));
    }

    fn probe(&self) -> Option<&Probe> {
        self.started.get().map(|(probe, _)| probe)
    }
}

/// Serves metrics and probes, also during the node's start, until the node stops.
pub(crate) async fn serve(listener: Listener, node: Arc<ProbedNode>) -> Result<(), tonic::transport::Error> {
    let routes = Router::new()
        .route("/metrics", get(metrics))
        .route("/livez", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
        .route("/readyz/replicas", get(replicas))
        .layer(from_fn(count_request))
        .with_state(Arc::clone(&node));
    let counting = Arc::clone(&node);
    let refused = move |_| {
        if let Some((_, context)) = counting.started.get() {
            context.metrics.refused("listen.metrics");
        }
    };
    let securing = Arc::clone(&node);
    let secure = move |accepted: std::io::Result<Accepted>| match securing.probe() {
        Some(probe) => probe.secure(accepted?),
        // A node that is starting has no metrics yet, and its probes need no TLS.
        None => accepted,
    };
    let listener = Listener { incoming: listener.incoming.map(secure).boxed(), ..listener };
    let incoming = guarded(listener, CONNECTIONS, CancellationToken::new(), refused);
    let stopping = async { node.started.wait().await.1.stopping.cancelled().await };
    let server = Server::builder()
        .accept_http1(true)
        .max_concurrent_streams(REQUESTS_PER_CONNECTION)
        .http2_max_header_list_size(HEADER_LIST_BYTES);
    server.serve_with_incoming_shutdown(routes, incoming, stopping).await
}

/// Keeps a connection from counting as idle while its request waits.
async fn count_request(request: Request, next: Next) -> Response {
    let connection = request.extensions().get::<Connection>();
    let _open = connection.map(|connection| (connection.begin_body(), connection.begin(u32::MAX, RequestKind::Call)));
    next.run(request).await
}

async fn metrics(State(node): State<Arc<ProbedNode>>, mut request: Request) -> Response {
    let Some((probe, context)) = node.started.get() else { return answer(Some(STARTING.to_owned())).into_response() };
    verify_token(context.tokens.as_ref(), &mut request);
    let (request, _) = request.into_parts();
    match probe.render(&request).await {
        Ok(metrics) => ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], metrics).into_response(),
        Err(error) => refusal(&error),
    }
}

fn refusal(error: &ApiError) -> Response {
    let text = format!("{}: {}\n", error.reason(), error.message());
    match error.reason() {
        Reason::Unauthenticated => {
            (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, r#"Bearer realm="quorate""#)], text).into_response()
        }
        Reason::TlsRequired | Reason::PermissionDenied => (StatusCode::FORBIDDEN, text).into_response(),
        _ => (StatusCode::SERVICE_UNAVAILABLE, text).into_response(),
    }
}

/// Whether this node can serve requests. The state of other nodes is ignored, because otherwise one node that is down
/// would make all nodes unready.
async fn readyz(State(node): State<Arc<ProbedNode>>) -> impl IntoResponse {
    answer(node.probe().map_or(Some(STARTING), Probe::not_ready).map(ToOwned::to_owned))
}

/// Whether the cluster can spare a node, for rolling restarts. Asks the other nodes. With `?wait=SECONDS`, responds
/// once it can, or after that time. A node that is joining or draining responds at once, because stopping it loses
/// nothing. With `?reserve=SECONDS`, the node must also reserve the turn to stop, which only one node has at a time,
/// and then keeps it for that long.
async fn replicas(State(node): State<Arc<ProbedNode>>, RawQuery(query): RawQuery) -> (StatusCode, String) {
    let ReplicasQuery { wait, reserve } = match ReplicasQuery::parse(query.as_deref().unwrap_or_default()) {
        Ok(parsed) => parsed,
        Err(problem) => return (StatusCode::BAD_REQUEST, format!("{problem}\n")),
    };
    let until = Instant::now() + wait;
    loop {
        let (missing, may_stop) = match (node.probe(), reserve) {
            (Some(probe), Some(time)) => (probe.reserve_stop(time).await.err(), probe.is_draining()),
            (Some(probe), None) => (probe.not_spare().await, probe.is_draining()),
            (None, _) => (Some(STARTING.to_owned()), node.is_joining),
        };
        if missing.is_none() || may_stop || Instant::now() >= until {
            return answer(missing);
        }
        sleep_until(until.min(Instant::now() + READY_POLL)).await;
    }
}

/// The parameters of `/readyz/replicas`.
#[derive(Debug, Default, PartialEq, Eq)]
struct ReplicasQuery {
    wait: Duration,
    /// For how long a positive answer reserves the turn to stop.
    reserve: Option<Duration>,
}

impl ReplicasQuery {
    /// Refuses unknown parameters, because a misspelled one would restart nodes without waiting.
    fn parse(query: &str) -> Result<Self, String> {
        let mut parsed = Self::default();
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            match parameter.split_once('=') {
                Some(("wait", value)) => parsed.wait = duration("wait", value, Duration::ZERO)?,
                Some(("reserve", value)) => parsed.reserve = Some(duration("reserve", value, RESERVE_MIN)?),
                _ => return Err(format!("{parameter:?} isn't accepted; expected wait=SECONDS or reserve=SECONDS")),
            }
        }
        Ok(parsed)
    }
}

/// Parses the value of the parameter `name` as seconds, or as a duration with a unit.
fn duration(name: &str, value: &str, shortest: Duration) -> Result<Duration, String> {
    let seconds = value.parse().ok().map(Duration::from_secs);
    let asked = seconds.or_else(|| parse_duration(value).ok());
    asked.filter(|asked| (shortest..=READY_WAIT_MAX).contains(asked)).ok_or_else(|| {
        let from = duration_text(shortest);
        let to = duration_text(READY_WAIT_MAX);
        format!("{name}: {value:?} isn't accepted; expected seconds, or a duration such as 5m, from {from} up to {to}")
    })
}

fn answer(missing: Option<String>) -> (StatusCode, String) {
    match missing {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_parameters_are_parsed_or_rejected_with_their_values() {
        let wait = |query: &str| ReplicasQuery::parse(query).map(|parsed| parsed.wait);
        assert_eq!(ReplicasQuery::parse(""), Ok(ReplicasQuery { wait: Duration::ZERO, reserve: None }));
        assert_eq!(wait("wait=90"), Ok(Duration::from_secs(90)));
        assert_eq!(wait("wait=3600"), Ok(READY_WAIT_MAX));
        assert_eq!(wait("wait=5m"), Ok(Duration::from_secs(300)));

        let both = ReplicasQuery { wait: Duration::from_secs(5), reserve: Some(READY_WAIT_MAX) };
        assert_eq!(ReplicasQuery::parse("wait=5&reserve=1h"), Ok(both));

        for (query, named) in [
            ("wait=3601", "3601"),
            ("wait=2h", "2h"),
            ("wait=soon", "soon"),
            ("wait", "wait"),
            ("wiat=90", "wiat=90"),
            ("reserve=0", "0"),
            ("reserve=3601", "3601"),
            ("reserve", "reserve"),
        ] {
            let problem = wait(query).expect_err(query);
            assert!(problem.contains(&format!("{named:?}")), "{problem}");
        }
    }
}
