//! Counts calls by name and status, and writes the access log.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, StreamExt};
use prometheus::{HistogramVec, IntCounterVec, IntGaugeVec};
use prost::Message as _;
use prost_types::{FileDescriptorProto, FileDescriptorSet, MethodDescriptorProto};
use quorate_model::Reason;
use quorate_proto::FILE_DESCRIPTOR_SET;
use tokio::time::Instant;
use tonic::{Code, Status};
use tracing::{debug, error};

use super::{MetricFactory, Metrics};
use crate::platform::error::ApiError;

/// The target of the access log: a line for each call of a client when it ends.
pub(crate) const ACCESS_LOG: &str = "quorate::access";

/// Method and target of an HTTP request, kept for the access log while the gateway turns the request into a gRPC call.
#[derive(Debug)]
pub struct RequestLine {
    /// The HTTP method.
    pub method: http::Method,
    /// The request's target, whose path is logged.
    pub uri: http::Uri,
}

/// Writes a line of the access log. A call without an `ip` comes from another node, and isn't logged.
pub fn log_access(method: &str, path: &str, code: Code, latency: Duration, ip: Option<IpAddr>, user: &str) {
    if let Some(ip) = ip {
        debug!(target: ACCESS_LOG, path, method, status = spelled(code), ?latency, %ip, user);
    }
}

/// The metrics of gRPC calls, labelled with the name of the RPC.
pub(crate) struct Calls {
    /// Labelled with codes such as `NotFound`, for existing dashboards and alerts.
    requests: IntCounterVec,
    /// Labelled with codes as gRPC spells them, such as `NOT_FOUND`.
    rpcs: IntCounterVec,
    request_seconds: HistogramVec,
    open_streams: IntGaugeVec,
    /// Paths of the calls that clients can make, by name.
    paths: BTreeMap<String, String>,
}

impl Calls {
    /// Creates series for every client RPC, for success and for each server fault, so that the first of each shows as
    /// an increase from 0.
    pub(crate) fn new(make: &MetricFactory) -> Result<Self, prometheus::Error> {
        let help = "Requests ended, by call and gRPC code as in Ok and NotFound. See quorate_rpcs_total.";
        let calls = Self {
            requests: make.counters("requests_total", help, &["rpc", "code"])?,
            rpcs: make.counters("rpcs_total", "Calls ended, by name and gRPC code as in OK.", &["rpc", "code"])?,
            request_seconds: make.histograms("request_seconds", "Time to answer a unary request.", &["rpc"])?,
            open_streams: make.gauges("open_streams", "Streams open now.", &["rpc"])?,
            paths: client_paths(),
        };
        for method in client_methods() {
            let rpc = method.name();
            let faults = (0..=16).map(Code::from_i32).filter(|code| is_fault(*code));
            faults.chain([Code::Ok, Code::Cancelled]).for_each(|code| calls.count(rpc, code, 0));
            if method.client_streaming() || method.server_streaming() {
                calls.open_streams.with_label_values(&[rpc]);
            }
        }
        Ok(calls)
    }

    fn count(&self, rpc: &str, code: Code, calls: u64) {
        let failure = (code != Code::Ok).then(|| format!("{code:?}"));
        self.requests.with_label_values(&[rpc, failure.as_deref().unwrap_or("Ok")]).inc_by(calls);
        self.rpcs.with_label_values(&[rpc, spelled(code)]).inc_by(calls);
    }
}

/// The calls of the services for clients.
pub fn client_methods() -> Vec<MethodDescriptorProto> {
    files().into_iter().flat_map(|file| file.service).flat_map(|service| service.method).collect()
}

fn client_paths() -> BTreeMap<String, String> {
    let mut paths = BTreeMap::new();
    for file in files() {
        for service in &file.service {
            let path = |method: &str| format!("/{}.{}/{method}", file.package(), service.name());
            paths.extend(service.method.iter().map(|method| (method.name().to_owned(), path(method.name()))));
        }
    }
    paths
}

fn files() -> Vec<FileDescriptorProto> {
    // An error can be ignored here: gRPC reflection decodes the same bytes, and the node doesn't start if that fails.
    FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).map(|set| set.file).unwrap_or_default()
}

