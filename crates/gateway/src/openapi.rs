//! Describes all routes as an OpenAPI document, with the comments of `proto/`.

use std::collections::{BTreeMap, BTreeSet};

use prost_reflect::{FieldDescriptor, FileDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value as Json, json};

use crate::json::{is_flattened, is_well_known};
use crate::request::{is_flag, is_partition};
use crate::route::{Form, RequestBody, Route, Routes};

/// Deepest nesting of the query parameters that are listed: `start.last` has depth 2.
const QUERY_DEPTH: usize = 2;

pub(crate) fn document(routes: &Routes) -> Json {
    let mut messages = BTreeMap::new();
    let mut paths: BTreeMap<String, Map<String, Json>> = BTreeMap::new();
    for route in routes.iter() {
        let methods = paths.entry(path(route)).or_default();
        methods.insert(route.method.as_str().to_lowercase(), operation(route));
        for message in [route.rpc.input(), route.rpc.output()] {
            collect(&message, &mut messages);
        }
    }
    let mut schemas: Map<String, Json> = messages.values().map(|message| (name(message), schema(message))).collect();
    schemas.insert("Failure".to_owned(), failure());
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Quorate",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "A message broker. Every method of its gRPC services, as HTTP and JSON.",
            "license": { "name": "Apache-2.0", "identifier": "Apache-2.0" },
        },
        "servers": [{ "url": "/" }],
        "security": [{}, { "key": [] }],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": { "key": { "type": "http", "scheme": "bearer", "description": "An API key or a token (JWT)." } },
        },
    })
}

/// A route's path, with `{name}` in place of `{topic.name}`. Generators of API clients refuse a dot there, and OpenAPI
/// forbids paths that differ only in the name of a parameter.
fn path(route: &Route) -> String {
    let shorten = |path: String, name: &str| path.replace(&format!("{{{name}}}"), &format!("{{{}}}", last_name(name)));
    route.template.names().fold(route.template.to_string(), shorten)
}

fn last_name(path: &str) -> &str {
    path.rsplit('.').next().unwrap_or(path)
}

/// Describes one route as an operation of OpenAPI.
fn operation(route: &Route) -> Json {
    let rpc = &route.rpc;
    let id = if route.form == Form::Send { "Send" } else { rpc.name() };
    let description = match route.form {
        Form::Send => String::from(
            "Publishes one message: the body is its data, whatever it is. `attributes.NAME=VALUE` in the query \
            sets an attribute; headers of CloudEvents become attributes.",
        ),
        Form::Upload => "Stores the body as a blob, and publishes a message that names it.".to_owned(),
        Form::Json | Form::Read | Form::Download => comment(&rpc.parent_file(), rpc.path()),
    };
    let mut operation = json!({
        "operationId": id,
        "tags": [rpc.parent_service().name()],
        "description": description,
    });

    if let Some(content) = request_content(route) {
        operation["requestBody"] = json!({ "content": content });
    }
    operation["parameters"] = parameters_of(route).into();

    let response = response_content(route);
    let failure = json!({ "application/json": { "schema": { "$ref": "#/components/schemas/Failure" } } });
    let failed = json!({ "description": "Why it failed", "content": failure });
    operation["responses"] = json!({ "200": { "description": "Done", "content": response }, "default": failed });
    operation
}

/// Describes a route's parameters: those of the path, then those of the query, then its headers.
fn parameters_of(route: &Route) -> Vec<Json> {
    let input = route.rpc.input();
    let mut parameters: Vec<Json> = route.template.names().map(|path| in_path(&input, path)).collect();
    for field in query_fields(route) {
        in_query(&field, "", QUERY_DEPTH, &mut parameters);
    }

    if route.form == Form::Read {
        let about = "The id of the last server-sent event, to resume after it.";
        let text = json!({ "type": "string" });
        parameters.push(json!({ "name": "Last-Event-ID", "in": "header", "description": about, "schema": text }));
    }
    parameters
}

