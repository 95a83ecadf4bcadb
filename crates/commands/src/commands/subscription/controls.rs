//! The options for circuit breakers, rate limits and push, which `create`, `update` and `quorate apply` share.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use quorate_client::{CircuitBreaker, DeliveryControls, Push, PushFormat, Subscriptions};
use quorate_model::controls::{BreakerPolicy, PUSH_CONCURRENCY_DEFAULT, SigningKey};
use quorate_model::period::{duration_text, parse_duration};

/// The most bytes that are read of a file with a push secret. The broker's limit on a secret is far lower, so it
/// refuses a secret that was cut here.
const SECRET_FILE_BYTES: u64 = 4_096;

const FORMATS: [(&str, PushFormat); 4] = [
    ("wrapped", PushFormat::Wrapped),
    ("raw", PushFormat::Raw),
    ("raw-with-headers", PushFormat::RawWithHeaders),
    ("cloudevent", PushFormat::CloudEvent),
];

#[derive(Debug, Default, PartialEq, Args)]
pub(crate) struct ControlOptions {
    /// Add a circuit breaker: stop delivering while most messages fail, without using up their attempts. Each
    /// --breaker-… option implies it
    #[arg(long)]
    pub(crate) breaker: bool,
    /// Share of the window that must fail for the breaker to open, 50 at first
    #[arg(long, value_name = "PERCENT")]
    pub(crate) breaker_failure_percent: Option<u32>,
    /// Number of a partition's latest messages that the breaker considers, 20 at first
    #[arg(long, value_name = "COUNT")]
    pub(crate) breaker_window: Option<u32>,
    /// Number of different messages that must fail for the breaker to open, 5 at first
    #[arg(long, value_name = "COUNT")]
    pub(crate) breaker_min_failures: Option<u32>,
    /// Time between the probes of an open breaker, 30s at first
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) breaker_probe_interval: Option<Duration>,
    /// Maximum number of deliveries per second in all partitions together, retries included; 0 removes the limit
    #[arg(long, value_name = "COUNT")]
    pub(crate) max_deliveries_per_second: Option<u32>,
    /// Post each message to this URL, which the nodes' setting push.allowed_urls must allow
    #[arg(long, value_name = "URL")]
    pub(crate) push: Option<String>,
    /// Form of the requests: wrapped (as Google Pub/Sub, and at first), raw, raw-with-headers or cloudevent
    #[arg(long, value_name = "FORMAT", value_parser = push_format)]
    pub(crate) push_format: Option<PushFormat>,
    /// Maximum number of concurrent requests per node, 16 at first
    #[arg(long, value_name = "COUNT")]
    pub(crate) push_concurrency: Option<u32>,
    /// File with the secret that signs the requests; an empty name removes the secret
    #[arg(long, value_name = "FILE", value_parser = |text: &str| Ok::<_, String>(PathBuf::from(text)))]
    pub(crate) push_secret_file: Option<PathBuf>,
}

impl ControlOptions {
    pub(crate) fn names_breaker(&self) -> bool {
        let counts = [self.breaker_failure_percent, self.breaker_window, self.breaker_min_failures];
        self.breaker || counts.iter().any(Option::is_some) || self.breaker_probe_interval.is_some()
    }

    pub(crate) fn names_push(&self) -> bool {
        let details = self.push_format.is_some() || self.push_concurrency.is_some() || self.push_secret_file.is_some();
        self.push.is_some() || details
    }

    /// Merges the options into the present controls.
    pub(crate) fn over(&self, present: &DeliveryControls) -> Result<DeliveryControls, String> {
        let mut controls = present.clone();
        if let Some(limit) = self.max_deliveries_per_second {
            controls.max_deliveries_per_second = (limit > 0).then_some(limit);
        }
        if self.names_breaker() {
            self.set_breaker(controls.circuit_breaker.get_or_insert_default());
        }
        if self.names_push() {
            self.set_push(controls.push.get_or_insert_default())?;
        }
        Ok(controls)
    }

