//! [`Failures`]: which background tasks keep failing, and which have panicked.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_consensus::Repeats;
use quorate_proto::v1;
use tokio::time::Instant;
use tracing::{debug, error, info, warn};

use crate::platform::metrics::tasks::TaskMetrics;

/// A failure counts as lasting once this many attempts for its subject have failed, with no success between them.
const LASTS_AFTER_ATTEMPTS: u32 = 3;
/// The failed attempts must also span at least this time.
pub(super) const LASTS_AFTER: Duration = Duration::from_secs(10);
/// Every task repeats a failed attempt within this time. So a failure after a longer silence is counted as a new one,
/// which matters for tasks that don't report their successes.
pub(crate) const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(120);
/// A failure is forgotten if its subject has had no report for this long, and for three times the interval between its
/// last attempts. The subject was then deleted, or has moved to another node.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(45);
/// How long a panic is reported.
pub(super) const PANIC_KEPT: Duration = Duration::from_secs(3_600);
/// The most failing subjects that are remembered for one task. Further failures are only counted.
pub(super) const SUBJECTS_MAX: usize = 256;
/// The most characters of a cause.
const CAUSE_CHARS_MAX: usize = 500;

/// The failures of one node's tasks.
pub(crate) struct Failures {
    tasks: Mutex<BTreeMap<&'static str, TaskState>>,
    metrics: TaskMetrics,
    repeats: Repeats,
}

#[derive(Default)]
struct TaskState {
    by_subject: BTreeMap<String, Failure>,
    /// The time and the message of the last panic.
    panic: Option<(Instant, String)>,
}

struct Failure {
    first: Instant,
    last: Instant,
    attempts: u32,
    /// The time between the last two attempts.
    interval: Duration,
    cause: String,
}

impl Failure {
    fn lasts(&self) -> bool {
        self.attempts >= LASTS_AFTER_ATTEMPTS && self.last - self.first >= LASTS_AFTER
    }

    fn is_recent(&self) -> bool {
        self.last.elapsed() <= SILENCE_MAX.max(3 * self.interval)
    }
}

impl Failures {
    pub(super) fn new(metrics: TaskMetrics) -> Self {
        Self { tasks: Mutex::default(), metrics, repeats: Repeats::default() }
    }

    /// Creates a task's series in the counter of failures, so that its first failure shows as an increase from 0.
    pub(super) fn register(&self, task: &'static str) {
        self.tasks.lock().entry(task).or_insert_with(|| {
            self.metrics.failures.with_label_values(&[task]).reset();
            TaskState::default()
        });
    }

    /// Records an attempt. `cause` is `None` for a success.
    pub(super) fn note(&self, task: &'static str, subject: &dyn Display, cause: Option<&str>) {
        let mut tasks = self.tasks.lock();
        let failing = &mut tasks.entry(task).or_default().by_subject;
        if cause.is_none() && failing.is_empty() {
            return;
        }

        let subject = subject.to_string();
        let Some(why) = cause else {
            if failing.remove(&subject).is_some_and(|failure| failure.lasts()) {
                info!(task, subject, "a background task works again");
            }
            return;
        };

        self.metrics.failures.with_label_values(&[task]).inc();
        debug!(task, subject, why, "a background task has failed, and tries again");

        if failing.len() >= SUBJECTS_MAX {
            failing.retain(|_, failure| failure.is_recent());
        }
        if failing.len() >= SUBJECTS_MAX && !failing.contains_key(&subject) {
            return;
        }

        let now = Instant::now();
        let first = || Failure { first: now, last: now, attempts: 0, interval: Duration::ZERO, cause: String::new() };
        let failure = failing.entry(subject.clone()).or_insert_with(first);
        if now - failure.last > RETRY_INTERVAL_MAX {
            *failure = first();
        }
        failure.attempts = failure.attempts.saturating_add(1);
        failure.interval = now - failure.last;
        failure.last = now;
        failure.cause = shortened(why);

        if failure.lasts()
            && let Some(times) = self.repeats.note(0, task)
        {
            warn!(task, subject, why, times, "a background task keeps failing");
        }
    }

    pub(super) fn note_panic(&self, task: &'static str, message: &str) {
        self.metrics.panics.inc();
        self.metrics.failures.with_label_values(&[task]).inc();
        self.tasks.lock().entry(task).or_default().panic = Some((Instant::now(), shortened(message)));
        if let Some(times) = self.repeats.note(0, &format!("{task} panicked")) {
            error!(task, why = message, times, "a background task panicked");
        }
    }

    /// For each task, its oldest lasting failure and its recent panic.
    pub(crate) fn current(&self) -> Vec<v1::TaskFailure> {
        let mut all = Vec::new();
        for (task, state) in &*self.tasks.lock() {
            if let Some((subject, failure)) = state.lasting().min_by_key(|(_, failure)| failure.first) {
                all.push(v1::TaskFailure {
                    task: (*task).to_owned(),
                    subject: subject.clone(),
                    subject_count: u32::try_from(state.lasting().count()).unwrap_or(u32::MAX),
                    cause: failure.cause.clone(),
                    age: failure.first.elapsed().try_into().ok(),
                    panicked: false,
                });
            }
            if let Some((time, message)) = state.panic.as_ref().filter(|(time, _)| time.elapsed() <= PANIC_KEPT) {
                all.push(v1::TaskFailure {
                    task: (*task).to_owned(),
                    cause: message.clone(),
                    age: time.elapsed().try_into().ok(),
                    panicked: true,
                    ..Default::default()
                });
            }
        }
        all
    }

    /// Updates the gauge of lasting failures, before a scrape.
    pub(crate) fn observe(&self) {
        for (task, state) in &*self.tasks.lock() {
            let seconds = state.lasting().map(|(_, failure)| failure.first.elapsed().as_secs()).max().unwrap_or(0);
            self.metrics.failing_seconds.with_label_values(&[*task]).set(i64::try_from(seconds).unwrap_or(i64::MAX));
        }
    }
}

impl TaskState {
    fn lasting(&self) -> impl Iterator<Item = (&String, &Failure)> {
        self.by_subject.iter().filter(|(_, failure)| failure.lasts() && failure.is_recent())
    }
}

fn shortened(text: &str) -> String {
    text.chars().take(CAUSE_CHARS_MAX).collect()
}
