//! [`PauseMeter`]: the share of time in which the whole machine stood still.
//!
//! A host or a container's limit may stop all processors until the end of a period. No program can avoid the latency
//! that this adds, so each latency is reported with it.

use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

const SLEEP: Duration = Duration::from_millis(1);
/// A wake-up that is later than this follows a pause.
const LATE: Duration = Duration::from_millis(2);

/// A thread that sleeps for a millisecond at a time. Where it can't get a real-time priority, the time that it waits
/// for a busy processor counts too.
pub struct PauseMeter {
    stop: Sender<()>,
    thread: JoinHandle<f64>,
}

impl PauseMeter {
    /// Starts measuring.
    #[must_use]
    pub fn start() -> Self {
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            let thread = nix::unistd::gettid().to_string();
            _ = Command::new("chrt").args(["--fifo", "--pid", "50", &thread]).stderr(Stdio::null()).status();
            let began = Instant::now();
            let mut paused = Duration::ZERO;
            let mut last = began;
            while stopped.recv_timeout(SLEEP) == Err(RecvTimeoutError::Timeout) {
                let now = Instant::now();
                paused += pause_in(now - std::mem::replace(&mut last, now));
            }
            100.0 * paused.div_duration_f64(began.elapsed())
        });
        Self { stop, thread }
    }

    /// Returns the percentage of the time since the start.
    #[must_use]
    pub fn stop(self) -> f64 {
        drop(self.stop);
        self.thread.join().unwrap_or(f64::NAN)
    }
}

fn pause_in(sleep: Duration) -> Duration {
    sleep.checked_sub(SLEEP).filter(|late| *late > LATE).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_wake_up_that_is_over_two_milliseconds_late_counts_as_a_pause() {
        assert_eq!([0, 1, 3, 14].map(|ms| pause_in(Duration::from_millis(ms)).as_millis()), [0, 0, 0, 13]);
    }
}
