//! Metrics of deliveries: the time until their acknowledgement, and the requests of push subscriptions.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::local::LocalHistogram;
use prometheus::{HistogramOpts, HistogramVec, IntCounter, IntCounterVec};
use quorate_model::partition::subscription::deliver::AckLatency;

use super::{MetricFactory, opts};
use crate::platform::limits::LATENCY_SUBSCRIPTIONS_MAX;

/// The upper limits of the latency buckets in seconds. They reach from a fast handler to a backlog of a day.
const BUCKETS: [f64; 17] =
    [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 1_800.0, 7_200.0, 86_400.0];

/// The label of the subscriptions beyond [`LATENCY_SUBSCRIPTIONS_MAX`]. No subscription can have this name.
const OTHERS: &str = "_other";

/// The outcomes of a push request: a status of 2xx, another status, and no response.
const PUSH_OUTCOMES: [&str; 3] = ["acknowledged", "refused", "unanswered"];

pub(crate) struct Deliveries {
    publish_to_ack: HistogramVec,
    delivery_to_ack: HistogramVec,
    /// The subscriptions that have their own histograms.
    measured: Mutex<BTreeSet<String>>,
    /// The subscriptions that have any series.
    noted: Mutex<BTreeSet<String>>,
    push_requests: IntCounterVec,
}

/// One dispatch actor's buffer for a subscription's latency histograms. An observation takes no lock and no atomic
/// operation.
pub(crate) struct Latencies {
    publish_to_ack: LocalHistogram,
    delivery_to_ack: LocalHistogram,
}

/// The request counters of one push subscription.
pub(crate) struct PushRequests {
    pub(crate) acknowledged: IntCounter,
    pub(crate) refused: IntCounter,
    pub(crate) unanswered: IntCounter,
}

impl Deliveries {
    pub(super) fn new(make: &MetricFactory<'_>) -> Result<Self, prometheus::Error> {
        let histograms = |name, help| {
            let options = HistogramOpts::from(opts(name, help)).buckets(BUCKETS.to_vec());
            let histograms = HistogramVec::new(options, &["subscription"])?;
            make.register(&histograms).map(|()| histograms)
        };
        Ok(Self {
            publish_to_ack: histograms(
                "subscription_publish_to_ack_seconds",
                "Time from a message's publish time, by the publisher's clock, to the arrival of its acknowledgement.",
            )?,
            delivery_to_ack: histograms(
                "subscription_delivery_to_ack_seconds",
                "Time from a message's last delivery to the arrival of its acknowledgement.",
            )?,
            measured: Mutex::default(),
            noted: Mutex::default(),
            push_requests: make.counters(
                "push_requests_total",
                "Requests of push subscriptions: acknowledged by 2xx, refused by another status, or unanswered.",
                &["subscription", "outcome"],
            )?,
        })
    }

    /// Remembers that a subscription has a series.
    pub(super) fn note(&self, subscription: &str) {
        self.noted.lock().insert(subscription.to_owned());
    }

    pub(super) fn noted(&self) -> BTreeSet<String> {
        self.noted.lock().clone()
    }

    pub(crate) fn latencies(&self, subscription: &str) -> Latencies {
        self.note(subscription);
        let mut measured = self.measured.lock();
        if measured.len() < LATENCY_SUBSCRIPTIONS_MAX {
            measured.insert(subscription.to_owned());
        }
        let label = [if measured.contains(subscription) { subscription } else { OTHERS }];
        Latencies {
            publish_to_ack: self.publish_to_ack.with_label_values(&label).local(),
            delivery_to_ack: self.delivery_to_ack.with_label_values(&label).local(),
        }
    }

    pub(crate) fn push_requests(&self, subscription: &str) -> PushRequests {
        self.note(subscription);
        let [acknowledged, refused, unanswered] =
            PUSH_OUTCOMES.map(|outcome| self.push_requests.with_label_values(&[subscription, outcome]));
        PushRequests { acknowledged, refused, unanswered }
    }

    /// Removes the series of a deleted subscription. Some may not exist.
    pub(super) fn forget(&self, subscription: &str) {
        self.noted.lock().remove(subscription);
        self.measured.lock().remove(subscription);
        let _ = self.publish_to_ack.remove_label_values(&[subscription]);
        let _ = self.delivery_to_ack.remove_label_values(&[subscription]);
        for outcome in PUSH_OUTCOMES {
            let _ = self.push_requests.remove_label_values(&[subscription, outcome]);
        }
    }
}

impl Latencies {
    pub(crate) fn observe(&self, latency: AckLatency) {
        self.publish_to_ack.observe(Duration::from_millis(latency.publish_ms).as_secs_f64());
        self.delivery_to_ack.observe(Duration::from_millis(latency.delivery_ms).as_secs_f64());
    }

    /// Adds the observations to the node's histograms.
    pub(crate) fn flush(&self) {
        self.publish_to_ack.flush();
        self.delivery_to_ack.flush();
    }
}
