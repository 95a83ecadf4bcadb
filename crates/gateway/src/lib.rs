//! Transcodes HTTP and JSON to gRPC, so that clients such as `curl` need no gRPC library.
//!
//! ```text
//!  POST /v1/topics  {"name":"books"}        /quorate.v1.TopicService/CreateTopic
//!  ──────────────▶ route ─▶ request ──────▶ the service, with its limits, deadlines and permissions
//!  ◀────────────────────── response ◀─────
//! ```
//! Paths come from the `google.api.http` options in `proto/`. Every method with that option is served, and needs no
//! handler here.
//!
//! - `route`: maps a path to a gRPC method
//! - `json`: the JSON form of messages
//! - `encode`: encodes a JSON body as Protobuf
//! - `request`, `response`: convert from HTTP to gRPC, and back
//! - `publishing`: the status of a publish that has stored nothing
//! - `stream`: streamed responses, as lines or server-sent events
//! - `blob`: uploads and downloads, whose bodies are raw bytes
//! - `trace`: turns `traceparent` headers into attributes
//! - `pubsub`: what differs in Google's REST API
//! - `error`: errors as JSON
//! - `guard`: rejects web pages of other sites
//! - `openapi`: the OpenAPI document
//! - `console`: the web console

mod blob;
mod console;
mod encode;
mod error;
mod guard;
mod json;
mod openapi;
mod publishing;
mod pubsub;
mod request;
#[cfg(test)]
mod request_tests;
mod response;
mod route;
mod stream;
mod trace;

use std::fmt::Display;
use std::sync::{Arc, LazyLock, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Either};
use http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body::Body as _;
use prost_reflect::DescriptorPool;
use quorate_model::Reason;
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

use self::error::Failure;
pub use self::guard::Guard;
pub use self::pubsub::is_pubsub;
use self::route::{Form, Found, Routes};
use self::stream::{Format, LAST_EVENT_ID};

/// A layer that serves HTTP and JSON with gRPC services, and forwards gRPC requests unchanged. Cheap to clone.
#[derive(Clone)]
pub struct Gateway(Arc<Shared>);

struct Shared {
    guard: Guard,
    pubsub_descriptors: &'static [u8],
    /// The routes of Google's REST API. They are built when the first request for that API arrives.
    pubsub_routes: OnceLock<Routes>,
}

/// The routes of `quorate.v1`. Built on the first request that isn't gRPC.
static ROUTES: LazyLock<Routes> = LazyLock::new(|| routes_of(quorate_proto::FILE_DESCRIPTOR_SET));

static OPENAPI: LazyLock<String> = LazyLock::new(|| openapi::document(&ROUTES).to_string());

impl Gateway {
    /// Creates a gateway to the services of `quorate.v1` and of Google's Pub/Sub. `pubsub_descriptors` is the encoded
    /// `FileDescriptorSet` of the latter.
    #[must_use]
    pub fn new(guard: Guard, pubsub_descriptors: &'static [u8]) -> Self {
        Self(Arc::new(Shared { guard, pubsub_descriptors, pubsub_routes: OnceLock::new() }))
    }
}

fn routes_of(descriptors: &[u8]) -> Routes {
    Routes::of(&DescriptorPool::decode(descriptors).expect("generated at build time"))
}

/// Whether the response for an HTTP path is a stream.
#[must_use]
pub fn is_stream(path: &str) -> bool {
    ROUTES.iter().any(|route| route.rpc.is_server_streaming() && route.template.fields(path).is_some())
}

/// Whether an HTTP or gRPC path uploads or downloads a blob.
#[must_use]
pub fn is_blob(path: &str) -> bool {
    let mut routes = ROUTES.iter().filter(|route| matches!(route.form, Form::Upload | Form::Download));
    path.starts_with("/quorate.v1.BlobService/") || routes.any(|route| route.template.fields(path).is_some())
}

/// The HTTP method, path and gRPC method of every route of `quorate.v1`.
pub fn routes() -> impl Iterator<Item = (&'static Method, String, &'static str)> {
    ROUTES.iter().map(|route| (&route.method, route.template.to_string(), route.rpc.name()))
}

/// The OpenAPI document of all routes.
#[must_use]
pub fn openapi() -> &'static str {
    &OPENAPI
}

/// Whether a request has the content type of gRPC.
#[must_use]
pub fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// Converts a gRPC status to an HTTP error response, for rejecting a request that isn't gRPC. The flags tell
/// whether the request is for Google's REST API, and whether its method is HEAD.
#[must_use]
pub fn refusal(status: &Status, is_pubsub: bool, is_head: bool) -> Response<Body> {
    let response = Failure::from(status).into_response(is_pubsub);
    if is_head { without_body(response) } else { response }
}

