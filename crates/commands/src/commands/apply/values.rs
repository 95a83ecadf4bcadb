//! Values in a file of resources. They have the syntax of the command line's options.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use quorate_client::{PushFormat, RetryPolicy, Start};
use quorate_model::period::parse_duration;
use serde::de::{Deserialize, Deserializer, Error, Visitor};

use crate::commands::route::{By, destination};
use crate::commands::schedule::settings as schedule;
use crate::commands::subscription::{controls, retry};
use crate::commands::topic::settings::{acknowledged_limit, local_size_limit};
pub(super) use crate::values::pairs;
use crate::values::{self, Limit};

/// Accepts a string or a whole number, and returns it as text.
struct Text;

impl Visitor<'_> for Text {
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
