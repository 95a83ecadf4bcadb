//! Decides when a broker is warm. A JVM gets several times faster while it compiles its code.

use crate::figures::median;
use std::time::Duration;

/// The time over which each rate of the warm-up is measured.
pub const STEP: Duration = Duration::from_secs(1);

/// The number of rates that are compared with as many before them.
const WINDOW: usize = 3;

/// A rate that grows by less than this factor is steady.
const GROWTH: f64 = 1.05;

/// Whether the rate has stopped growing.
pub fn is_steady(rates: &[f64]) -> bool {
    let Some(recent) = rates.last_chunk::<{ 2 * WINDOW }>() else { return false };
    let (before, last) = recent.split_at(WINDOW);
    median(last) < GROWTH * median(before)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_steady_once_it_stops_growing() {
        let rates = [0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 20.0, 60.0, 55.0, 130.0, 138.0, 135.0, 90.0, 137.0, 139.0];
        assert_eq!((0..=rates.len()).find(|count| is_steady(&rates[..*count])), Some(14));
    }
}
