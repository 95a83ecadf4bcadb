//! Tests of whole requests, up to the gRPC request that the service would get.
#![allow(clippy::unwrap_used)]

use http_body_util::{BodyExt, Full};
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;
use prost::Message as _;
use prost_reflect::DynamicMessage;
use quorate_proto::v1;
use serde_json::{Value as Json, json};

use super::*;
use crate::encode::LIST_ITEMS_MAX;

/// Transcodes a request. Returns the encoded message and its type, or the error as JSON.
fn transcode(request: Request<Vec<u8>>) -> Result<(bytes::Bytes, prost_reflect::MessageDescriptor), String> {
    let request = request.map(|body| Body::new(Full::new(bytes::Bytes::from(body))));
    let found = ROUTES.find(request.method(), request.uri().path()).map_err(|failure| failure.line())?;
    let Found::Route(route, fields) = found else { return Err("the OpenAPI document".to_owned()) };
    let grpc = request::transcode(route, fields, request).now_or_never().unwrap().map_err(|failure| failure.line())?;
    let frame = grpc.into_body().collect().now_or_never().unwrap().unwrap().to_bytes();
    assert_eq!(frame[1..5], u32::try_from(frame.len() - 5).unwrap().to_be_bytes());
    Ok((frame.slice(5..), route.rpc.input()))
}

fn post(uri: &str, body: &str) -> Result<Json, String> {
    let (message, descriptor) = transcode(Request::post(uri).body(body.into()).unwrap())?;
    Ok(json::print(&DynamicMessage::decode(descriptor, message).unwrap()))
}