/// Converts the response to a GET into the response to a HEAD.
fn without_body(mut response: Response<Body>) -> Response<Body> {
    if let Some(length) = response.body().size_hint().exact() {
        response.headers_mut().insert(CONTENT_LENGTH, length.into());
    }
    response.map(|_| Body::empty())
}

/// The `WWW-Authenticate` header with which to refuse a request (RFC 6750, section 3).
fn challenge(request: &HeaderMap) -> HeaderValue {
    let scheme = request.get(AUTHORIZATION).and_then(|value| value.as_bytes().get(..7));
    HeaderValue::from_static(if scheme.is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"bearer ")) {
        r#"Bearer realm="quorate", error="invalid_token""#
    } else {
        r#"Bearer realm="quorate""#
    })
}

impl<S> Layer<S> for Gateway {
    type Service = Transcoded<S>;

    fn layer(&self, inner: S) -> Transcoded<S> {
        Transcoded { inner, shared: Arc::clone(&self.0) }
    }
}

/// A gRPC service that also accepts HTTP and JSON.
#[derive(Clone)]
pub struct Transcoded<S> {
    inner: S,
    shared: Arc<Shared>,
}

impl<S> Service<Request<Body>> for Transcoded<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Display + Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if is_grpc(request.headers()) && request.version() == Version::HTTP_2 {
            return Either::Left(self.inner.call(request));
        }
        // Call the instance that `poll_ready` was called on, and keep the clone.
        let next = self.inner.clone();
        let inner = std::mem::replace(&mut self.inner, next);
        let shared = Arc::clone(&self.shared);
        let is_head = request.method() == Method::HEAD;
        if is_head {
            *request.method_mut() = Method::GET;
        }
        let responding = async move {
            let response = shared.respond(inner, request).await;
            Ok(if is_head { without_body(response) } else { response })
        };
        Either::Right(responding.boxed())
    }
}

/// The timeout of a request with a `grpc-timeout` header. It is slightly shorter than the header's, because tonic's own
/// timeout sends a response that only gRPC clients understand.
fn response_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let number: u64 = number.parse().ok()?;
    let timeout = match unit {
        "H" => Duration::from_secs(number.saturating_mul(3_600)),
        "M" => Duration::from_secs(number.saturating_mul(60)),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    };
    Some(timeout.saturating_sub((timeout / 5).min(Duration::from_millis(100))))
}

