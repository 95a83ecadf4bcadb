//! Waits that fail only when progress stops. They have no limit on their total time, because a busy machine may be
//! arbitrarily slow.

use std::thread;
use std::time::{Duration, Instant};

/// A wait fails after this time without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The bounds of the pause between two polls. Many polls start a process, which is expensive. So the pause grows to a
/// fifth of the time waited so far.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(400);

/// Waits for a single step: polls until `look` returns a value. For work of many steps, use [`reaches`].
#[track_caller]
pub(crate) fn eventually<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    at_least(what, 1, || Vec::from_iter(look())).remove(0)
}

/// Polls until `read` returns at least `count` items, for as long as their number grows.
#[track_caller]
pub(crate) fn at_least<T>(what: &str, count: usize, mut read: impl FnMut() -> Vec<T>) -> Vec<T> {
    let mut items = Vec::new();
    reaches(what, count, || {
        items = read();
        items.len()
    });
    items
}

/// Polls until `count` reaches `goal`, for as long as it grows.
#[track_caller]
pub(crate) fn reaches(what: &str, goal: usize, mut count: impl FnMut() -> usize) {
    let began = Instant::now();
    if let Err(stall) = follow(goal, || (count(), began.elapsed())) {
        panic!("{what}: {stall}");
    }
}

/// Polls `look` until its count reaches `goal`, or stops growing. `look` returns the count, and the time since the wait
/// began.
fn follow(goal: usize, mut look: impl FnMut() -> (usize, Duration)) -> Result<(), String> {
    let mut highest = 0;
    let mut reached_at = Duration::ZERO;
    loop {
        let (count, waited) = look();
        if count >= goal {
            return Ok(());
        } else if count > highest {
            highest = count;
            reached_at = waited;
        } else if waited - reached_at >= STALL_TIMEOUT {
            return Err(format!("{highest} of {goal} after {reached_at:.0?}, then no progress for {STALL_TIMEOUT:?}"));
        }
        thread::park_timeout((waited / 5).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
    }
}

#[test]
fn a_wait_lasts_while_its_count_grows_and_says_where_it_stopped() {
    let every_40_s = |counts: &[usize]| {
        let mut samples = counts.iter().copied().zip((1..).map(|step| Duration::from_secs(40 * step)));
        follow(3, || samples.next().expect("the wait ends before the samples do"))
    };
    assert_eq!(every_40_s(&[1, 1, 2, 2, 3]), Ok(()));
    assert_eq!(every_40_s(&[1, 2, 1, 2]), Err("2 of 3 after 80s, then no progress for 60s".to_owned()));
}
