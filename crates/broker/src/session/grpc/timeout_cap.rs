//! A node limits every request's timeout. This adds a note about that limit to the errors that it causes, because the
//! client may have asked for a longer timeout.

use std::time::Duration;

use quorate_model::Reason;
use tonic::metadata::MetadataMap;

use crate::platform::deadline::{Deadline, asked_timeout};
use crate::platform::error::ApiError;
use crate::platform::limits::REQUEST_TIME_MAX;

/// The time at which [`REQUEST_TIME_MAX`] ends a request whose caller would wait longer.
#[derive(Clone, Copy)]
pub(super) struct TimeoutCap(Option<Deadline>);

impl TimeoutCap {
    /// How much earlier a nested call may time out. Each hop subtracts its own margin.
    const EARLY_MAX: Duration = Duration::from_millis(500);

    pub(super) fn of(metadata: &MetadataMap) -> Self {
        let is_capped = asked_timeout(metadata).is_none_or(|asked| asked > REQUEST_TIME_MAX);
        Self(is_capped.then(|| Deadline::of(metadata)))
    }

    /// Names the limit in an error that it has caused.
    pub(super) fn explain(self, error: ApiError) -> ApiError {
        let is_timeout = matches!(error.reason(), Reason::DeadlineExceeded | Reason::CommitUnknown);
        if !is_timeout || self.0.is_none_or(|deadline| deadline.remaining() > Self::EARLY_MAX) {
            return error;
        }
        error
            .with_note(&format!("a node limits the timeout of a request to {REQUEST_TIME_MAX:?}"))
            .with("timeout_limit_ms", &REQUEST_TIME_MAX.as_millis())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_timeout_error_mentions_the_nodes_cap_on_timeouts_only_if_that_cap_caused_it() {
        for (asked, is_capped) in [(None, true), (Some("2M"), true), (Some("30S"), false), (Some("5S"), false)] {
            let mut metadata = MetadataMap::new();
            if let Some(asked) = asked {
                metadata.insert("grpc-timeout", asked.parse().expect("a valid header value"));
            }
            let cap = TimeoutCap::of(&metadata);
            let names_limit = |error| cap.explain(error).into_status().message().ends_with("of a request to 30s");
            assert!(!names_limit(ApiError::expired()), "another timeout came first");
            tokio::time::sleep(Deadline::of(&metadata).remaining()).await;
            let forwarded = ApiError::received(&ApiError::expired().into_status());
            assert_eq!([ApiError::expired(), forwarded].map(names_limit), [is_capped; 2], "{asked:?}");
            assert!(!names_limit(ApiError::draining()));
        }
    }
}