#[test]
fn list_items_are_limited_over_the_whole_request() {
    let publish = |count: usize| {
        let body = format!(r#"{{"messages":[{}{{}}]}}"#, "{},".repeat(count - 1));
        transcode(Request::post("/v1/topics/t:publish").body(body.into()).unwrap())
    };
    assert!(publish(LIST_ITEMS_MAX).is_ok());
    let error = publish(LIST_ITEMS_MAX + 1).unwrap_err();
    assert!(error.contains("BATCH_TOO_LARGE") && error.contains("more than 250000 list items"), "{error}");
}

#[test]
fn an_error_about_a_long_name_stays_short_and_an_overlong_field_mask_is_refused() {
    let long = "a,".repeat(50_000);
    for body in [json!({ &long: 1 }), json!({"messages": [{"attributes": { &long: [&long] }}]})] {
        assert!(post("/v1/topics/t:publish", &body.to_string()).unwrap_err().len() < 2_000);
    }
    let pool = DescriptorPool::decode(quorate_proto::FILE_DESCRIPTOR_SET).unwrap();
    let mask = prost_reflect::Kind::Message(pool.get_message_by_name("google.protobuf.FieldMask").unwrap());
    let error = json::parse_scalar(&mask, (long + "a").into(), &json::FieldPath::Root).unwrap_err();
    assert_eq!(error.expected(), "at most 4096 bytes");
}

#[test]
fn the_url_is_merged_into_the_body() {
    let body = r#" { "topic" : "other", "messages" : [ {"data":"a", "data":"b\n", "priority":null} , { } ] } "#;
    let request = post("/v1/topics/t:publish?messages=true", body).unwrap();
    assert_eq!((&request["topic"], &request["messages"][0]["data"]), (&json!("t"), &json!("b\n")));
    assert_eq!(request["messages"].as_array().unwrap().len(), 3);

    let body = r#"{"name":"t","labels":{"a":"1","b":"2"},"retention":{"age":"1h 30m"}}"#;
    let request = post("/v1/topics?topic.labels.b=3&topic.partitions=4", body).unwrap();
    let topic = &request["topic"];
    assert_eq!((&topic["labels"], &topic["partitions"]), (&json!({"a": "1", "b": "3"}), &json!(4)));
    assert_eq!(topic["retention"]["age"], "5400s");
}

#[test]
fn an_update_mask_takes_both_spellings() {
    let paths = |mask: &str| {
        let request = Request::patch(format!("/v1/subscriptions/s?update_mask={mask}")).body(Vec::new());
        let request = v1::UpdateSubscriptionRequest::decode(transcode(request.unwrap()).unwrap().0).unwrap();
        request.update_mask.unwrap().paths
    };
    for mask in ["ack_deadline,retry_policy", "ackDeadline,retryPolicy", "ackDeadline,%20retry_policy"] {
        assert_eq!(paths(mask), ["ack_deadline", "retry_policy"]);
    }
    assert!(paths("").is_empty());
}

#[test]
fn a_message_gets_the_trace_context_unless_it_has_its_own_or_too_many_attributes() {
    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let traced = |uri: &str, body: Json| {
        let request = Request::post(uri).header("traceparent", PARENT).header("tracestate", "a=1");
        let request = request.header("tracestate", "b=2").body(body.to_string().into_bytes());
        let (message, descriptor) = transcode(request.unwrap()).unwrap();
        json::print(&DynamicMessage::decode(descriptor, message).unwrap())
    };
    let context = json!({"traceparent": PARENT, "tracestate": "a=1,b=2"});
    assert_eq!(traced("/v1/topics/t:send", json!(1))["messages"][0]["attributes"], context);
    assert_eq!(traced("/v1/requests/r", json!({"attributes": null}))["attributes"], context);
    assert_eq!(traced("/v1/topics/t/streams/k", json!({"events": [{}]}))["events"][0]["attributes"], context);
    let own = json!({"traceparent": "own"});
    assert_eq!(traced("/v1/topics/t:send?attributes.traceparent=own", json!(1))["messages"][0]["attributes"], own);

    let many = |count: usize| json!({"attributes": Json::from_iter((0..count).map(|key| (key.to_string(), "")))});
    let request = traced("/v1/topics/t:publish", json!({"messages": [{}, {"attributes": own}, many(98), many(99)]}));
    let attributes = |index: usize| request["messages"][index]["attributes"].as_object().unwrap();
    assert_eq!([json!(attributes(0)), json!(attributes(1))], [context, own]);
    assert_eq!([attributes(2).len(), attributes(3).len()], [100, 99]);
}

#[test]
fn a_duration_that_overflows_is_rejected() {
    let body = r#"{"retention":{"age":"18446744073709551615s 1000ms"}}"#;
    assert!(post("/v1/topics", body).unwrap_err().contains("a duration such as"));
}

/// `valid` after up to two edits. An edit replaces a few bytes by a random byte or an extreme token.
fn mutated(valid: &'static str) -> impl Strategy<Value = Vec<u8>> {
    let tokens = "% %ff %00 é . , : / & = [ ] { } \" \\ \\ud800 @ - _ 0 null 1e999 18446744073709551615 9999999999s";
    let token = select(tokens.split(' ').chain([""]).collect::<Vec<_>>()).prop_map(|it| it.as_bytes().to_vec());
    let edit = (any::<Index>(), 0..4_usize, prop_oneof![3 => token, 1 => any::<u8>().prop_map(|byte| vec![byte])]);
    proptest::collection::vec(edit, 0..3).prop_map(move |edits| {
        let mut data = valid.as_bytes().to_vec();
        for (at, removed, inserted) in edits {
            let start = at.index(data.len() + 1);
            data.splice(start..data.len().min(start + removed), inserted);
        }
        data
    })
}

/// A fixed seed and 20,000 cases, unless `PROPTEST_RNG_SEED` or `PROPTEST_CASES` is set.
fn config() -> ProptestConfig {
    let config = ProptestConfig::default();
    ProptestConfig {
        cases: if std::env::var_os("PROPTEST_CASES").is_some() { config.cases } else { 20_000 },
        rng_seed: if config.rng_seed == RngSeed::Random { RngSeed::Fixed(1) } else { config.rng_seed },
        failure_persistence: None,
        ..config
    }
}

#[test]
fn mutated_requests_never_panic_and_encode_to_valid_protobuf() {
    const MESSAGES: &str = r#"{"messages":[{"data_base64":"/wA=","attributes":{"a":"é"},"priority":3},
        {"deliver_at":"2030-01-31T08:00:00.5+01:00","orderingKey":"k"}]}"#;
    let valid = vec![
        ("POST", "/v1/topics/b%C3%BCcher:publish?partition=1", MESSAGES),
        ("POST", "/v1/topics/t:send?attributes.a=1&deliver_at=2030-01-31T08:00:00Z", "data"),
        ("POST", "/v1/topics?topic.labels.a=b", r#"{"name":"t","retention":{"age":"1.5h 30m 1000ms"}}"#),
        ("PATCH", "/v1/subscriptions/s?update_mask=ackDeadline,labels", r#"{"ack_deadline":"-1.000000001s"}"#),
        ("GET", "/v1/topics/t:read?partitions=1&next_offsets=%7B%221%22:2%7D&next_offsets.0=3&start.latest=false", ""),
        ("GET", "/v1/topics/t:read?start.time=2030-01-31T08:00:00Z&filter=size%3E1", ""),
    ];

    for (method, uri, body) in &valid {
        let request = Request::builder().method(*method).uri(*uri).body(body.as_bytes().to_vec());
        assert_eq!(transcode(request.unwrap()).err(), None, "{uri}");
    }

    let requests = select(valid).prop_flat_map(|(method, uri, body)| (Just(method), mutated(uri), mutated(body)));
    let headers = (mutated("[::1]:50051"), mutated("http://b:1"), mutated("300m"), mutated("a%20b"));
    let guard = Guard { origins: Vec::new(), hosts: Vec::new(), is_local: |_| false };

    proptest!(config(), |((method, uri, body) in requests, (host, origin, timeout, key) in headers)| {
        let input_bytes = uri.len() + body.len();
        if let Ok(mut request) = Request::builder().method(method).uri(uri).header("ce-specversion", "1").body(body) {
            let headers = [("host", host), ("origin", origin), ("grpc-timeout", timeout), ("ce-partitionkey", key)];
            for (name, value) in headers {
                request.headers_mut().extend(value.try_into().map(|value| (name.parse::<http::HeaderName>().unwrap(), value)));
            }
            let _ = (guard.admit(&request).is_ok(), response_timeout(request.headers()));
            if let Ok((message, descriptor)) = transcode(request) {
                prop_assert!(message.len() <= 2 * input_bytes + 200);
                prop_assert!(DynamicMessage::decode(descriptor, message).is_ok());
            }
        }
    });
}
