//! Maps an HTTP method and path to a gRPC method, using the `google.api.http` options.

use std::fmt;
use std::ops::Range;

use http::Method;
use percent_encoding::percent_decode_str;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, Value};
use quorate_model::Reason;

use crate::error::Failure;
use crate::pubsub;

/// The path of the OpenAPI document.
const OPENAPI_PATH: &str = "/v1/openapi.json";

/// A gRPC method that can be called over HTTP.
pub(crate) struct Route {
    pub(crate) method: Method,
    pub(crate) template: Template,
    pub(crate) body: RequestBody,
    pub(crate) rpc: MethodDescriptor,
    pub(crate) form: Form,
}

/// The part of the gRPC request that the HTTP body holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RequestBody {
    None,
    /// The whole request, as JSON.
    Request,
    /// One field of the request, as JSON.
    Field(String),
}

/// The format of a route's request and response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// Request and response are JSON.
    Json,
    /// The request body is the raw data of one message.
    Send,
    /// The response has one line for each message read.
    Read,
    /// The request body is a blob.
    Upload,
    /// The response body is a blob.
    Download,
}

pub(crate) struct Routes(Vec<Route>);

pub(crate) enum Found<'a> {
    Route(&'a Route, Vec<(String, String)>),
    OpenApi,
}

impl Routes {
    pub(crate) fn of(pool: &DescriptorPool) -> Self {
        let services = pool.services().flat_map(|service| service.methods().collect::<Vec<_>>());
        let mut routes: Vec<Route> = services.flat_map(|rpc| Route::all_of(&rpc)).collect();
        let publish = routes.iter().find(|it| it.rpc.full_name() == "quorate.v1.PublisherService.Publish");
        routes.extend(publish.map(|it| it.rpc.clone()).map(|rpc| Route {
            method: Method::POST,
            template: Template::parse("/v1/topics/{topic}:send"),
            body: RequestBody::None,
            rpc,
            form: Form::Send,
        }));
        for route in &mut routes {
            route.form = match route.rpc.full_name() {
                "quorate.v1.ReaderService.Read" => Form::Read,
                "quorate.v1.BlobService.PublishBlob" => Form::Upload,
                "quorate.v1.BlobService.ReadBlob" => Form::Download,
                _ => route.form,
            };
        }
        Self(routes)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Route> {
        self.0.iter()
    }

    /// Finds the route of a request, and the field values in its path.
    pub(crate) fn find(&self, method: &Method, path: &str) -> Result<Found<'_>, Failure> {
        let mut others = Vec::new();
        if path == OPENAPI_PATH {
            if method == Method::GET {
                return Ok(Found::OpenApi);
            }
            others.extend(["GET", "HEAD"]);
        }
        for route in &self.0 {
            let Some(fields) = route.template.fields(path) else { continue };
            if route.method == *method {
                return Ok(Found::Route(route, fields));
            }
            others.push(route.method.as_str());
            others.extend((route.method == Method::GET).then_some("HEAD"));
        }
        if others.is_empty() {
            let list = if pubsub::is_pubsub(path) { "Google's REST reference for Pub/Sub" } else { OPENAPI_PATH };
            let text = format!("there is nothing at {path}; {list} lists all paths");
            return Err(Failure::new(Reason::UnknownPath, text));
        }
        let others = others.join(", ");
        Err(Failure::new(Reason::UnknownPath, format!("{path} takes {others}, not {method}"))
            .method_not_allowed(&others))
    }
}

impl Route {
    /// The routes in the `google.api.http` option of a gRPC method.
    fn all_of(rpc: &MethodDescriptor) -> Vec<Self> {
        let Some(http) = rpc.parent_pool().get_extension_by_name("google.api.http") else { return Vec::new() };
        let options = rpc.options();
        let rule = options.get_extension(&http);
        let more = rule.as_message().and_then(|rule| rule.get_field_by_name("additional_bindings"));
        let more = more.as_deref().and_then(Value::as_list).unwrap_or_default();
        std::iter::once(&*rule).chain(more).filter_map(|rule| Self::of(rpc.clone(), rule.as_message()?)).collect()
    }

