//! Converts between JSON and CEL values.

use std::collections::HashMap;

use cel::Value;
use cel::common::types::{CelBool, CelDouble, CelInt, CelList, CelMap, CelMapKey, CelNull, CelString, CelUInt};
use cel::common::value::Val;
use cel::objects::Key;
use serde::de::IgnoredAny;
use serde_json::Value as Json;

use crate::{FILTER_JSON_BYTES_MAX, FilterFailure};

/// Parses a message's data. JSON beyond the parser's limits on size, nesting and numbers is told apart from other data,
/// because it may have the fields that a filter looks for.
pub(crate) fn read(data: &[u8]) -> Result<Box<dyn Val>, FilterFailure> {
    let text = str::from_utf8(data).map_err(|_| FilterFailure::NoJson)?;
    let failure = if text.len() > FILTER_JSON_BYTES_MAX {
        FilterFailure::JsonTooLarge { bytes: text.len() }
    } else {
        match serde_json::from_str(text) {
            Ok(json) => return Ok(value(json)),
            Err(error) => FilterFailure::JsonUnreadable(error.to_string()),
        }
    };
    // This checks only the syntax, and builds no values.
    let is_json = serde_json::from_str::<IgnoredAny>(text).is_ok();
    Err(if is_json { failure } else { FilterFailure::NoJson })
}

fn value(json: Json) -> Box<dyn Val> {
    match json {
        Json::Null => Box::new(CelNull),
        Json::Bool(flag) => Box::new(CelBool::from(flag)),
        Json::Number(number) => match (number.as_i64(), number.as_u64()) {
            (Some(integer), _) => Box::new(CelInt::from(integer)),
            (None, Some(large)) => Box::new(CelUInt::from(large)),
            (None, None) => Box::new(CelDouble::from(number.as_f64().unwrap_or(f64::NAN))),
        },
        Json::String(text) => Box::new(CelString::from(text)),
        Json::Array(items) => Box::new(CelList::from(items.into_iter().map(value).collect::<Vec<_>>())),
        Json::Object(fields) => {
            let fields = fields.into_iter().map(|(name, field)| (CelMapKey::from(name), value(field)));
            Box::new(CelMap::from(fields.collect::<HashMap<_, _>>()))
        }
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
