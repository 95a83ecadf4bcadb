//! The *native view* of a Kafka record, which is the [`Record`] that native readers get for it, and the conversion
//! back. *Form attributes* describe what a native record can't hold directly, such as a binary key or a null value. The
//! tables are in `docs/internals/record-batch.md`.
//!
//! Replicas index keyed topics by the view's ordering key, so the view of a record must never change.

use std::borrow::Cow;

use base64::Engine;
use base64::prelude::BASE64_STANDARD as BASE64;
use bytes::Bytes;

use super::records::{RawRecord, put_record};
use crate::batch::CompactionKey;
use crate::ids::TopicId;
use crate::limits::{
    ATTRIBUTE_KEY_BYTES_MAX, ATTRIBUTE_VALUE_BYTES_MAX, ATTRIBUTES_MAX, ORDERING_KEY_BYTES_MAX, TIME_MS_MAX,
};
use crate::partitioner::Partitioner;
use crate::record::{CLAIMED_SOURCE_TOPIC, REDRIVEN_TO, Record, is_source_topic};

/// The attribute that says how the ordering key encodes a Kafka key that isn't text of 1 to 1,024 bytes. The next three
/// constants are its values.
const KEY_FORM: &str = "quorate.key_form";
const KEY_EMPTY: &str = "empty";
const KEY_BASE64: &str = "base64";
const KEY_HASH: &str = "hash";
/// The attribute that marks empty data as a null value.
const NULL: &str = "quorate.null";
const NULL_VALUE: &str = "true";
/// The attribute that lists the names of the attributes whose values are Base64, separated by commas.
const BASE64_NAMES: &str = "quorate.base64";
/// The attribute that holds the number of headers that didn't become attributes.
const OMITTED: &str = "quorate.headers_omitted";

const FORM_ATTRIBUTES: [&str; 4] = [KEY_FORM, NULL, BASE64_NAMES, OMITTED];

/// The most headers that become attributes.
const HEADERS_MAX: usize = ATTRIBUTES_MAX - FORM_ATTRIBUTES.len();

/// Whether an attribute describes the form of a Kafka record.
fn is_form_attribute(name: &str) -> bool {
    FORM_ATTRIBUTES.contains(&name)
}

/// Builds the native view of a record. `records` is the buffer that holds the record, so that the view can share its
/// bytes.
pub(super) fn native(record: &RawRecord<'_>, records: &Bytes) -> Record {
    let (key, key_form) = ordering_key(record.key);
    let mut attributes = if record.header_count > 0 { attributes(record) } else { Vec::new() };
    attributes.extend(key_form.map(|form| (KEY_FORM.to_owned(), form.to_owned())));
    if record.value.is_none() {
        attributes.push((NULL.to_owned(), NULL_VALUE.to_owned()));
    }
    attributes.sort_unstable();
    let ordering_key = match key {
        Cow::Borrowed(key) => records.slice_ref(key),
        Cow::Owned(key) => key.into(),
    };
    let data = records.slice_ref(record.value.unwrap_or_default());
    Record { timestamp_ms: time_ms(record.timestamp_ms), ordering_key, attributes, data, ..Record::default() }
}

/// The timestamp that native readers see. Their formats can't hold a time before 1970 or after the year 9999.
pub(super) fn time_ms(timestamp_ms: i64) -> u64 {
    timestamp_ms.max(0).unsigned_abs().min(TIME_MS_MAX)
}

/// The ordering key for a Kafka key, and the value for [`KEY_FORM`] unless the ordering key is the Kafka key itself.
pub(super) fn ordering_key(key: Option<&[u8]>) -> (Cow<'_, [u8]>, Option<&'static str>) {
    match key {
        None => (Cow::Borrowed(&[]), None),
        Some([]) => (Cow::Borrowed(&[]), Some(KEY_EMPTY)),
        Some(key) if key.len() <= ORDERING_KEY_BYTES_MAX && str::from_utf8(key).is_ok() => (Cow::Borrowed(key), None),
        Some(key) if base64_len(key) <= ORDERING_KEY_BYTES_MAX => {
            (BASE64.encode(key).into_bytes().into(), Some(KEY_BASE64))
        }
        Some(key) => (format!("{:032x}", xxhash_rust::xxh3::xxh3_128(key)).into_bytes().into(), Some(KEY_HASH)),
    }
}