/// The fields that a route's query can set.
fn query_fields(route: &Route) -> Vec<FieldDescriptor> {
    let input = route.rpc.input();
    match route.form {
        Form::Send => return fields_beside_raw_body(&input, &["partition"], "messages"),
        Form::Upload => return fields_beside_raw_body(&input, &["partition", "sha256"], "message"),
        Form::Json | Form::Read | Form::Download => {}
    }

    let in_path: BTreeSet<&str> = route.template.names().collect();
    let is_in_query = |field: &FieldDescriptor| match &route.body {
        _ if in_path.contains(field.name()) => false,
        // The gateway decides these two fields of a read, so they aren't parameters.
        _ if route.form == Form::Read && ["as_batches", "report_start"].contains(&field.name()) => false,
        RequestBody::None => true,
        RequestBody::Request => false,
        RequestBody::Field(body) => field.name() != body,
    };
    input.fields().filter(is_in_query).collect()
}

/// The query's fields for a route whose body is raw bytes: the request's fields named in `own`, and all fields but
/// `data` of the message in the request's field `message_field`.
fn fields_beside_raw_body(input: &MessageDescriptor, own: &[&str], message_field: &str) -> Vec<FieldDescriptor> {
    let mut fields: Vec<FieldDescriptor> = input.fields().filter(|field| own.contains(&field.name())).collect();
    let message = input.get_field_by_name(message_field).and_then(|field| field.kind().as_message().cloned());
    if let Some(message) = message {
        fields.extend(message.fields().filter(|field| field.name() != "data"));
    }
    fields
}

/// The media type and schema of a route's request body. `None` if it has no body.
fn request_content(route: &Route) -> Option<Json> {
    if matches!(route.form, Form::Send | Form::Upload) {
        return Some(raw_bytes());
    }

    let input = route.rpc.input();
    let schema = match &route.body {
        RequestBody::None => return None,
        RequestBody::Request => reference(&input),
        RequestBody::Field(name) => value(&input.get_field_by_name(name)?),
    };
    Some(json!({ "application/json": { "schema": schema } }))
}

/// The media types and schemas of a route's successful response.
fn response_content(route: &Route) -> Json {
    let schema = match route.form {
        Form::Download => return raw_bytes(),
        Form::Send => json!({ "$ref": "#/components/schemas/Published" }),
        Form::Read => json!({ "$ref": "#/components/schemas/ReceivedMessage" }),
        Form::Json | Form::Upload => reference(&route.rpc.output()),
    };

    if route.rpc.is_server_streaming() && route.form != Form::Upload {
        let events = json!({ "schema": { "type": "string" } });
        json!({ "application/x-ndjson": { "schema": schema }, "text/event-stream": events })
    } else {
        json!({ "application/json": { "schema": schema } })
    }
}

fn raw_bytes() -> Json {
    json!({ "application/octet-stream": { "schema": { "type": "string", "format": "binary" } } })
}

/// Describes a path parameter, such as `topic.name`.
fn in_path(input: &MessageDescriptor, path: &str) -> Json {
    let mut field = None;
    let mut message = Some(input.clone());
    for name in path.split('.') {
        field = message.and_then(|message| message.get_field_by_name(name));
        message = field.as_ref().and_then(|field| field.kind().as_message().cloned());
    }
    let schema = field.map_or_else(|| json!({ "type": "string" }), |field| value(&field));
    json!({ "name": last_name(path), "in": "path", "required": true, "schema": schema })
}

fn in_query(field: &FieldDescriptor, prefix: &str, depth: usize, parameters: &mut Vec<Json>) {
    let name = format!("{prefix}{}", field.name());
    let inner = field.kind().as_message().filter(|message| !is_well_known(message)).cloned();
    let mut about = comment(&field.parent_message().parent_file(), field.path());
    let schema = match inner {
        None => value(field),
        Some(_) if is_flag(field) => json!({ "type": "boolean" }),
        // A map is passed as JSON text, because generators of API clients don't agree on how to write an object in a
        // query.
        Some(_) if field.is_map() => {
            about += " A JSON object.";
            json!({ "type": "string", "contentMediaType": "application/json" })
        }
        Some(message) if is_partition(&message) => {
            json!({ "type": "array", "items": { "type": "integer", "minimum": 0 } })
        }
        Some(message) => {
            if depth > 1 && !field.is_list() {
                message.fields().for_each(|field| in_query(&field, &format!("{name}."), depth - 1, parameters));
            }
            return;
        }
    };
    parameters.push(json!({ "name": name, "in": "query", "description": about, "schema": schema }));
}