impl Shared {
    async fn respond<S>(&self, inner: S, request: Request<Body>) -> Response<Body>
    where
        S: Service<Request<Body>, Response = Response<Body>>,
        S::Error: Display,
    {
        // The console's files hold no cluster data, so they skip the guard and other sites may link to them.
        if let Some(file) = console::file(request.method(), request.uri().path()) {
            return file;
        }

        let is_pubsub = is_pubsub(request.uri().path());
        let cors = match self.guard.admit(&request) {
            Ok(cors) => cors,
            Err(failure) => return failure.into_response(is_pubsub),
        };
        if request.method() == Method::OPTIONS {
            return cors.preflight(request.headers());
        }

        let headers = request.headers();
        let timeout = response_timeout(headers);
        let challenge = challenge(headers);
        let reconnects = Format::of(headers) == Format::Events && headers.contains_key(LAST_EVENT_ID);
        let call = self.call(inner, request);
        let result = match timeout {
            None => call.await,
            Some(timeout) => tokio::time::timeout(timeout, call).await.unwrap_or_else(|_| {
                let text = "the request wasn't answered within its grpc-timeout; it may have been carried out";
                Err(Failure::new(Reason::DeadlineExceeded, text))
            }),
        };

        let mut response = match result {
            Ok(response) => response,
            Err(failure) if reconnects && failure.is_temporary() => stream::only_error(&failure),
            Err(failure) => failure.into_response(is_pubsub),
        };
        if response.status() == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
        }
        cors.permit(response)
    }

    async fn call<S>(&self, mut inner: S, request: Request<Body>) -> Result<Response<Body>, Failure>
    where
        S: Service<Request<Body>, Response = Response<Body>>,
        S::Error: Display,
    {
        if is_grpc(request.headers()) {
            return Err(Failure::new(Reason::InvalidArgument, "gRPC needs HTTP/2; this request came over HTTP/1"));
        }
        let routes = if is_pubsub(request.uri().path()) {
            self.pubsub_routes.get_or_init(|| routes_of(self.pubsub_descriptors))
        } else {
            &*ROUTES
        };
        let (route, fields) = match routes.find(request.method(), request.uri().path())? {
            Found::Route(route, fields) => (route, fields),
            Found::OpenApi => return Ok(response::document(openapi().to_owned())),
        };
        match route.form {
            Form::Upload => return blob::upload(inner, route, fields, request).await,
            Form::Download => return blob::download(inner, route, fields, request).await,
            Form::Json | Form::Send | Form::Read => {}
        }
        let format = Format::of(request.headers());
        let request = request::transcode(route, fields, request).await?;
        let is_resumed = request.extensions().get::<request::Resumed>().is_some();
        let response =
            inner.call(request).await.map_err(|error| Failure::new(Reason::Unreachable, error.to_string()))?;
        response::transcode(route, response, format, is_resumed).await
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Compares the routes with the table in docs/reference/http.md.
    #[test]
    fn every_http_path_is_documented() {
        let mut all: Vec<_> = routes().map(|(method, path, rpc)| (path, method.as_str(), rpc)).collect();
        all.sort();
        let rows = all.iter().map(|(path, method, rpc)| format!("| {method} | `{path}` | {rpc} |"));
        let rows: Vec<String> = rows.collect();
        let manual = include_str!("../../../docs/reference/http.md");
        let table = manual.split("## All paths").nth(1).unwrap();
        let listed: Vec<&str> = table.lines().filter(|line| line.contains('`')).collect();
        assert_eq!(listed, rows, "the table should be:\n{}", rows.join("\n"));
    }

    #[test]
    fn the_response_timeout_is_slightly_shorter_than_grpc_timeout() {
        let of = |text: &str| {
            response_timeout(&HeaderMap::from_iter([("grpc-timeout".parse().unwrap(), text.parse().unwrap())]))
        };
        assert_eq!(of("300m"), Some(Duration::from_millis(240)));
        assert_eq!(of("1H"), Some(Duration::from_millis(3_599_900)));
        assert_eq!([of("5"), of("x"), of(""), response_timeout(&HeaderMap::new())], [None; 4]);
    }

    /// Generators of API clients leave out an operation that breaks one of the rules that this test checks.
    #[test]
    fn openapi_paths_are_distinct_and_declare_their_parameters_and_body_schemas() {
        let document: serde_json::Value = serde_json::from_str(openapi()).unwrap();
        let mut shapes = std::collections::BTreeSet::new();
        for (path, operations) in document["paths"].as_object().unwrap() {
            let shape: Vec<&str> = path.split(['{', '}']).step_by(2).collect();
            assert!(shapes.insert(shape), "{path} differs from another path only in the name of a parameter");
            let placeholders: Vec<&str> = path.split(['{', '}']).skip(1).step_by(2).collect();
            assert!(placeholders.iter().all(|name| !name.contains('.')), "{path}");
            for operation in operations.as_object().unwrap().values() {
                let parameters = operation["parameters"].as_array().unwrap();
                let in_path = parameters.iter().filter(|it| it["in"] == "path").map(|it| it["name"].as_str().unwrap());
                assert_eq!(in_path.collect::<Vec<_>>(), placeholders);
                let contents = [&operation["requestBody"]["content"], &operation["responses"]["200"]["content"]];
                let mut bodies = contents.into_iter().filter_map(|it| it.as_object()).flat_map(|it| it.values());
                assert!(bodies.all(|body| body["schema"].is_object()), "{path}");
            }
        }
        let send = document["paths"]["/v1/topics/{topic}:send"]["post"]["parameters"].as_array().unwrap();
        assert!(send.iter().any(|parameter| parameter["name"] == "attributes"));
    }

    #[test]
    fn openapi_describes_every_route_and_every_reference_resolves() {
        let document: serde_json::Value = serde_json::from_str(openapi()).unwrap();
        for (method, path, rpc) in routes() {
            let path = path.replace("{topic.name}", "{name}").replace("{subscription.name}", "{name}");
            let operation = &document["paths"][&path][method.as_str().to_lowercase()];
            assert!(operation["operationId"] == rpc || path.ends_with(":send"), "{method} {path}");
        }
        let references = openapi().split("\"$ref\":\"#/components/schemas/").skip(1);
        let mut count = 0;
        for name in references.filter_map(|rest| rest.split('"').next()) {
            assert!(document["components"]["schemas"][name].is_object(), "{name}");
            count += 1;
        }
        assert!(count > 100);
        let about = &document["components"]["schemas"]["Message"]["properties"]["ordering_key"]["description"];
        assert!(about.as_str().unwrap().starts_with("Messages with the same key"), "{about}");
    }
}
