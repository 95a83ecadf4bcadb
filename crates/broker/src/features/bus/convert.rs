//! Checks the settings of a `JoinBusRequest`, before anything is created.

use quorate_model::Reason;
use quorate_model::limits::{DELIVERY_ATTEMPTS_MAX, PARTITIONS_MAX};
use quorate_proto::v1::{self, BusUse};

use super::engine::BusNames;
use crate::features::subscriptions::convert::retry_policy;
use crate::log::convert::duration_ms;
use crate::platform::error::ApiError;

/// Checks the request's settings. Those that don't apply to its use are refused.
pub(super) fn check_settings(request: &v1::JoinBusRequest, names: &BusNames) -> Result<(), ApiError> {
    let has_attempts = matches!(names.kind, BusUse::HandleEvent | BusUse::HandleTask);
    for (field, is_misplaced) in [
        ("attempts", request.attempts > 0 && !has_attempts),
        ("retry_policy", request.retry_policy.is_some() && names.is_sender()),
        ("has_result", request.has_result && names.kind != BusUse::HandleTask),
    ] {
        if is_misplaced {
            let text = format!("{field}: doesn't apply to {}", names.kind.as_str_name());
            return Err(ApiError::new(Reason::InvalidArgument, text).with("field", &field));
        }
    }

    let defaults = request.defaults.clone().unwrap_or_default();
    for (field, value, limit) in [
        ("attempts", request.attempts, DELIVERY_ATTEMPTS_MAX),
        ("defaults.attempts", defaults.attempts, DELIVERY_ATTEMPTS_MAX),
        ("defaults.partitions", defaults.partitions, PARTITIONS_MAX),
    ] {
        if value > limit {
            return Err(ApiError::invalid(Reason::InvalidArgument, field, &value, &format!("at most {limit}")));
        }
    }
    if let Some(retention) = defaults.result_retention {
        duration_ms(retention, "defaults.result_retention", 1..=u64::MAX)?;
    }
    retry_policy(defaults.retry_policy)?;
    retry_policy(request.retry_policy.clone()).map(drop)
}
