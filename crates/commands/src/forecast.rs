//! Forecasts as text and JSON.

use std::fmt;

use quorate_client::Forecast;
use serde::{Serialize, Serializer};
use serde_json::json;

/// Formats a forecast that may be unknown. In JSON, an unknown forecast is `null`. A known one has `seconds: null` if
/// the event, such as a full disk, isn't expected at all.
#[derive(Clone, Copy)]
pub(crate) struct ShownForecast(pub(crate) Option<Forecast>);

impl fmt::Display for ShownForecast {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(forecast) => forecast.fmt(f),
            None => f.write_str("unknown"),
        }
    }
}

impl Serialize for ShownForecast {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let object = |Forecast { time, window, warning }| json!({ "seconds": time.map(|it| it.as_secs()), "window_seconds": window.as_secs(), "warning": warning });
        self.0.map(object).serialize(serializer)
    }
}