/// Whether a code says that the cluster failed, not the caller.
pub(crate) fn is_fault(code: Code) -> bool {
    use Code::{DataLoss, DeadlineExceeded, Internal, ResourceExhausted, Unavailable, Unknown};
    matches!(code, DataLoss | DeadlineExceeded | Internal | ResourceExhausted | Unavailable | Unknown)
}

/// A code's name in the gRPC specification.
fn spelled(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

impl Metrics {
    /// Counts a call that was refused before it reached its service. Unknown paths are ignored, to limit the number of
    /// series.
    pub fn call_refused(&self, path: &str, code: Code) {
        let rpc = path.rsplit('/').next().unwrap_or_default();
        if self.calls.paths.get(rpc).is_some_and(|known| known == path) {
            self.calls.count(rpc, code, 1);
        }
    }
}

/// The client of a call, for the access log.
#[derive(Clone, Debug, Default)]
pub(crate) struct CallOrigin {
    /// The client's address; `None` if the caller is another node.
    pub(crate) address: Option<IpAddr>,
    /// The caller's name, if the access log is written.
    pub(crate) name: Option<String>,
    /// The HTTP request that the gateway has turned into this call; `None` if the client used gRPC.
    pub(crate) http: Option<Arc<RequestLine>>,
}

/// Whether a call has one response or a stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallKind {
    Unary,
    Stream,
}

/// A call in progress. It is counted on drop, so that a call whose client went away is counted, too.
pub(crate) struct Call {
    metrics: Arc<Metrics>,
    origin: CallOrigin,
    rpc: &'static str,
    kind: CallKind,
    started: Instant,
    code: Code,
}

impl Call {
    pub(crate) fn new(metrics: &Arc<Metrics>, origin: CallOrigin, rpc: &'static str, kind: CallKind) -> Self {
        if kind == CallKind::Stream {
            metrics.calls.open_streams.with_label_values(&[rpc]).inc();
        }
        Self { metrics: Arc::clone(metrics), origin, rpc, kind, started: Instant::now(), code: Code::Cancelled }
    }

    /// Ends a unary call with its result. `code` gives the status to count for a response, which may itself report
    /// failures.
    pub(crate) fn finish<T>(mut self, result: Result<T, ApiError>, code: impl FnOnce(&T) -> Code) -> Result<T, Status> {
        let response = result.map_err(|error| self.failed(error))?;
        self.code = code(&response);
        Ok(response)
    }

    /// Continues a streaming call with its responses, or ends it with the error that prevented them.
    pub(crate) fn stream<T: Send + 'static>(
        mut self,
        opened: Result<BoxStream<'static, Result<T, ApiError>>, ApiError>,
    ) -> Result<BoxStream<'static, Result<T, Status>>, Status> {
        let responses = opened.map_err(|error| self.failed(error))?;
        Ok(responses.map(move |response| response.map_err(|error| self.failed(error))).boxed())
    }

    fn failed(&mut self, failure: ApiError) -> Status {
        let reason = failure.reason();
        if let Some(limit) = failure.fact("limit_name").filter(|_| reason == Reason::Overloaded) {
            self.metrics.refused(limit);
        }
        let status = failure.into_status();
        self.code = status.code();
        // Only faults of the broker concern the operator.
        match reason {
            Reason::Internal | Reason::CorruptLog => {
                error!(rpc = self.rpc, %reason, message = status.message(), "request failed")
            }
            _ => debug!(rpc = self.rpc, %reason, message = status.message(), "request refused"),
        }
        status
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        // Cancelling is the normal way for a client to end a stream.
        if self.kind == CallKind::Stream && self.code == Code::Cancelled {
            self.code = Code::Ok;
        }
        let calls = &self.metrics.calls;
        calls.count(self.rpc, self.code, 1);
        let path = calls.paths.get(self.rpc).map_or(self.rpc, String::as_str);
        let CallOrigin { address, name, http } = &self.origin;
        let (method, path) = http.as_ref().map_or(("POST", path), |line| (line.method.as_str(), line.uri.path()));
        log_access(method, path, self.code, self.started.elapsed(), *address, name.as_deref().unwrap_or_default());
        match self.kind {
            CallKind::Unary => {
                calls.request_seconds.with_label_values(&[self.rpc]).observe(self.started.elapsed().as_secs_f64());
            }
            CallKind::Stream => calls.open_streams.with_label_values(&[self.rpc]).dec(),
        }
    }
}
