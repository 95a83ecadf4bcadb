//! Checks that a snapshot loads as it was saved.

use serde_json::Value;

use super::Aggregate;
use crate::{Cause, ClientError};

/// Loads a snapshot's JSON, and fails if the result would be saved differently.
pub(super) fn load<A: Aggregate>(json: &[u8]) -> Result<A, ClientError> {
    let invalid = |error: serde_json::Error| refusal::<A>(&error.to_string());
    let loaded: A = serde_json::from_slice(json).map_err(invalid)?;
    let again = serde_json::to_vec(&loaded).map_err(invalid)?;
    let parse = |json| serde_json::from_slice(json).map(comparable).map_err(invalid);
    if again != json && parse(&again)? != parse(json)? {
        return Err(refusal::<A>("loading ignores or changes a field"));
    }
    Ok(loaded)
}

pub(super) fn refusal<A: Aggregate>(why: &str) -> ClientError {
    ClientError::new(Cause::Json, format!("a snapshot of {:?} wouldn't load as it was saved: {why}", A::SCHEMA))
}

/// Removes what may differ between equal states: the order of sets and maps, and the last digits of a parsed float.
fn comparable(value: Value) -> Value {
    match value {
        Value::Array(items) => {
            let mut items: Vec<_> = items.into_iter().map(comparable).collect();
            items.sort_by_cached_key(Value::to_string);
            items.into()
        }
        Value::Object(mut fields) => {
            fields.sort_keys();
            fields.into_iter().map(|(name, value)| (name, comparable(value))).collect()
        }
        #[expect(clippy::cast_possible_truncation, reason = "it rounds the last digits away")]
        Value::Number(number) if number.is_f64() => number.as_f64().map(|float| float as f32).into(),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::HashSet;

    use super::*;

    #[derive(Default, serde::Serialize, serde::Deserialize)]
    struct Account {
        #[serde(skip_deserializing)]
        balance: u64,
        owners: HashSet<u32>,
        rates: Vec<f64>,
    }

    impl Aggregate for Account {
        const SCHEMA: &'static str = "account/1";
        type Event = ();

        fn apply(&mut self, _: ()) {}
    }

    #[test]
    fn a_snapshot_is_refused_if_loading_loses_a_field_but_not_for_set_order_or_float_rounding() {
        let loads = |account| load::<Account>(&serde_json::to_vec(&account).unwrap()).is_ok();
        let rates = (1..1_000).map(|number| 1.0 / f64::from(number)).collect();
        assert!(loads(Account { balance: 0, owners: (0..100).collect(), rates }));
        assert!(!loads(Account { balance: 120, ..Account::default() }));
        assert!(!loads(Account { rates: vec![f64::NAN], ..Account::default() }));
    }
}
