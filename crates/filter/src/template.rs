//! Expressions that compute a field of a routed message.

use bytes::Bytes;
use cel::Value;

use super::cost::Cost;
use super::numbers::whole;
use super::program::Program;
use super::{FilterError, FilterFailure, Message, json};

/// A compiled expression for an attribute, an ordering key or the data.
#[derive(Debug)]
pub struct Template(Program);

impl Template {
    /// Compiles a stored template, whatever its cost. A costly template fails for each message for which it exceeds the
    /// cost limit.
    pub fn compile(text: &str) -> Result<Self, FilterError> {
        Program::parse(text, Cost::of_template).map(|(program, _)| Self(program))
    }

    /// Compiles the template of a request. Also rejects one that is too costly, or names an unknown time zone.
    pub fn compile_new(text: &str) -> Result<Self, FilterError> {
        let template = Self::compile(text)?;
        template.0.check_new().map(|()| template)
    }

    /// Evaluates the template. A string or bytes are returned unchanged, any other value as JSON.
    pub fn apply(&self, message: &Message<'_>) -> Result<Bytes, FilterFailure> {
        serialize(self.value(message)?)
    }

    /// Like [`apply`](Self::apply), but fails for null and for bytes that aren't UTF-8. A double without a
    /// fraction is written as an integer, so that `7.0` gives the same ordering key as `7`.
    pub fn text(&self, message: &Message<'_>) -> Result<String, FilterFailure> {
        let no_text = |kind: &str| FilterFailure::NoText { kind: kind.to_owned() };
        match self.value(message)? {
            Value::Null => Err(no_text("null")),
            Value::Float(number) if whole(number).is_some() => Ok(whole(number).unwrap_or_default().to_string()),
            value => String::from_utf8(serialize(value)?.into()).map_err(|_| no_text("bytes")),
        }
    }

    fn value(&self, message: &Message<'_>) -> Result<Value, FilterFailure> {
        self.0.evaluate(message, |value| Ok(Value::try_from(value)?))
    }
}

fn serialize(value: Value) -> Result<Bytes, FilterFailure> {
    match value {
        Value::String(text) => Ok(Bytes::from(text.as_bytes().to_vec())),
        Value::Bytes(bytes) => Ok(Bytes::from(bytes.to_vec())),
        value => {
            let json = json::write(&value).map_err(|kind| FilterFailure::NoText { kind })?;
            Ok(Bytes::from(json.to_string()))
        }
    }
}
