//! Builds and signs the request for one message, in each format of docs/guides/push.md.

use std::time::{Duration, UNIX_EPOCH};

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue};
use quorate_model::controls::{Push, PushFormat};
use quorate_model::period::rfc3339_millis;
use quorate_model::{SubscriptionInfo, pubsub_names};
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};
use url::Url;

use super::PushRequest;
use crate::delivery::convert::controls;
use crate::delivery::dispatch::Delivery;
use crate::log::convert;

/// Headers that no attribute can set: a publisher must not change how a request is framed, routed or authenticated.
const RESERVED_HEADERS: &str = "authorization connection content-length cookie expect forwarded host keep-alive \
                                metadata metadata-flavor origin te trailer transfer-encoding upgrade user-agent via \
                                x-real-ip";
const RESERVED_HEADER_PREFIXES: &str =
    "proxy- quorate- sec- webhook- x-forwarded- x-goog- x-http-method x-method- x-original- x-rewrite-";

/// The context attributes that CloudEvents defines, which no attribute of a message can replace.
const EVENT_FIELDS: &str = "data datacontenttype dataschema id partitionkey publisherid source specversion time";

/// A message to post.
pub(super) struct Outgoing<'a> {
    pub(super) subscription: &'a SubscriptionInfo,
    pub(super) topic: &'a str,
    pub(super) delivery: &'a Delivery,
    pub(super) now_ms: u64,
}

impl Outgoing<'_> {
    pub(super) fn request(&self, url: Url, push: &Push) -> PushRequest {
        let record = &self.delivery.record;
        let (content_type, body) = match push.format {
            PushFormat::Wrapped => ("application/json", self.wrapped()),
            PushFormat::Raw | PushFormat::RawWithHeaders => ("application/octet-stream", record.data.clone()),
            PushFormat::CloudEvent => ("application/cloudevents+json", self.cloud_event()),
        };
        let mut headers = HeaderMap::new();
        set(&mut headers, CONTENT_TYPE.as_str(), content_type);
        if push.format == PushFormat::RawWithHeaders {
            self.add_metadata(&mut headers);
        }
        let id = self.message_id();
        let seconds = (self.now_ms / 1_000).to_string();
        set(&mut headers, "webhook-id", &id);
        set(&mut headers, "webhook-timestamp", &seconds);
        set(&mut headers, "quorate-delivery-attempt", &self.delivery.attempt.to_string());
        if let Some(publisher) = &record.publisher {
            set(&mut headers, "quorate-publisher-id", publisher);
        }
        if let Some(key) = push.key.as_ref().and_then(controls::hmac_key) {
            set(&mut headers, "webhook-signature", &signature(&key, &id, &seconds, &body));
        }
        PushRequest { url, headers, body }
    }

    /// The body in the format of Google's Pub/Sub. It has the id and the time in both spellings, because receivers read
    /// either one.
    fn wrapped(&self) -> Bytes {
        let record = &self.delivery.record;
        let id = self.message_id();
        let time = self.publish_time();
        let attributes: Map<_, _> =
            record.attributes.iter().map(|(name, value)| (name.clone(), json!(value))).collect();
        let mut message = json!({
            "attributes": attributes,
            "data": STANDARD.encode(&record.data),
            "messageId": id,
            "message_id": id,
            "publishTime": time,
            "publish_time": time,
        });
        if let Some(key) = self.ordering_key() {
            message["orderingKey"] = json!(key);
        }
        let mut body = json!({ "message": message, "subscription": self.pubsub_subscription() });
        if self.subscription.dead_letter.is_some() {
            body["deliveryAttempt"] = json!(self.delivery.attempt);
        }
        body.to_string().into()
    }

    /// The body as a CloudEvent. Data that is JSON is embedded as text without being parsed, so that no number loses
    /// digits.
    fn cloud_event(&self) -> Bytes {
        let record = &self.delivery.record;
        let mut event = json!({
            "specversion": "1.0",
            "id": self.message_id(),
            "source": format!("/topics/{}", self.topic),
            "type": "quorate.message",
            "time": self.publish_time(),
        });
        let is_extension = |name: &str| {
            name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
                && !EVENT_FIELDS.split(' ').any(|field| field == name)
        };
        for (name, value) in record.attributes.iter().filter(|(name, value)| is_extension(name) && !value.is_empty()) {
            event[name.as_str()] = json!(value);
        }
        for (name, value) in [("partitionkey", self.ordering_key()), ("publisherid", record.publisher.as_deref())] {
            if let Some(value) = value {
                event[name] = json!(value);
            }
        }
        let text = str::from_utf8(&record.data).ok().filter(|text| serde_json::from_str::<IgnoredAny>(text).is_ok());
        let Some(text) = text else {
            event["data_base64"] = Value::String(STANDARD.encode(&record.data));
            return event.to_string().into();
        };
        event["datacontenttype"] = json!("application/json");
        let mut body = event.to_string();
        body.pop();
        format!(r#"{body},"data":{text}}}"#).into()
    }

    /// Adds the message's attributes as headers, and its metadata under the header names that Google's Pub/Sub uses.
    fn add_metadata(&self, headers: &mut HeaderMap) {
        for (name, value) in &self.delivery.record.attributes {
            // Some servers read an underscore as a hyphen.
            let plain = name.to_ascii_lowercase().replace('_', "-");
            if !RESERVED_HEADERS.split(' ').any(|reserved| reserved == plain)
                && !RESERVED_HEADER_PREFIXES.split(' ').any(|prefix| plain.starts_with(prefix))
            {
                set(headers, name, value);
            }
        }
        set(headers, "x-goog-pubsub-subscription-name", &self.pubsub_subscription());
        set(headers, "x-goog-pubsub-message-id", &self.message_id());
        set(headers, "x-goog-pubsub-publish-time", &self.publish_time());
        if let Some(key) = self.ordering_key() {
            set(headers, "x-goog-pubsub-ordering-key", key);
        }
    }

    fn message_id(&self) -> String {
        convert::message_id(self.delivery.ack_id.partition, self.delivery.ack_id.position.offset())
    }

    fn publish_time(&self) -> String {
        rfc3339_millis(UNIX_EPOCH + Duration::from_millis(self.delivery.record.timestamp_ms))
    }

    fn ordering_key(&self) -> Option<&str> {
        str::from_utf8(&self.delivery.record.ordering_key).ok().filter(|key| !key.is_empty())
    }

    fn pubsub_subscription(&self) -> String {
        let (project, id) = pubsub_names::split(self.subscription.name.as_str());
        format!("projects/{project}/subscriptions/{id}")
    }
}

/// Sets a header, unless HTTP can't carry its name or value. `HeaderValue::from_str` would also refuse any text that
/// isn't ASCII.
fn set(headers: &mut HeaderMap, name: &str, value: &str) {
    if let (Ok(name), Ok(value)) = (HeaderName::from_bytes(name.as_bytes()), HeaderValue::from_bytes(value.as_bytes()))
    {
        headers.insert(name, value);
    }
}

/// The symmetric signature of Standard Webhooks.
fn signature(key: &[u8], id: &str, seconds: &str, body: &[u8]) -> String {
    let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
    context.update(format!("{id}.{seconds}.").as_bytes());
    context.update(body);
    format!("v1,{}", STANDARD.encode(context.sign()))
}
