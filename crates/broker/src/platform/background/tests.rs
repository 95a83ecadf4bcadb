#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicU32, Ordering};

use super::failures::{LASTS_AFTER, PANIC_KEPT, SILENCE_MAX, SUBJECTS_MAX};
use super::*;
use crate::platform::metrics::Metrics;

const SECOND: Duration = Duration::from_secs(1);

/// A runner with a task that counts its attempts. The first `faulty` attempts panic or fail.
#[derive(Clone)]
struct Planted {
    background: Background,
    metrics: TaskMetrics,
    attempts: Arc<AtomicU32>,
    faulty: Arc<AtomicU32>,
}

impl Planted {
    fn new(faulty: u32) -> Self {
        let metrics = Metrics::new().unwrap().tasks.clone();
        let background = Background::new(metrics.clone(), FailureSignal::new(), CancellationToken::new());
        Self { background, metrics, attempts: Arc::default(), faulty: Arc::new(faulty.into()) }
    }

    fn is_faulty(&self) -> bool {
        self.attempts.fetch_add(1, Ordering::Relaxed) < self.faulty.load(Ordering::Relaxed)
    }

    fn panicking(&self) {
        assert!(!self.is_faulty(), "planted");
    }

    fn failing(&self) -> Result<(), ApiError> {
        if self.is_faulty() { Err(ApiError::internal("planted")) } else { Ok(()) }
    }

    fn attempts(&self) -> u32 {
        self.attempts.load(Ordering::Relaxed)
    }

    /// The subject and the cause of each failure, and whether it is a panic.
    fn reported(&self) -> Vec<(String, String, bool)> {
        self.background.failures().current().into_iter().map(|it| (it.subject, it.cause, it.panicked)).collect()
    }

    fn failing_seconds(&self) -> i64 {
        self.background.failures().observe();
        self.metrics.failing_seconds.with_label_values(&["task"]).get()
    }

    async fn is_reported_and_recovers(&self, subject: &str) {
        sleep(LASTS_AFTER - SECOND).await;
        assert_eq!((self.reported(), self.failing_seconds()), (vec![], 0));
        sleep(2 * LASTS_AFTER).await;
        assert_eq!(self.reported(), [(subject.to_owned(), "planted".to_owned(), false)]);
        assert!(self.failing_seconds() > 20);
        assert_eq!(self.metrics.failures.with_label_values(&["task"]).get(), u64::from(self.attempts()));
        self.faulty.store(0, Ordering::Relaxed);
        sleep(PAUSE_MAX + SECOND).await;
        assert_eq!((self.reported(), self.failing_seconds()), (vec![], 0));
    }

    fn has_reported_panics(&self, count: u64) {
        assert_eq!(self.reported(), [(String::new(), "planted".to_owned(), true)]);
        assert_eq!(self.metrics.panics.get(), count);
    }
}

