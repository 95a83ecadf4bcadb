//! Converts between JSON and CEL values.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt;

use cel::Value;
use cel::common::types::{CelBool, CelDouble, CelInt, CelList, CelMap, CelMapKey, CelNull, CelString, CelUInt};
use cel::common::value::Val;
use cel::objects::Key;
use serde::de::{DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value as Json;

use crate::fields::Fields;
use crate::{FILTER_JSON_BYTES_MAX, FilterFailure};

/// Checks all of a message's data, and builds these fields of it. JSON beyond the parser's limits on size, nesting and
/// numbers is told apart from other data, because it may have the fields that a filter looks for.
pub(crate) fn read(data: &[u8], fields: &Fields) -> Result<Box<dyn Val>, FilterFailure> {
    let text = str::from_utf8(data).map_err(|_| FilterFailure::NoJson)?;
    let failure = if text.len() > FILTER_JSON_BYTES_MAX {
        FilterFailure::JsonTooLarge { bytes: text.len() }
    } else {
        let mut parser = serde_json::Deserializer::from_str(text);
        match Build(fields).deserialize(&mut parser).and_then(|value| parser.end().map(|()| value)) {
            Ok(value) => return Ok(value),
            Err(error) => FilterFailure::JsonUnreadable(error.to_string()),
        }
    };
    // This checks only the syntax, and builds no values.
    let is_json = serde_json::from_str::<IgnoredAny>(text).is_ok();
    Err(if is_json { failure } else { FilterFailure::NoJson })
}

/// Builds a value with only these fields. Of two fields with the same name, the later one counts.
struct Build<'a>(&'a Fields);

impl<'de> DeserializeSeed<'de> for Build<'_> {
    type Value = Box<dyn Val>;

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<Self::Value, D::Error> {
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Build<'_> {
    type Value = Box<dyn Val>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(Box::new(CelNull))
    }

    fn visit_bool<E>(self, flag: bool) -> Result<Self::Value, E> {
        Ok(Box::new(CelBool::from(flag)))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Self::Value, E> {
        Ok(Box::new(CelInt::from(number)))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Self::Value, E> {
        match i64::try_from(number) {
            Ok(integer) => Ok(Box::new(CelInt::from(integer))),
            Err(_) => Ok(Box::new(CelUInt::from(number))),
        }
    }

    fn visit_f64<E>(self, number: f64) -> Result<Self::Value, E> {
        Ok(Box::new(CelDouble::from(number)))
    }

    fn visit_str<E>(self, text: &str) -> Result<Self::Value, E> {
        Ok(Box::new(CelString::from(text.to_owned())))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = list.next_element_seed(Build(&Fields::Whole))? {
            items.push(item);
        }
        Ok(Box::new(CelList::from(items)))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self::Value, A::Error> {
        let mut entries = HashMap::new();
        while let Some(Name(name)) = object.next_key()? {
            match self.0.get(&name) {
                Some(fields) => {
                    entries.insert(CelMapKey::from(name.into_owned()), object.next_value_seed(Build(fields))?);
                }
                None => object.next_value().map(|Skipped| ())?,
            }
        }
        Ok(Box::new(CelMap::from(entries)))
    }
}

/// A field's name, which is copied only if it has escapes.
#[derive(Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

/// A value that is checked, but not built. Unlike [`IgnoredAny`], it is subject to the parser's limits on nesting,
/// numbers and escapes, so whether data is readable doesn't depend on the expression.
struct Skipped;

impl<'de> Deserialize<'de> for Skipped {
    fn deserialize<D: Deserializer<'de>>(parser: D) -> Result<Self, D::Error> {
        parser.deserialize_any(Self)
    }
}

impl<'de> Visitor<'de> for Skipped {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_str<E>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self, A::Error> {
        while list.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self, A::Error> {
        while object.next_entry::<Self, Self>()?.is_some() {}
        Ok(self)
    }
}

/// Converts an expression's result to JSON. The error names a type or a number that JSON can't represent.
pub(crate) fn write(value: &Value) -> Result<Json, String> {
    Ok(match value {
        Value::Null => Json::Null,
        Value::Bool(flag) => Json::from(*flag),
        Value::Int(number) => Json::from(*number),
        Value::UInt(number) => Json::from(*number),
        Value::Float(number) if !number.is_finite() => return Err(number.to_string()),
        Value::Float(number) => Json::from(*number),
        Value::String(text) => Json::from(text.as_str()),
        Value::Timestamp(time) => Json::from(time.to_rfc3339()),
        Value::List(items) => Json::Array(items.iter().map(write).collect::<Result<_, _>>()?),
        Value::Map(map) => {
            let name = |key: &Key| match key {
                Key::String(text) => text.to_string(),
                Key::Int(number) => number.to_string(),
                Key::Uint(number) => number.to_string(),
                Key::Bool(flag) => flag.to_string(),
            };
            let fields = map.map.iter().map(|(key, field)| Ok((name(key), write(field)?)));
            Json::Object(fields.collect::<Result<_, String>>()?)
        }
        other => return Err(other.type_of().to_string()),
    })
}
