//! Converts forecasts and accuracies to and from `quorate.v1`.

use quorate_model::forecast::{Accuracy, BacklogForecast, Forecast};
use quorate_proto::v1;

pub(crate) fn encode(Forecast { time, window, warning }: Forecast) -> v1::Forecast {
    v1::Forecast { time: time.and_then(|time| time.try_into().ok()), window: window.try_into().ok(), warning }
}

pub(crate) fn decode(v1::Forecast { time, window, warning }: v1::Forecast) -> Forecast {
    let [time, window] = [time, window].map(|it| it.and_then(|it| it.try_into().ok()));
    Forecast { time, window: window.unwrap_or_default(), warning }
}

/// A protobuf message with a backlog's two forecasts: when it is caught up, and when it begins to lose messages.
pub(crate) trait HasForecast {
    fn forecast(&self) -> BacklogForecast;
    fn set_forecast(&mut self, forecast: BacklogForecast);
}

macro_rules! has_forecast {
    ($($message:ty),*) => {$(
        impl HasForecast for $message {
            fn forecast(&self) -> BacklogForecast {
                let caught_up_in = self.caught_up_in.map(decode);
                let loses = self.loses_messages_in.map(decode);
                BacklogForecast { caught_up_in, loses_messages_in: loses }
            }

            fn set_forecast(&mut self, forecast: BacklogForecast) {
                self.caught_up_in = forecast.caught_up_in.map(encode);
                self.loses_messages_in = forecast.loses_messages_in.map(encode);
            }
        }
    )*};
}

has_forecast!(v1::SubscriptionSummary, v1::ConsumerGroup, v1::ConsumerGroupPartition);

pub(crate) fn encode_accuracy(accuracy: Accuracy) -> v1::Accuracy {
    match accuracy {
        Accuracy::AT_LEAST => v1::Accuracy::AtLeast,
        Accuracy::AT_MOST => v1::Accuracy::AtMost,
        Accuracy::ESTIMATE => v1::Accuracy::Estimate,
        _ => v1::Accuracy::Exact,
    }
}

pub(crate) fn decode_accuracy(accuracy: v1::Accuracy) -> Accuracy {
    match accuracy {
        v1::Accuracy::Exact => Accuracy::default(),
        v1::Accuracy::AtLeast => Accuracy::AT_LEAST,
        v1::Accuracy::AtMost => Accuracy::AT_MOST,
        v1::Accuracy::Estimate | v1::Accuracy::Unspecified => Accuracy::ESTIMATE,
    }
}