async fn reporting(planted: Planted) {
    loop {
        report("orders/0", &planted.failing());
        report("orders/1", &Ok(()));
        sleep(SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_task_restarts_after_each_panic_with_a_growing_pause() {
    let planted = Planted::new(3);
    planted.background.spawn("task", planted.clone(), async |planted| planted.panicking());
    sleep(6 * SECOND).await;
    assert_eq!(planted.attempts(), 3, "after pauses of 1 s and 2 s");
    sleep(STABLE_AFTER).await;
    assert_eq!(planted.attempts(), 4, "a task that returns stays ended");
    planted.has_reported_panics(3);
    sleep(PANIC_KEPT).await;
    assert_eq!(planted.reported(), []);
}

#[tokio::test(start_paused = true)]
async fn a_periodic_task_continues_after_a_panic_with_a_new_state() {
    let planted = Planted::new(1);
    planted.background.every("task", SECOND, planted.clone(), |planted, is_broken: &mut bool| {
        assert!(!std::mem::replace(is_broken, true), "the state of the pass that panicked");
        planted.panicking();
        *is_broken = false;
        Box::pin(async { Ok(()) })
    });
    sleep(10 * SECOND + SECOND / 2).await;
    assert_eq!(planted.attempts(), 9);
    planted.has_reported_panics(1);
}

#[tokio::test(start_paused = true)]
async fn the_panic_of_a_task_that_cannot_restart_stops_the_node() {
    let planted = Planted::new(1);
    let task = planted.clone();
    planted.background.spawn_once("task", async move { task.panicking() });
    let failure = planted.background.alarm.watch().wait_for(Option::is_some).await.unwrap().clone().unwrap();
    assert_eq!(failure.to_string(), "INTERNAL: the task task panicked: planted");
    planted.has_reported_panics(1);
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_panics_ends_after_a_pause() {
    let planted = Planted::new(1);
    let task = planted.clone();
    let started = Instant::now();
    planted.background.spawn_worker("task", Box::pin(async move { task.panicking() })).await.unwrap();
    assert_eq!(started.elapsed(), RESTART_PAUSE);
    planted.has_reported_panics(1);
}

#[tokio::test(start_paused = true)]
async fn a_panic_or_hang_in_the_work_for_one_partition_does_not_stop_the_rest_of_the_pass() {
    let planted = Planted::new(u32::MAX);
    let served = Arc::new(AtomicU32::new(0));
    planted.background.every(
        "task",
        SECOND,
        (planted.clone(), Arc::clone(&served)),
        |(planted, served), (): &mut ()| {
            Box::pin(async move {
                assert_eq!(catching(|| planted.panicking()), None);
                attempt("orders/0", SECOND, async { planted.panicking() }.map(Ok).boxed()).await;
                attempt("orders/1", SECOND / 2, Box::pin(std::future::pending())).await;
                served.fetch_add(1, Ordering::Relaxed);
                Ok(())
            })
        },
    );
    sleep(20 * SECOND + SECOND * 3 / 4).await;
    assert_eq!((served.load(Ordering::Relaxed), planted.metrics.panics.get()), (20, 40));
    let hang = ("orders/1".to_owned(), "it didn't finish within 500ms".to_owned(), false);
    assert_eq!(planted.reported(), [hang, (String::new(), "planted".to_owned(), true)]);
}

#[tokio::test(start_paused = true)]
async fn a_lasting_failure_is_reported_until_it_ends_in_each_form_of_task() {
    type Start = fn(&Background, Planted);
    let forms: [(&str, Start); 5] = [
        ("orders/0", |background, planted| background.spawn("task", planted, reporting)),
        ("orders/0", |background, planted| background.spawn_once("task", reporting(planted))),
        ("orders/0", |background, planted| drop(background.spawn_worker("task", reporting(planted).boxed()))),
        ("", |background, planted| {
            background.every("task", SECOND, planted, |planted, (): &mut ()| Box::pin(async { planted.failing() }));
        }),
        ("orders/0", |background, planted| {
            background.every("task", SECOND, planted, |planted, (): &mut ()| {
                attempt("orders/0", SECOND, Box::pin(async { planted.failing() })).map(Ok).boxed()
            });
        }),
    ];
    for (subject, start) in forms {
        let planted = Planted::new(u32::MAX);
        start(&planted.background, planted.clone());
        planted.is_reported_and_recovers(subject).await;
        planted.background.stop.cancel();
        planted.background.ended().await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_error_from_a_change_of_leader_does_not_count_as_a_failure_of_a_background_task() {
    let planted = Planted::new(0);
    planted.background.every("task", SECOND, planted.clone(), |planted, (): &mut ()| {
        planted.is_faulty();
        Box::pin(async { Err(ApiError::no_leader("orders/0")) })
    });
    sleep(60 * SECOND + SECOND / 2).await;
    assert_eq!((planted.attempts(), planted.reported()), (60, vec![]));
    assert_eq!(planted.metrics.failures.with_label_values(&["task"]).get(), 0);
}

#[tokio::test(start_paused = true)]
async fn failing_subjects_are_limited_and_forgotten_when_their_attempts_end() {
    let planted = Planted::new(0);
    let failures = planted.background.failures();
    for _ in 0..=LASTS_AFTER.as_secs() {
        (0..=SUBJECTS_MAX).for_each(|subject| failures.note("task", &subject, Some("planted")));
        sleep(SECOND).await;
    }
    assert_eq!(failures.current()[0].subject_count as usize, SUBJECTS_MAX);
    sleep(SILENCE_MAX).await;
    assert_eq!(planted.reported(), []);
}

#[tokio::test(start_paused = true)]
async fn failures_further_apart_than_the_retry_interval_are_not_reported_as_lasting() {
    for (interval, lasts) in [(RETRY_INTERVAL_MAX, true), (RETRY_INTERVAL_MAX + SECOND, false)] {
        let planted = Planted::new(0);
        for attempt in 1..=5 {
            planted.background.failures().note("task", &"orders/0", Some("planted"));
            sleep(interval).await;
            assert_eq!(!planted.reported().is_empty(), lasts && attempt >= 3);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_lasting_failure_is_logged_at_growing_intervals() {
    let lines = Arc::new(AtomicU32::new(0));
    let counter = Arc::clone(&lines);
    let writer = move || {
        counter.fetch_add(1, Ordering::Relaxed);
        std::io::sink()
    };
    let _log = tracing::subscriber::set_default(tracing_subscriber::fmt().with_writer(writer).finish());
    let planted = Planted::new(u32::MAX);
    planted.background.spawn("task", planted.clone(), reporting);
    sleep(100 * SECOND).await;
    assert_eq!(lines.load(Ordering::Relaxed), 4, "after 10, 20, 40 and 80 s");
}

#[tokio::test(start_paused = true)]
async fn a_repeated_task_runs_at_the_times_that_its_passes_return() {
    let planted = Planted::new(3);
    planted.background.repeat("task", 5 * SECOND, planted.clone(), |planted, (): &mut ()| {
        Box::pin(async { if planted.is_faulty() { Next::after(2 * SECOND) } else { Next::Never } })
    });

    sleep(4 * SECOND).await;
    assert_eq!(planted.attempts(), 0);
    sleep(4 * SECOND).await;
    assert_eq!(planted.attempts(), 2, "after 5 s and 7 s");
    planted.background.ended().await;
    assert_eq!(planted.attempts(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_task_that_watches_a_value_wakes_only_at_the_time_or_change_that_its_last_pass_asked_for() {
    let planted = Planted::new(0);
    let value = watch::Sender::new(());
    planted.background.follow("task", value.subscribe(), planted.clone(), |planted, (): &mut ()| {
        planted.is_faulty();
        let wake = match planted.attempts() {
            1 => Wake::At(Instant::now() + 10 * SECOND),
            pass => Wake::polling_if(pass >= 3, 10 * SECOND),
        };
        Box::pin(async move { wake })
    });
    let passes_after = async |seconds: u32| {
        sleep(seconds * SECOND).await;
        planted.attempts()
    };

    assert_eq!(passes_after(1).await, 1, "the first pass runs at once");
    value.send_replace(());
    assert_eq!(passes_after(1).await, 1, "it has asked only for a time");
    assert_eq!(passes_after(60).await, 2, "the second pass has seen the change, and waits for another");
    value.send_replace(());
    assert_eq!(passes_after(1).await, 3);
    assert_eq!(passes_after(10).await, 4, "the time has come before a change");
    value.send_replace(());
    assert_eq!(passes_after(1).await, 5, "a change has come before the time");

    drop(value);
    planted.background.ended().await;
}

#[test]
fn pauses_double_up_to_their_limit_until_they_are_reset() {
    let mut pauses = Pauses::new(SECOND..5 * SECOND);
    assert_eq!([(); 5].map(|()| pauses.next_pause().as_secs()), [1, 2, 4, 5, 5]);
    pauses.reset();
    assert_eq!(pauses.next_pause(), SECOND);
}