    /// The route of an `HttpRule`. `None` if the rule is empty.
    fn of(rpc: MethodDescriptor, rule: &DynamicMessage) -> Option<Self> {
        let methods = [Method::GET, Method::PUT, Method::POST, Method::DELETE, Method::PATCH];
        let (method, path) = methods.into_iter().find_map(|method| {
            let path = text(rule, &method.as_str().to_lowercase());
            (!path.is_empty()).then_some((method, path))
        })?;
        let body = match text(rule, "body") {
            body if body.is_empty() => RequestBody::None,
            body if body == "*" => RequestBody::Request,
            body => RequestBody::Field(body),
        };
        Some(Self { method, template: Template::parse(&path), body, rpc, form: Form::Json })
    }
}

fn text(message: &DynamicMessage, field: &str) -> String {
    message.get_field_by_name(field).as_deref().and_then(Value::as_str).unwrap_or_default().to_owned()
}

/// A path such as `/v1/topics/{topic}/partitions/{partition}:transferLeader` or `/v1/{name=projects/*/topics/*}`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Template {
    text: String,
    /// The segments of the path, without the verb. `*` matches any segment that isn't empty.
    segments: Vec<String>,
    /// The request's fields that the path sets, each with the range of `segments` that makes up its value.
    fields: Vec<(String, Range<usize>)>,
    verb: String,
}

impl Template {
    fn parse(text: &str) -> Self {
        let (path, verb) = text.split_once(':').unwrap_or((text, ""));
        let split = |part: &str| part.split('/').filter(|it| !it.is_empty()).map(str::to_owned).collect::<Vec<_>>();
        let mut segments = Vec::new();
        let mut fields = Vec::new();
        // After the split, the parts at odd positions are those that were inside braces.
        for (index, part) in path.split(['{', '}']).enumerate() {
            if index.is_multiple_of(2) {
                segments.extend(split(part));
                continue;
            }
            let (name, pattern) = part.split_once('=').unwrap_or((part, "*"));
            let start = segments.len();
            segments.extend(split(pattern));
            fields.push((name.to_owned(), start..segments.len()));
        }
        Self { text: text.to_owned(), segments, fields, verb: verb.to_owned() }
    }

    /// The names of the fields in the path.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.fields.iter().map(|(name, _)| name.as_str())
    }

    /// Extracts the field names and values from a path. `None` if the path doesn't match.
    pub(crate) fn fields(&self, path: &str) -> Option<Vec<(String, String)>> {
        // A colon in the last segment begins the verb. The id of one of Google's projects may have a colon, too.
        let (path, verb) = path.rsplit_once(':').filter(|(_, verb)| !verb.contains('/')).unwrap_or((path, ""));
        if verb != self.verb {
            return None;
        }
        let parts: Vec<&str> = path.strip_prefix('/')?.split('/').collect();
        let matches =
            |(segment, part): (&String, &&str)| if segment == "*" { !part.is_empty() } else { segment == part };
        if parts.len() != self.segments.len() || !self.segments.iter().zip(&parts).all(matches) {
            return None;
        }
        let value =
            |range: &Range<usize>| percent_decode_str(&parts[range.clone()].join("/")).decode_utf8_lossy().into_owned();
        Some(self.fields.iter().map(|(name, range)| (name.clone(), value(range))).collect())
    }
}

impl fmt::Display for Template {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_path_template_extracts_fields_only_from_a_matching_path() {
        let template = Template::parse("/v1/topics/{topic}/partitions/{partition}:transferLeader");
        assert_eq!(template.to_string(), "/v1/topics/{topic}/partitions/{partition}:transferLeader");
        let fields = template.fields("/v1/topics/b%C3%BCcher/partitions/3:transferLeader").unwrap();
        assert_eq!(fields, [("topic".to_owned(), "bücher".to_owned()), ("partition".to_owned(), "3".to_owned())]);
        for other in [
            "/v1/topics/a/partitions/3",
            "/v1/topics/a/partitions/3:other",
            "/v1/topics//partitions/3:transferLeader",
            "/v1/topics/a/partitions/3/:transferLeader",
            "v1/topics/a/partitions/3:transferLeader",
            "",
        ] {
            assert_eq!(template.fields(other), None, "{other}");
        }
    }

    #[test]
    fn a_field_may_span_several_segments() {
        let template = Template::parse("/v1/{topic=projects/*/topics/*}/snapshots");
        let fields = template.fields("/v1/projects/example.com:shop/topics/a%2Bb/snapshots").unwrap();
        assert_eq!(fields, [("topic".to_owned(), "projects/example.com:shop/topics/a+b".to_owned())]);
        assert_eq!(template.fields("/v1/projects/shop/schemas/a/snapshots"), None);
    }
}
