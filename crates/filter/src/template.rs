//! Expressions that compute a field of a routed message.

use std::sync::Arc;

use bytes::Bytes;
use cel::Value;

use super::cost::Cost;
use super::fields::Fields;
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

    /// Lets templates that are applied to the same [`Message`] share one pass over its data, for the fields that any of
    /// them reads. Otherwise the second one builds all values of the data.
    pub fn share_parsing<'a>(templates: impl IntoIterator<Item = &'a mut Self>) {
        let templates = Vec::from_iter(templates);
        let fields = templates.iter().map(|template| Fields::clone(&template.0.fields));
        let all = Arc::new(fields.fold(Fields::default(), Fields::union));
        for template in templates {
            template.0.fields = Arc::clone(&all);
        }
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
