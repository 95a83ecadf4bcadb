//! The metrics of forecasts, and of the certificate's expiry.

use prometheus::{GaugeVec, IntGaugeVec, Registry};
use quorate_model::forecast::{BacklogForecast, Forecast};

use super::{MetricFactory, encode};

/// The series of the forecasts of subscriptions, or of consumer groups.
pub(crate) struct BacklogGauges {
    caught_up_in: GaugeVec,
    loses_messages_in: GaugeVec,
    warning: IntGaugeVec,
}

impl BacklogGauges {
    pub(crate) fn new(make: &MetricFactory<'_>, prefix: &str, labels: &[&str]) -> Result<Self, prometheus::Error> {
        let time = |name: &str, event| make.float_gauges(&format!("{prefix}_{name}_seconds"), &help(event), labels);
        Ok(Self {
            caught_up_in: time("caught_up_in", "the backlog is gone")?,
            loses_messages_in: time("loses_messages_in", "retention removes an unread message")?,
            warning: make.gauges(
                &format!("{prefix}_loss_warning"),
                "1 while a loss is forecast to be near.",
                labels,
            )?,
        })
    }

    pub(crate) fn set(&self, labels: &[&str], forecast: BacklogForecast) {
        self.caught_up_in.with_label_values(labels).set(seconds(forecast.caught_up_in));
        self.loses_messages_in.with_label_values(labels).set(seconds(forecast.loses_messages_in));
        self.warning.with_label_values(labels).set(forecast.loses_messages_in.is_some_and(|it| it.warning).into());
    }
}

pub(crate) fn render_node(
    disk_full_in: Option<Forecast>,
    certificate_seconds: Option<f64>,
    has_certificate_problem: bool,
) -> Result<String, prometheus::Error> {
    let registry = Registry::new();
    let make = MetricFactory { registry: &registry };
    let gauge = |name, help: &str| make.float_gauges(name, help, &[]).map(|it| it.with_label_values::<&str>(&[]));
    gauge("disk_full_in_seconds", &help("only the disk's reserve is free"))?.set(seconds(disk_full_in));
    let is_near = disk_full_in.is_some_and(|it| it.warning);
    make.gauge("disk_full_warning", "1 while a full disk is forecast to be near.")?.set(is_near.into());
    let help = "Time until the certificate of tls.certificate_file expires; +Inf without that file.";
    gauge("certificate_expires_in_seconds", help)?.set(certificate_seconds.unwrap_or(f64::INFINITY));
    let help = "1 while clients would refuse the certificate of tls.certificate_file, or its files can't be used.";
    make.gauge("certificate_problem", help)?.set(has_certificate_problem.into());
    encode(&registry)
}

fn help(event: &str) -> String {
    format!("Forecast of the time until {event}; +Inf if not expected, NaN if unknown.")
}

fn seconds(forecast: Option<Forecast>) -> f64 {
    forecast.map_or(f64::NAN, |it| it.time.map_or(f64::INFINITY, |time| time.as_secs_f64()))
}
