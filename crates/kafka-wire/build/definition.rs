//! Reads Kafka's JSON definition of a message.

use std::error::Error;
use std::fs;
use std::num::ParseIntError;

use serde::Deserialize;
use serde_json::Value;

/// Fields that Kafka 4.0 has removed from its definitions, but that old versions which a node offers still have. Each
/// entry holds the message's name, the name of the preceding field, and the removed field's definition.
const REMOVED_FIELDS: [(&str, &str, &str); 4] = [
    ("ListOffsetsRequest", "Timestamp", r#"{"name":"MaxNumOffsets","type":"int32","versions":"0","default":"1"}"#),
    ("ListOffsetsResponse", "ErrorCode", r#"{"name":"OldStyleOffsets","type":"[]int64","versions":"0"}"#),
    ("OffsetCommitRequest", "CommittedOffset", r#"{"name":"CommitTimestamp","type":"int64","versions":"1"}"#),
    ("DescribeConfigsResponse", "ReadOnly", r#"{"name":"IsDefault","type":"bool","versions":"0"}"#),
];

/// A request or a response.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Message {
    pub(crate) api_key: i16,
    pub(crate) name: String,
    pub(crate) flexible_versions: Versions,
    pub(crate) fields: Vec<Field>,
    /// Structs that several fields share.
    #[serde(default)]
    pub(crate) common_structs: Vec<SharedStruct>,
}

#[derive(Deserialize)]
pub(crate) struct SharedStruct {
    pub(crate) name: String,
    pub(crate) fields: Vec<Field>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Field {
    pub(crate) name: String,
    #[serde(rename = "type")]
    pub(crate) kind: String,
    pub(crate) versions: Versions,
    pub(crate) nullable_versions: Option<Versions>,
    /// Set for a tagged field, which is left out of a message while it has its default value.
    pub(crate) tag: Option<u32>,
    pub(crate) default: Option<Value>,
    pub(crate) fields: Option<Vec<Field>>,
}

/// An inclusive range of versions. It is empty if `first` is above `last`.
#[derive(Clone, Copy, Deserialize, PartialEq)]
#[serde(try_from = "String")]
pub(crate) struct Versions {
    pub(crate) first: i16,
    pub(crate) last: i16,
}

impl Message {
    /// Reads a definition, in which whole lines may be comments.
    pub(crate) fn load(path: &str) -> Result<Self, Box<dyn Error>> {
        let text = fs::read_to_string(path).map_err(|error| format!("{path}: {error}"))?;
        let json: String = text.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
        let mut message: Self = serde_json::from_str(&json).map_err(|error| format!("{path}: {error}"))?;
        for (_, before, field) in REMOVED_FIELDS.iter().filter(|(name, ..)| *name == message.name) {
            let (fields, at) = find(&mut message.fields, before).ok_or_else(|| format!("{path} lacks {before}"))?;
            fields.insert(at + 1, serde_json::from_str(field)?);
        }
        Ok(message)
    }
}

/// Finds the field with this name at any depth. Returns the list of fields that contains it, and its index there.
fn find<'a>(fields: &'a mut Vec<Field>, name: &str) -> Option<(&'a mut Vec<Field>, usize)> {
    match fields.iter().position(|field| field.name == name) {
        Some(at) => Some((fields, at)),
        None => fields.iter_mut().find_map(|field| find(field.fields.as_mut()?, name)),
    }
}

impl Field {
    /// The default value as text. The definitions quote some numbers and not others.
    pub(crate) fn default_text(&self) -> Option<String> {
        self.default.as_ref().map(|value| value.as_str().map_or_else(|| value.to_string(), str::to_owned))
    }
}

impl Versions {
    pub(crate) const NONE: Self = Self { first: i16::MAX, last: -1 };

    pub(crate) fn within(self, other: Self) -> Self {
        Self { first: self.first.max(other.first), last: self.last.min(other.last) }
    }

    pub(crate) fn is_empty(self) -> bool {
        self.first > self.last
    }
}

impl TryFrom<String> for Versions {
    type Error = ParseIntError;

    /// Parses `none`, `3`, `3+` or `3-7`.
    fn try_from(text: String) -> Result<Self, ParseIntError> {
        if text == "none" {
            return Ok(Self::NONE);
        }
        if let Some(first) = text.strip_suffix('+') {
            return Ok(Self { first: first.parse()?, last: i16::MAX });
        }
        let (first, last) = text.split_once('-').unwrap_or((&text, &text));
        Ok(Self { first: first.parse()?, last: last.parse()? })
    }
}
