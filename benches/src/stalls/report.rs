//! Compares the seconds in which RocksDB works with the quiet seconds that had a similar steal time.

use crate::figures::{markdown, median};
use crate::steal::{self, StealClass};
use std::collections::BTreeMap;

/// A class of steal times needs this many quiet seconds for a ratio. The median of fewer could be one outlier.
const QUIET_SECONDS_MIN: usize = 3;

/// One second of a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Second {
    pub(super) p99_ms: f64,
    /// The steal time, in percent of a processor.
    pub(super) steal: f64,
    /// The nodes on which RocksDB flushed or compacted.
    pub(super) busy_nodes: usize,
}

/// The p99 of each second that belongs to one class of steal times.
#[derive(Default)]
struct ClassLatencies {
    quiet_ms: Vec<f64>,
    busy_ms: Vec<f64>,
}

impl ClassLatencies {
    /// The p99 of each busy second, divided by the median p99 of the quiet ones.
    fn ratios(&self) -> Vec<f64> {
        if self.quiet_ms.len() < QUIET_SECONDS_MIN {
            return Vec::new();
        }
        let quiet_ms = median(&self.quiet_ms);
        self.busy_ms.iter().map(|busy_ms| busy_ms / quiet_ms).collect()
    }
}

fn by_class(seconds: &[Second]) -> BTreeMap<StealClass, ClassLatencies> {
    let mut classes: BTreeMap<StealClass, ClassLatencies> = BTreeMap::new();
    for second in seconds {
        let class = classes.entry(StealClass::of(second.steal)).or_default();
        let latencies = if second.busy_nodes > 0 { &mut class.busy_ms } else { &mut class.quiet_ms };
        latencies.push(second.p99_ms);
    }
    classes
}

/// The median of one figure per second, and the number of those seconds.
fn cell(figures: &[f64], digits: usize) -> String {
    match figures.len() {
        0 => "–".to_owned(),
        count => format!("{:.digits$} ({count} s)", median(figures)),
    }
}

/// A table with one row for each class of steal times.
pub(super) fn table(seconds: &[Second]) -> String {
    let mut rows = Vec::new();
    for (class, latencies) in by_class(seconds) {
        let ratio = cell(&latencies.ratios(), 2);
        rows.push(vec![class.to_string(), cell(&latencies.quiet_ms, 1), cell(&latencies.busy_ms, 1), ratio]);
    }
    markdown(&[steal::COLUMN, "quiet: median p99 ms", "RocksDB works: median p99 ms", "ratio"], &rows)
}

/// One line with the median ratio of all classes, and how often nodes worked together.
pub(super) fn summary(seconds: &[Second]) -> String {
    let ratios: Vec<f64> = by_class(seconds).values().flat_map(ClassLatencies::ratios).collect();
    let together = seconds.iter().filter(|second| second.busy_nodes > 1).count();
    format!("busy / quiet p99 at equal steal: {}; several nodes worked in {together} s", cell(&ratios, 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_second_is_compared_only_with_enough_quiet_seconds_of_similar_steal() {
        let second = |p99_ms, steal, busy_nodes| Second { p99_ms, steal, busy_nodes };
        let mut seconds = vec![second(10.0, 5.0, 0); 9];
        seconds.extend([second(60.0, 60.0, 0); QUIET_SECONDS_MIN]);
        seconds.push(second(90.0, 70.0, 3));
        seconds.extend([second(1.0, 95.0, 0); QUIET_SECONDS_MIN - 1]);
        seconds.push(second(500.0, 90.0, 1));

        assert_eq!(summary(&seconds), "busy / quiet p99 at equal steal: 1.50 (1 s); several nodes worked in 1 s");
    }
}
