//! Request deadlines. Work is dropped once its caller has stopped waiting.

use std::future::Future;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tonic::metadata::MetadataMap;

use super::limits::{DEADLINE_MARGIN_MAX, REQUEST_TIME_MAX};

/// The time by which the response must be ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Deadline(Instant);

tokio::task_local! {
    /// The deadline of the request that this task serves.
    static CURRENT: Deadline;
}

/// The deadline passed before the work finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expired;

impl Deadline {
    /// The caller's `grpc-timeout`, minus a margin for sending the response.
    pub(crate) fn of(metadata: &MetadataMap) -> Self {
        let granted = asked_timeout(metadata).unwrap_or(REQUEST_TIME_MAX).min(REQUEST_TIME_MAX);
        Self::after(granted - (granted / 10).min(DEADLINE_MARGIN_MAX))
    }

    /// The deadline that is `time` from now.
    #[must_use]
    pub fn after(time: Duration) -> Self {
        Self(Instant::now() + time)
    }

    /// The earlier of `time` from now and the deadline of the request that this task serves. It is for nested work that
    /// isn't given the request's deadline, but must end in time for the response.
    pub(crate) fn of_request_or(time: Duration) -> Self {
        CURRENT.try_with(|request| request.within(time)).unwrap_or_else(|_| Self::after(time))
    }

    /// Runs `work` with this as the task's request deadline.
    ///
    /// This isn't an `async fn`, because the future of one would store `work` twice.
    pub(crate) fn answer<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    /// The earlier of this deadline and `time` from now.
    pub fn within(self, time: Duration) -> Self {
        Self(self.0.min(Instant::now() + time))
    }

    pub(crate) fn expired(self) -> bool {
        Instant::now() >= self.0
    }

    /// The time until the deadline; zero once it has passed.
    #[must_use]
    pub fn remaining(self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }

    /// Runs `work` until it finishes, or drops it at the deadline.
    pub async fn limit<F: Future>(self, work: F) -> Result<F::Output, Expired> {
        timeout_at(self.0, work).await.map_err(|_| Expired)
    }
}

/// The caller's `grpc-timeout`.
pub(crate) fn asked_timeout(metadata: &MetadataMap) -> Option<Duration> {
    metadata.get("grpc-timeout").and_then(|value| value.to_str().ok()).and_then(parse_timeout)
}

/// Parses `grpc-timeout`: at most eight digits and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let unit = text.chars().last()?;
    let digits = &text[..text.len() - unit.len_utf8()];
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let amount: u64 = digits.parse().ok()?;
    Some(match unit {
        'H' => Duration::from_secs(amount * 3_600),
        'M' => Duration::from_secs(amount * 60),
        'S' => Duration::from_secs(amount),
        'm' => Duration::from_millis(amount),
        'u' => Duration::from_micros(amount),
        'n' => Duration::from_nanos(amount),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeout_header_is_parsed() {
        assert_eq!(parse_timeout("2S"), Some(Duration::from_secs(2)));
        assert_eq!(parse_timeout("99999999m"), Some(Duration::from_millis(99_999_999)));
        for malformed in ["", "S", "100000000m", "-1S", "1.5S", "1s", "1é"] {
            assert_eq!(parse_timeout(malformed), None, "{malformed}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn deadline_leaves_a_margin_for_the_response() {
        let mut metadata = MetadataMap::new();
        metadata.insert("grpc-timeout", "1S".parse().expect("a valid header value"));
        let deadline = Deadline::of(&metadata);
        assert_eq!(deadline.remaining(), Duration::from_millis(980));
        assert_eq!(deadline.limit(std::future::pending::<()>()).await, Err(Expired));
        assert!(deadline.expired());
    }
}
