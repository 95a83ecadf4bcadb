//! Waits that fail when progress stops. A busy machine may take any time for much work.

use std::thread;
use std::time::{Duration, Instant};

/// A wait fails after this time without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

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

/// `look` returns the count, and the time since the wait began.
fn follow(goal: usize, mut look: impl FnMut() -> (usize, Duration)) -> Result<(), String> {
    let (mut highest, mut reached_at) = (0, Duration::ZERO);
    loop {
        match look() {
            (count, _) if count >= goal => return Ok(()),
            (count, now) if count > highest => (highest, reached_at) = (count, now),
            (_, now) if now - reached_at >= STALL_TIMEOUT => {
                return Err(format!(
                    "{highest} of {goal} after {reached_at:.0?}, then no progress for {STALL_TIMEOUT:?}"
                ));
            }
            _ => {}
        }
        thread::park_timeout(POLL_INTERVAL);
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