/// The attributes for a record's headers.
fn attributes(record: &RawRecord<'_>) -> Vec<(String, String)> {
    let mut headers = Vec::with_capacity(record.header_count);
    headers.extend(record.headers().filter_map(|(name, value)| Some((attribute_name(name)?, value))));
    let mut omitted = record.header_count - headers.len();
    // The sort is stable, so the last header of a name stays the last.
    headers.sort_by_key(|(name, _)| *name);
    let mut attributes = Vec::new();
    let mut binary = String::new();
    for (name, value) in headers.chunk_by(|one, next| one.0 == next.0).filter_map(<[_]>::last) {
        let has_space = attributes.len() < HEADERS_MAX;
        match has_space.then(|| attribute_value(name, value.unwrap_or_default(), &mut binary)).flatten() {
            Some(value) => attributes.push(((*name).to_owned(), value)),
            None => omitted += 1,
        }
    }
    if !binary.is_empty() {
        attributes.push((BASE64_NAMES.to_owned(), binary));
    }
    if omitted > 0 {
        attributes.push((OMITTED.to_owned(), omitted.to_string()));
    }
    attributes
}

fn attribute_name(name: &[u8]) -> Option<&str> {
    let name = str::from_utf8(name).ok().filter(|name| (1..=ATTRIBUTE_KEY_BYTES_MAX).contains(&name.len()))?;
    // A redrive publishes a dead letter to its source topic, and the broker hasn't checked that this producer may
    // publish there. So the header is renamed.
    let name = if is_source_topic(name) { CLAIMED_SOURCE_TOPIC } else { name };
    // Only a redrive may address a message to one subscription, and it writes no Kafka batches.
    (!is_form_attribute(name) && name != REDRIVEN_TO).then_some(name)
}

/// The text for a header's value, if it fits. Adds the name of a binary header to the list `binary`.
fn attribute_value(name: &str, value: &[u8], binary: &mut String) -> Option<String> {
    if let Ok(text) = str::from_utf8(value) {
        return (text.len() <= ATTRIBUTE_VALUE_BYTES_MAX).then(|| text.to_owned());
    }
    let separator = if binary.is_empty() { "" } else { "," };
    let name = escaped(name);
    if base64_len(value).max(binary.len() + separator.len() + name.len()) > ATTRIBUTE_VALUE_BYTES_MAX {
        return None;
    }
    binary.extend([separator, &name]);
    Some(BASE64.encode(value))
}

/// A name as it stands in the list of binary headers.
fn escaped(name: &str) -> String {
    name.replace('%', "%25").replace(',', "%2C")
}

fn base64_len(bytes: &[u8]) -> usize {
    bytes.len().div_ceil(3) * 4
}

/// Removes the form attributes that describe a key, data or attributes which a route has replaced. Kafka's consumers
/// then get the new values as they are. `is_replaced` says whether the route has replaced the attribute with a given
/// name.
pub fn drop_outdated_forms(
    attributes: &mut Vec<(String, String)>,
    has_new_key: bool,
    has_new_data: bool,
    is_replaced: impl Fn(&str) -> bool,
) {
    attributes.retain_mut(|(name, value)| match name.as_str() {
        KEY_FORM => !has_new_key,
        NULL => !has_new_data,
        BASE64_NAMES => {
            let is_kept = |listed: &&str| !is_replaced(&listed.replace("%2C", ",").replace("%25", "%"));
            *value = value.split(',').filter(is_kept).collect::<Vec<_>>().join(",");
            !value.is_empty()
        }
        _ => true,
    });
}

/// The Kafka key that the ordering key encodes. Returns `None` if the record has no [`KEY_FORM`], if that doesn't match
/// its ordering key, or if the ordering key is only a hash.
fn restored_key(record: &Record) -> Option<Vec<u8>> {
    match attribute(record, KEY_FORM)? {
        KEY_EMPTY if record.ordering_key.is_empty() => Some(Vec::new()),
        KEY_BASE64 => BASE64.decode(&record.ordering_key).ok(),
        _ => None,
    }
}

