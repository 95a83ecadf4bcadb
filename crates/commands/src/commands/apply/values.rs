//! Values in a file of resources. They have the syntax of the command line's options.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use quorate_client::{PushFormat, RetryPolicy, Start};
use quorate_model::period::parse_duration;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Deserialize, Deserializer, Error, MapAccess, Unexpected, Visitor};

use crate::commands::route::{By, destination};
use crate::commands::schedule::settings as schedule;
use crate::commands::subscription::{controls, retry};
use crate::commands::topic::settings::{acknowledged_limit, local_size_limit};
pub(super) use crate::values::pairs;
use crate::values::{self, Limit};

/// Accepts a string, a whole number or a TOML date, and returns it as text.
struct Text;

impl<'de> Visitor<'de> for Text {
    type Value = String;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a string in quotes, or a whole number")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<String, E> {
        Ok(text.to_owned())
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<String, E> {
        Ok(number.to_string())
    }

    /// The TOML parser presents a date as a map.
    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<String, A::Error> {
        let date = toml::value::Datetime::deserialize(MapAccessDeserializer::new(map));
        date.map(|date| date.to_string()).map_err(|_| A::Error::invalid_type(Unexpected::Map, &self))
    }
}

/// Defines types that are deserialized by the parsers of the command line.
macro_rules! parsed {
    ($($name:ident($type:ty) = $parse:expr;)*) => {$(
        #[derive(Clone, Debug)]
        pub(super) struct $name(pub(super) $type);

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = deserializer.deserialize_any(Text)?;
                $parse(text.as_str()).map(Self).map_err(D::Error::custom)
            }
        }
    )*};
}

parsed! {
    AgeLimit(Limit<Duration>) = values::age_limit;
    AcknowledgedLimit(Limit<Duration>) = acknowledged_limit;
    UnhandledAction(quorate_client::Unhandled) = crate::commands::topic::settings::unhandled;
    SizeLimit(Limit<u64>) = values::size_limit;
    LocalSizeLimit(Limit<u64>) = local_size_limit;
    CountLimit(Limit<u64>) = values::count_limit;
    MessageSize(u64) = values::size_up_to::<u64>(16 << 20);
    Period(Duration) = parse_duration;
    IntervalStart(schedule::Start) = interval_start;
    Position(Start) = values::position;
    Retry(RetryPolicy) = retry::policy;
    Destination((String, u32)) = destination;
    Format(PushFormat) = controls::push_format;
    Strategy(By) = strategy;
}

fn interval_start(text: &str) -> Result<schedule::Start, String> {
    if text.ends_with(" ago") {
        return Err("this start would change at every run; write a time such as 2027-03-01T09:00:00Z".to_owned());
    }
    schedule::start(text)
}

fn strategy(text: &str) -> Result<By, String> {
    let names: Vec<_> = By::value_variants().iter().map(|by| by.name()).collect();
    By::from_str(text, false).map_err(|_| format!("write one of {}", names.join(", ")))
}

/// Returns a topic's name, unless it is empty.
pub(super) fn unless_empty(name: &str) -> Option<String> {
    (!name.is_empty()).then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_time_may_be_a_date_of_toml() {
        let parse = |value: &str| {
            toml::from_str::<BTreeMap<String, Position>>(&format!("from = {value}")).map(|table| table["from"].0)
        };
        assert_eq!(parse("1970-01-01T01:00:02+01:00"), Ok(Start::Time(2_000)));
        assert!(parse("{ year = 1970 }").is_err_and(|error| error.message().contains("in quotes")));
    }
}
