//! Ranges of acks and of their results on a subscriber's stream.

use quorate_broker::convert::delivery::settlement;
use quorate_broker::limits::ACK_IDS_MAX;
use quorate_broker::{AckResult, ApiError};
use quorate_model::Reason;
use quorate_proto::v1;

/// Checks that the ranges together name at least one delivery, and no more than a request with single ack ids may.
pub(super) fn check_count(ranges: &[v1::AckRange]) -> Result<(), ApiError> {
    let count: u64 = ranges.iter().map(|range| 1 + u64::from(range.following)).sum();
    if count == 0 || count > ACK_IDS_MAX as u64 {
        let expected = format!("1 to {ACK_IDS_MAX} deliveries in all");
        return Err(ApiError::invalid(Reason::InvalidArgument, "ack_ranges", &count, &expected));
    }
    Ok(())
}

/// Merges consecutive ack results with the same action and outcome into ranges, and keeps their order.
pub(super) fn settlements(answered: &[AckResult]) -> Vec<v1::SettlementRange> {
    let continues = |one: &AckResult, next: &AckResult| {
        (one.action, one.outcome) == (next.action, next.outcome) && one.delivery.is_followed_by(&next.delivery)
    };
    let range = |alike: &[AckResult]| v1::SettlementRange {
        first: alike.first().map(settlement),
        following: u32::try_from(alike.len() - 1).expect("a response answers a bounded number of deliveries"),
    };
    answered.chunk_by(continues).map(range).collect()
}