/// Adds a message type to `all`, together with every message type that it refers to.
fn collect(message: &MessageDescriptor, all: &mut BTreeMap<String, MessageDescriptor>) {
    if is_well_known(message) || (!message.is_map_entry() && all.insert(name(message), message.clone()).is_some()) {
        return;
    }
    for field in message.fields() {
        if let Some(inner) = field.kind().as_message() {
            collect(inner, all);
        }
    }
}

fn name(message: &MessageDescriptor) -> String {
    let package = format!("{}.", message.package_name());
    message.full_name().strip_prefix(&package).unwrap_or(message.full_name()).to_owned()
}

fn reference(message: &MessageDescriptor) -> Json {
    json!({ "$ref": format!("#/components/schemas/{}", name(message)) })
}

fn schema(message: &MessageDescriptor) -> Json {
    let description = comment(&message.parent_file(), message.path());
    json!({ "type": "object", "description": description, "properties": properties(message) })
}

fn properties(message: &MessageDescriptor) -> Map<String, Json> {
    let mut properties = Map::new();
    for field in message.fields() {
        if let Some(inner) = field.kind().as_message().filter(|_| is_flattened(&field)) {
            properties.extend(self::properties(inner));
            continue;
        }
        let mut value = value(&field);
        if value.get("$ref").is_none() {
            value["description"] = comment(&message.parent_file(), field.path()).into();
        }
        properties.insert(field.name().to_owned(), value);
        if field.kind() == Kind::Bytes && !field.is_list() {
            let text = format!("Instead of `{}`, for data that isn't UTF-8.", field.name());
            let base64 = json!({ "type": "string", "contentEncoding": "base64", "description": text });
            properties.insert(format!("{}_base64", field.name()), base64);
        }
    }
    properties
}

fn value(field: &FieldDescriptor) -> Json {
    if let Some(entry) = field.kind().as_message().filter(|_| field.is_map()) {
        return json!({ "type": "object", "additionalProperties": value(&entry.map_entry_value_field()) });
    }
    let one = match field.kind() {
        Kind::Bool => json!({ "type": "boolean" }),
        Kind::String | Kind::Bytes => json!({ "type": "string" }),
        Kind::Double | Kind::Float => json!({ "type": "number" }),
        Kind::Enum(kind) => {
            json!({ "type": "string", "enum": kind.values().map(|value| value.name().to_owned()).collect::<Vec<_>>() })
        }
        Kind::Message(message) if is_well_known(&message) => match message.name() {
            "Timestamp" => json!({ "type": "string", "format": "date-time" }),
            "Duration" => json!({ "type": "string", "examples": ["30s"] }),
            _ => json!({ "type": "string" }),
        },
        Kind::Message(message) => reference(&message),
        Kind::Uint32 | Kind::Uint64 | Kind::Fixed32 | Kind::Fixed64 => json!({ "type": "integer", "minimum": 0 }),
        _ => json!({ "type": "integer" }),
    };
    if field.is_list() { json!({ "type": "array", "items": one }) } else { one }
}

fn failure() -> Json {
    let integer = json!({ "type": "integer" });
    let text = json!({ "type": "string" });
    let error = json!({
        "type": "object",
        "properties": {
            "code": integer, "reason": text, "message": text, "retry_after_ms": integer,
            "metadata": { "type": "object", "additionalProperties": text },
        },
        "required": ["code", "reason", "message", "metadata"],
    });
    json!({ "type": "object", "properties": { "error": error }, "required": ["error"] })
}

/// The leading comment of a declaration in its `.proto` file.
fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let locations = file.file_descriptor_proto().source_code_info.iter().flat_map(|info| &info.location);
    let found =
        locations.filter(|location| location.path == path).find_map(|location| location.leading_comments.as_deref());
    found.unwrap_or_default().lines().map(str::trim).collect::<Vec<_>>().join(" ").trim().to_owned()
}
