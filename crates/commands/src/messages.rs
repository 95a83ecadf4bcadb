//! Prints messages as text, JSON or raw bytes.

use crate::failure::Failure;
use crate::output::Format;
use crate::terminal::{escape, escape_json, write_raw};
use crate::values::{counted, shown_time};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_client::{Delivery, ReceivedMessage};
use quorate_model::period::rfc3339_millis;
use serde::Serialize;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::{Duration, UNIX_EPOCH};

/// A message as JSON.
#[derive(Serialize)]
struct Row<'a> {
    message_id: String,
    topic: &'a str,
    partition: u32,
    offset: u64,
    ordering_key: Cow<'a, str>,
    attributes: BTreeMap<&'a str, &'a str>,
    publish_time: String,
    priority: u8,
    #[serde(skip_serializing_if = "Option::is_none")]
    deliver_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expire_at: Option<String>,
    /// The number of the delivery attempt. Only messages that a subscription delivered have one.
    #[serde(skip_serializing_if = "Option::is_none")]
    delivery_attempt: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    publisher_id: Option<&'a str>,
    /// The key and signer of a message that was opened with `--keyring`.
    #[serde(skip_serializing_if = "Option::is_none")]
    envelope: Option<EnvelopeRow<'a>>,
    #[serde(flatten)]
    data: Data<'a>,
}

#[derive(Serialize)]
struct EnvelopeRow<'a> {
    key_id: Option<&'a str>,
    signer: Option<&'a str>,
    topic: &'a str,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Data<'a> {
    Text { data: &'a str },
    Bytes { data_base64: String },
}

impl<'a> Row<'a> {
    fn of(message: &'a ReceivedMessage, attempt: Option<u32>) -> Row<'a> {
        let data = match str::from_utf8(&message.data) {
            Ok(data) => Data::Text { data },
            Err(_) => Data::Bytes { data_base64: STANDARD.encode(&message.data) },
        };
        let time = |ms| rfc3339_millis(UNIX_EPOCH.checked_add(Duration::from_millis(ms)).unwrap_or(UNIX_EPOCH));
        Row {
            message_id: message.message_id.to_string(),
            topic: &message.topic,
            partition: message.partition,
            offset: message.offset,
            ordering_key: String::from_utf8_lossy(&message.ordering_key),
            attributes: message.attributes.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect(),
            publish_time: time(message.publish_time_ms),
            priority: message.priority,
            deliver_at: message.deliver_at_ms.map(time),
            expire_at: message.expire_at_ms.map(time),
            delivery_attempt: attempt,
            publisher_id: message.publisher_id.as_deref(),
            envelope: message.envelope.as_deref().map(|envelope| EnvelopeRow {
                key_id: envelope.key_id.as_deref(),
                signer: envelope.signer.as_deref(),
                topic: &envelope.topic,
            }),
            data,
        }
    }
}

/// Prints a message on one line of standard output, through `out`. JSON includes its publisher and envelope.
pub(crate) fn write_message(out: &mut impl Write, message: &ReceivedMessage, format: Format) -> Result<(), Failure> {
    write_with(out, message, None, format)
}

/// Like [`write_message`], but text has the message's other fields on further lines.
pub(crate) fn write_whole(out: &mut impl Write, message: &ReceivedMessage, format: Format) -> Result<(), Failure> {
    write_message(out, message, format)?;
    if !matches!(format, Format::Text) {
        return Ok(());
    }
    let fields = [
        ("topic", Some(message.topic.to_string())),
        ("published", Some(shown_time(message.publish_time_ms))),
        ("publisher", message.publisher_id.as_deref().map(str::to_owned)),
        ("priority", (message.priority > 0).then(|| message.priority.to_string())),
        ("due", message.deliver_at_ms.map(shown_time)),
        ("expires", message.expire_at_ms.map(shown_time)),
    ];
    let attributes = message.attributes.iter().map(|(key, value)| ("attribute", Some(format!("{key}={value}"))));
    for (name, value) in fields.into_iter().chain(attributes) {
        if let Some(value) = value {
            writeln!(out, "  {name:11}{}", escape(&value))?;
        }
    }
    Ok(())
}

/// Like [`write_message`], for a message with its state in a subscription. Text begins with the name in `state`, and
/// JSON has the fields of `status` beside the message's own.
pub(crate) fn write_with_status(
    out: &mut impl Write,
    message: &ReceivedMessage,
    state: &str,
    status: impl Serialize,
    format: Format,
) -> Result<(), Failure> {
    #[derive(Serialize)]
    struct Both<'a, S> {
        #[serde(flatten)]
        message: Row<'a>,
        #[serde(flatten)]
        status: S,
    }
    match format {
        Format::Raw => {}
        Format::Text => write!(out, "{state:10}{} ", message.message_id)?,
        Format::Json => {
            let json = serde_json::to_string(&Both { message: Row::of(message, None), status });
            return Ok(writeln!(out, "{}", escape_json(&json.map_err(io::Error::from)?))?);
        }
    }
    write_message(out, message, format)
}

/// Like [`write_message`], for a subscription's delivery.
pub(crate) fn write_delivery(out: &mut impl Write, delivery: &Delivery, format: Format) -> Result<(), Failure> {
    write_with(out, &delivery.message, Some(delivery.attempt), format)
}

fn write_with(
    out: &mut impl Write,
    message: &ReceivedMessage,
    attempt: Option<u32>,
    format: Format,
) -> Result<(), Failure> {
    match format {
        Format::Raw => write_raw(out, &message.data)?,
        Format::Json => {
            let json = serde_json::to_string(&Row::of(message, attempt)).map_err(io::Error::from)?;
            out.write_all(escape_json(&json).as_bytes())?;
        }
        Format::Text => {
            write!(out, "{}@{} ", message.partition, message.offset)?;
            if !message.ordering_key.is_empty() {
                write!(out, "[{}] ", escape(&String::from_utf8_lossy(&message.ordering_key)))?;
            }
            if let Some(blob) = message.blob() {
                write!(out, "(blob of {}, message {}) ", counted(blob.size, "byte"), message.message_id)?;
            }
            if let Some(attempt) = attempt.filter(|attempt| *attempt > 1) {
                write!(out, "(attempt {attempt}) ")?;
            }
            write!(out, "{}", escape(&String::from_utf8_lossy(&message.data)))?;
        }
    }
    Ok(out.write_all(b"\n")?)
}