/// The partition for a record's key. A topic with Kafka's partitioner hashes the bytes that a Kafka producer would,
/// unless the topic is keyed. Returns `None` if the record has no key, or if only the hash of its Kafka key is left.
pub fn partition_for_record(topic: TopicId, record: &Record, partitions: u32) -> Option<u32> {
    if topic.partitioner() == Partitioner::Murmur2 && !topic.is_keyed() {
        if attribute(record, KEY_FORM) == Some(KEY_HASH) {
            return None;
        }
        if let Some(key) = restored_key(record) {
            return Some(topic.partition_for_key(&key, partitions));
        }
    }
    (!record.ordering_key.is_empty()).then(|| topic.partition_for_key(&record.ordering_key, partitions))
}

/// Drops attributes from the native view of a Kafka record until it has at most `attributes_max`, and adds them to its
/// count of omitted headers. A record without form attributes isn't changed.
pub fn omit_headers(attributes: &mut Vec<(String, String)>, attributes_max: usize) {
    if attributes.len() <= attributes_max || !attributes.iter().any(|(name, _)| is_form_attribute(name)) {
        return;
    }
    let counted = attributes.extract_if(.., |(name, _)| name == OMITTED).next();
    let mut omitted: usize = counted.and_then(|(_, count)| count.parse().ok()).unwrap_or(0);
    while attributes.len() >= attributes_max
        && let Some(last) = attributes.iter().rposition(|(name, _)| !name.starts_with("quorate."))
    {
        attributes.remove(last);
        omitted = omitted.saturating_add(1);
    }
    attributes.extend((omitted > 0).then(|| (OMITTED.to_owned(), omitted.to_string())));
}

fn attribute<'a>(record: &'a Record, name: &str) -> Option<&'a str> {
    record.attributes.iter().find(|(other, _)| other == name).map(|(_, value)| value.as_str())
}

/// The attribute that makes a message without data a tombstone.
pub const TOMBSTONE_ATTRIBUTE: (&str, &str) = (NULL, NULL_VALUE);

/// Whether a native record stands for a null value.
pub fn is_tombstone(record: &Record) -> bool {
    record.data.is_empty() && attribute(record, NULL) == Some(NULL_VALUE)
}

/// The key of a native record, as [`put_native`] writes it.
pub(in crate::batch) fn compaction_key(record: &Record) -> CompactionKey {
    let plain = || Some(record.ordering_key.clone()).filter(|key| !key.is_empty());
    CompactionKey { key: restored_key(record).map(Bytes::from).or_else(plain), is_tombstone: is_tombstone(record) }
}

/// Appends a native record as a Kafka record. A form attribute that doesn't fit the record stays a header.
pub(super) fn put_native(out: &mut Vec<u8>, timestamp_delta: i64, position: usize, record: &Record) {
    let plain_key = Some(&record.ordering_key[..]).filter(|key| !key.is_empty());
    if !record.attributes.iter().any(|(name, _)| is_form_attribute(name)) {
        let headers = record.attributes.iter().map(|(name, value)| (name.as_bytes(), Some(value.as_bytes())));
        return put_record(out, timestamp_delta, position, plain_key, Some(&record.data), headers);
    }

    let key = restored_key(record);
    let is_null = is_tombstone(record);
    let binary = attribute(record, BASE64_NAMES).unwrap_or_default();
    let mut has_text_left = false;
    let mut headers: Vec<(&str, Cow<'_, [u8]>)> = Vec::with_capacity(record.attributes.len());
    for (name, value) in &record.attributes {
        let is_listed = !binary.is_empty() && {
            let name = escaped(name);
            binary.split(',').any(|listed| listed == name)
        };
        let decoded = is_listed.then(|| BASE64.decode(value).ok()).flatten();
        has_text_left |= is_listed && decoded.is_none();
        headers.push((name, decoded.map_or(Cow::Borrowed(value.as_bytes()), Cow::Owned)));
    }

    headers.retain(|(name, _)| match *name {
        KEY_FORM => key.is_none(),
        NULL => !is_null,
        BASE64_NAMES => has_text_left,
        _ => true,
    });
    let headers = headers.iter().map(|(name, value)| (name.as_bytes(), Some(&value[..])));
    put_record(
        out,
        timestamp_delta,
        position,
        key.as_deref().or(plain_key),
        (!is_null).then_some(&record.data[..]),
        headers,
    );
}