    fn set_breaker(&self, breaker: &mut CircuitBreaker) {
        let interval = self.breaker_probe_interval.or(breaker.probe_interval);
        let policy = BreakerPolicy::with_defaults(
            self.breaker_failure_percent.or(breaker.failure_percent),
            self.breaker_window.or(breaker.window),
            self.breaker_min_failures.or(breaker.min_failures),
            None,
        );
        breaker.failure_percent = Some(policy.failure_percent);
        breaker.window = Some(policy.window);
        breaker.min_failures = Some(policy.min_failures);
        breaker.probe_interval = interval.or(Some(Duration::from_millis(policy.probe_interval_ms)));
    }

    fn set_push(&self, push: &mut Push) -> Result<(), String> {
        push.url = self.push.as_ref().unwrap_or(&push.url).clone();
        if push.url.is_empty() {
            return Err("the options of push need a push URL, and the subscription has none".to_owned());
        }
        push.format = self.push_format.unwrap_or(push.format);
        push.max_concurrency = self.push_concurrency.or(push.max_concurrency).or(Some(PUSH_CONCURRENCY_DEFAULT));
        if let Some(path) = &self.push_secret_file {
            let secret = if path.as_os_str().is_empty() { None } else { Some(read_secret(path)?) };
            let fingerprint = secret.clone().map(|secret| SigningKey(secret).fingerprint()).unwrap_or_default();
            if fingerprint != push.secret_fingerprint {
                push.secret = Some(secret.unwrap_or_default());
                push.secret_fingerprint = fingerprint;
            }
        }
        Ok(())
    }
}

/// Returns `subscriptions` set up so that a creation or update sends only the controls that differ between `old` and
/// `new`. Sending a push destination needs further permissions, even if it is unchanged.
pub(crate) fn changing(
    mut subscriptions: Subscriptions,
    old: &DeliveryControls,
    new: &DeliveryControls,
) -> Subscriptions {
    if new.circuit_breaker != old.circuit_breaker {
        subscriptions = subscriptions.with_circuit_breaker(new.circuit_breaker);
    }
    if new.max_deliveries_per_second != old.max_deliveries_per_second {
        subscriptions = subscriptions.with_max_deliveries_per_second(new.max_deliveries_per_second);
    }
    if new.push != old.push {
        subscriptions = subscriptions.with_push(new.push.clone());
    }
    subscriptions
}

pub(crate) fn push_format(text: &str) -> Result<PushFormat, String> {
    let found = FORMATS.iter().find(|(name, _)| *name == text).map(|(_, format)| *format);
    found.ok_or_else(|| format!("write one of {}", FORMATS.map(|(name, _)| name).join(", ")))
}

pub(super) fn format_name(format: PushFormat) -> &'static str {
    FORMATS.iter().find(|(_, it)| *it == format).map_or("unknown", |(name, _)| name)
}

/// Describes a circuit breaker; empty if there is none.
pub(crate) fn breaker_text(controls: &DeliveryControls) -> String {
    let text = |it: CircuitBreaker| {
        let [percent, window, least] = [it.failure_percent, it.window, it.min_failures].map(Option::unwrap_or_default);
        let interval = duration_text(it.probe_interval.unwrap_or_default());
        format!("opens when {percent}% of {window} messages fail, at least {least}; probes every {interval}")
    };
    controls.circuit_breaker.map(text).unwrap_or_default()
}

/// Describes a push destination; empty if there is none.
pub(crate) fn push_text(controls: &DeliveryControls) -> String {
    let text = |it: &Push| {
        let format = format_name(it.format);
        let most = it.max_concurrency.unwrap_or(0);
        let fingerprint = &it.secret_fingerprint;
        let signed = if fingerprint.is_empty() { "unsigned".to_owned() } else { format!("signed ({fingerprint})") };
        format!("{}, {format}, {most} at once, {signed}", it.url)
    };
    controls.push.as_ref().map(text).unwrap_or_default()
}

fn read_secret(path: &Path) -> Result<String, String> {
    let failed = |why: String| format!("{}: {why}", path.display());
    let file = File::open(path).map_err(|error| failed(error.to_string()))?;
    let text = crate::text_file::read_from(file, SECRET_FILE_BYTES).map_err(failed)?;
    match text.trim() {
        "" => Err(format!("{} is empty; it must hold the push secret", path.display())),
        secret => Ok(secret.to_owned()),
    }
}
