//! The variables that a message provides to expressions, and the cost charged to it.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use cel::common::types::{CelInt, CelMap, CelMapKey, CelString, CelTimestamp};
use cel::common::value::{CowVal, Val};
use cel::context::VariableResolver;
use chrono::{DateTime, Utc};
use quorate_model::{Offset, PartitionId, Record, TopicId};

use super::cost::{JSON_BYTE_COST, MESSAGE_COST_MAX};
use super::fields::Fields;
use super::{json, pubsub};
use crate::FilterFailure;

pub(crate) const ATTRIBUTES: &str = "attributes";
pub(crate) const JSON: &str = "json";
const PUBLISHER: &str = "publisher_id";

/// The names of all variables.
pub(crate) const VARIABLES: &[&str] =
    &[ATTRIBUTES, "ordering_key", "topic", "partition", "offset", "publish_time", PUBLISHER, "priority", "size", JSON];

/// A message as the input of expressions. All expressions that are evaluated on one instance share one cost limit.
pub struct Message<'a> {
    topic: &'a str,
    partition: PartitionId,
    offset: Offset,
    record: &'a Record,
    /// The value of the variable `attributes`. It is built on first use.
    attributes: OnceLock<CelMap<'a>>,
    /// The attributes, plus those that Pub/Sub adds to a dead letter. The map is built on first use, and only for an
    /// expression that names one of the added attributes.
    attributes_with_pubsub_source: OnceLock<CelMap<'a>>,
    /// The parts of the data that the first expression reads.
    fields: OnceLock<Arc<Fields>>,
    /// The value of the variable `json` with only `fields`, parsed on first use.
    json: OnceLock<Result<Box<dyn Val>, FilterFailure>>,
    /// Whether a later expression reads other fields. `whole_json` then takes the place of `json`.
    needs_whole_json: AtomicBool,
    whole_json: OnceLock<Result<Box<dyn Val>, FilterFailure>>,
    /// The cost charged so far. It is atomic only because the evaluator requires `Sync`; one thread uses it at a time.
    charged: AtomicUsize,
}

impl<'a> Message<'a> {
    /// The input for the record at this offset of a partition.
    pub fn new(topic: &'a str, partition: PartitionId, offset: Offset, record: &'a Record) -> Self {
        Self {
            topic,
            partition,
            offset,
            record,
            attributes: OnceLock::new(),
            attributes_with_pubsub_source: OnceLock::new(),
            fields: OnceLock::new(),
            json: OnceLock::new(),
            needs_whole_json: AtomicBool::new(false),
            whole_json: OnceLock::new(),
            charged: AtomicUsize::new(0),
        }
    }

    /// A message without a topic or position, for type checks.
    pub(crate) fn sample(record: &'a Record) -> Self {
        Self::new("", PartitionId::new(TopicId::new(0), 0), Offset::ZERO, record)
    }

    /// The work done so far, in units of a few nanoseconds. A loop over messages can use it to decide when to yield.
    pub fn cost(&self) -> usize {
        // Parsing doesn't count towards the cost limit, because the size of the data already limits it.
        let parsed_bytes = self.json.get().or(self.whole_json.get()).map_or(0, |_| self.record.data.len());
        self.charged.load(Ordering::Relaxed).saturating_add(parsed_bytes * JSON_BYTE_COST)
    }

    /// Adds to the cost. Returns whether the total is within [`MESSAGE_COST_MAX`].
    pub(crate) fn charge(&self, cost: usize) -> bool {
        let total = self.charged.load(Ordering::Relaxed).saturating_add(cost);
        self.charged.store(total, Ordering::Relaxed);
        self.is_within_limit()
    }

    pub(crate) fn is_within_limit(&self) -> bool {
        self.charged.load(Ordering::Relaxed) <= MESSAGE_COST_MAX
    }

    pub(crate) fn attribute_list(&self) -> &[(String, String)] {
        &self.record.attributes
    }

    /// Makes sure that `json` has these fields from now on.
    pub(crate) fn require(&self, fields: &Arc<Fields>) {
        if !fields.is_empty() && !Arc::ptr_eq(self.fields.get_or_init(|| Arc::clone(fields)), fields) {
            self.needs_whole_json.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn json(&self) -> Result<&dyn Val, &FilterFailure> {
        let data = &self.record.data;
        match self.fields.get().filter(|_| !self.needs_whole_json.load(Ordering::Relaxed)) {
            Some(fields) => self.json.get_or_init(|| json::read(data, fields)).as_deref(),
            None => self.whole_json.get_or_init(|| json::read(data, &Fields::Whole)).as_deref(),
        }
    }

    fn attributes(&self) -> &CelMap<'a> {
        self.attributes.get_or_init(|| self.attribute_map().into())
    }

    /// The message's attributes, plus the `CloudPubSubDeadLetterSource*` attributes if it is a dead letter.
    pub(crate) fn attributes_with_pubsub_source(&self) -> &CelMap<'a> {
        self.attributes_with_pubsub_source.get_or_init(|| {
            let mut entries = self.attribute_map();
            for (key, value) in pubsub::source_attributes(self.topic, self.record).into_iter().flatten() {
                entries.insert(CelMapKey::from(key), Box::new(CelString::from(value)));
            }
            entries.into()
        })
    }

    fn attribute_map(&self) -> HashMap<CelMapKey<'a>, Box<dyn Val + 'a>> {
        let attributes = self.record.attributes.iter();
        attributes
            .map(|(key, value)| -> (_, Box<dyn Val + 'a>) {
                (CelMapKey::from(key.as_str()), Box::new(CelString::from(value.as_str())))
            })
            .collect()
    }
}

impl VariableResolver for Message<'_> {
    fn resolve<'b>(&'b self, variable: &str) -> Option<CowVal<'b, 'b>> {
        Some(match variable {
            ATTRIBUTES => CowVal::Borrowed(self.attributes()),
            // The default is never used, because publishing accepts only UTF-8 keys.
            "ordering_key" => text(std::str::from_utf8(&self.record.ordering_key).unwrap_or_default()),
            "topic" => text(self.topic),
            "partition" => number(self.partition.index),
            "offset" => number(self.offset.get()),
            "publish_time" => CowVal::owned(CelTimestamp::from(time(self.record.timestamp_ms).fixed_offset())),
            PUBLISHER => text(self.record.publisher.as_deref().unwrap_or_default()),
            "priority" => number(self.record.options.priority),
            "size" => number(self.record.data.len()),
            JSON => CowVal::Borrowed(self.json().ok()?),
            _ => return None,
        })
    }
}

/// A record that has the named attributes, with empty values.
pub(crate) fn record_with(attributes: Vec<String>) -> Record {
    let mut record = Record::new(0, "", attributes.into_iter().map(|name| (name, String::new())), "");
    record.attributes.dedup();
    record
}

fn text(text: &str) -> CowVal<'_, '_> {
    CowVal::owned(CelString::from(text))
}

fn number<'b>(number: impl TryInto<i64>) -> CowVal<'b, 'b> {
    CowVal::owned(CelInt::from(number.try_into().unwrap_or(i64::MAX)))
}

/// Converts a producer's timestamp. One beyond the calendar's range becomes the latest possible time.
fn time(ms: u64) -> DateTime<Utc> {
    i64::try_from(ms).ok().and_then(DateTime::from_timestamp_millis).unwrap_or(DateTime::<Utc>::MAX_UTC)
}
