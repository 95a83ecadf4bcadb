//! [`StealMeter`]: the time in which the host of a virtual machine didn't run a processor that had work.
//!
//! Steal time can raise p99 fourfold, and no program in the machine can avoid it. So each latency is reported with it,
//! and two latencies are compared only if their steal times are in the same [`StealClass`].

use std::fmt;
use std::fs;
use std::time::Instant;

/// The title of a table's column for the result of [`StealMeter::percent`].
pub const COLUMN: &str = "% steal";

/// The percentages at which the classes begin. With wider classes, p99 would differ about twofold within one. With
/// narrower ones, a run of a minute would leave too few seconds in each.
const CLASS_STARTS: [u32; 4] = [0, 20, 50, 80];

/// Measures the steal time of the whole machine.
#[derive(Clone, Copy, Debug)]
pub struct StealMeter {
    began: Instant,
    ticks: f64,
}

impl StealMeter {
    /// Starts measuring.
    #[must_use]
    pub fn start() -> StealMeter {
        StealMeter { began: Instant::now(), ticks: read_ticks() }
    }

    /// The steal time since the start, in percent of one processor. It is 0 where the kernel doesn't report it.
    #[must_use]
    pub fn percent(&self) -> f64 {
        // A tick is a hundredth of a second, so the ticks per second are a percentage.
        (read_ticks() - self.ticks) / self.began.elapsed().as_secs_f64()
    }
}

fn read_ticks() -> f64 {
    fs::read_to_string("/proc/stat").ok().and_then(|text| parse_ticks(&text)).unwrap_or(0.0)
}

/// The eighth number of the first line is the steal time of all processors; see `proc_stat(5)`.
fn parse_ticks(stat: &str) -> Option<f64> {
    stat.lines().next()?.split_whitespace().nth(8)?.parse().ok()
}

/// A range of steal times within which latencies can be compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StealClass(usize);

impl StealClass {
    /// The class of a result of [`StealMeter::percent`].
    #[must_use]
    pub fn of(percent: f64) -> StealClass {
        StealClass(CLASS_STARTS.iter().rposition(|start| percent >= f64::from(*start)).unwrap_or(0))
    }
}

impl fmt::Display for StealClass {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let start = CLASS_STARTS[self.0];
        match CLASS_STARTS.get(self.0 + 1) {
            Some(end) => write!(out, "{start} to {end}"),
            None => write!(out, "{start} or more"),
        }
    }
}

/// Whether latencies that were measured at these two steal times can be compared.
#[must_use]
pub fn is_similar(percent: f64, other_percent: f64) -> bool {
    StealClass::of(percent) == StealClass::of(other_percent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steal_is_read_from_the_line_of_all_processors() {
        assert_eq!(parse_ticks("cpu  1 2 3 4 5 6 7 80 9 10\ncpu0 1 2 3 4 5 6 7 40 9 10\n"), Some(80.0));
        assert_eq!(parse_ticks("cpu  1 2 3 4\ncpu0 1 2 3 4\n"), None);
    }

    #[test]
    fn a_class_includes_its_start_and_the_last_has_no_end() {
        let names = [0.0, 19.9, 20.0, 150.0].map(|percent| StealClass::of(percent).to_string());
        assert_eq!(names, ["0 to 20", "0 to 20", "20 to 50", "80 or more"]);
    }
}
