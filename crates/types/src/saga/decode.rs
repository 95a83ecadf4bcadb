//! Reads a stored state. Programs in other languages may have appended it, so `null` counts as an absent field, a time
//! may have a fraction, and an error names its field.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::{JSON_BYTES_MAX, SagaState, TEXT_BYTES_MAX};

impl SagaState {
    /// Parses the data of a message in the stream `key`. The error is text for the user.
    pub fn decode(key: &[u8], data: &[u8]) -> Result<Self, String> {
        Self::parse(key, data).map_err(|why| why[..why.floor_char_boundary(TEXT_BYTES_MAX)].to_owned())
    }

    fn parse(key: &[u8], data: &[u8]) -> Result<Self, String> {
        if data.len() > JSON_BYTES_MAX {
            return Err(format!("the data has {} bytes; the limit is {JSON_BYTES_MAX}", data.len()));
        }

        let object =
            serde_json::from_slice(data).map_err(|error| format!("the data can't be read as JSON: {error}"))?;
        let mut fields = Fields(object);
        let state = Self {
            id: fields.required("id")?,
            name: fields.required("name")?,
            steps: fields.required("steps")?,
            input: fields.0.remove("input").unwrap_or_default(),
            results: fields.or_default("results")?,
            status: fields.required("status")?,
            position: fields.or_default("position")?,
            failure: fields.optional("failure")?,
            turn: fields.or_default("turn")?,
            claimed: fields.or_default("claimed")?,
            failed_attempts: fields.or_default("failed_attempts")?,
            last_error: fields.or_default("last_error")?,
            failures: fields.or_default("failures")?,
            compensations: fields.or_default("compensations")?,
            began_ms: fields.time_ms("began_ms")?.unwrap_or_default(),
            deadline_ms: fields.time_ms("deadline_ms")?,
            interventions: fields.or_default("interventions")?,
            unknown: fields.0.into_iter().collect(),
        };

        if !state.status.is_over() && state.step().is_none() {
            let position = state.position;
            let count = state.steps.len();
            return Err(format!("position: {position} must be below the number of steps, {count}"));
        }
        if state.id.as_bytes() == key { Ok(state) } else { Err("id: it must be the ordering key".to_owned()) }
    }
}

/// The fields of a state that haven't been read yet.
struct Fields(Map<String, Value>);

impl Fields {
    fn optional<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, String> {
        serde_json::from_value(self.0.remove(name).unwrap_or_default()).map_err(|error| format!("{name}: {error}"))
    }

    fn required<T: DeserializeOwned>(&mut self, name: &str) -> Result<T, String> {
        self.optional(name)?.ok_or_else(|| format!("{name}: required"))
    }

    fn or_default<T: DeserializeOwned + Default>(&mut self, name: &str) -> Result<T, String> {
        self.optional(name).map(Option::unwrap_or_default)
    }

    fn time_ms(&mut self, name: &str) -> Result<Option<u64>, String> {
        if let Some(time) = self.0.get_mut(name).filter(|time| time.is_f64())
            && let Some(whole) = time.as_f64().and_then(|ms| format!("{ms:.0}").parse::<u64>().ok())
        {
            *time = whole.into();
        }
        self.optional(name)
    }
}
