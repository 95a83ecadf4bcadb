//! Passes the Rust SDK's log lines to Python's logger `quorate`.
//!
//! A line waits in a queue, because the thread that logs it must not wait for the GIL.

use std::collections::VecDeque;
use std::fmt::{self, Write as _};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pyo3::prelude::*;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber, span};

use crate::runtime::{self, PerProcess, locked};

/// Further lines are dropped while a log handler is stuck.
const QUEUED_LINES_MAX: usize = 10_000;
/// How long the exit waits for such a handler.
const EXIT_WAIT: Duration = Duration::from_secs(1);
/// Python's `logging.WARNING`.
const WARNING: u8 = 30;

static QUEUE: PerProcess<Mutex<LineQueue>> = PerProcess::new();
/// Lets each call skip the queue's locks.
static HAS_LINES: AtomicBool = AtomicBool::new(false);

#[derive(Default)]
struct LineQueue {
    lines: VecDeque<(u8, String)>,
    has_thread: bool,
    is_exiting: bool,
}

pub(crate) struct PythonLogger;

impl Subscriber for PythonLogger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let target = metadata.target();
        // Python logs the failed attempts of a saga's step itself, with their tracebacks.
        let is_failed_step = target == "quorate_client::bus::attempts" && metadata.fields().field("attempt").is_some();
        metadata.is_event() && !is_failed_step && ["quorate", "_core"].iter().any(|name| target.starts_with(name))
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::DEBUG)
    }

    fn event(&self, event: &Event<'_>) {
        let level = match *event.metadata().level() {
            Level::ERROR => 40,
            Level::WARN => WARNING,
            Level::INFO => 20,
            _ => 10,
        };
        let mut line = Line(String::new());
        event.record(&mut line);
        let queue = QUEUE.get_or_init(Mutex::default);
        let mut queue = locked(&queue);
        if queue.lines.len() < QUEUED_LINES_MAX {
            queue.lines.push_back((level, line.0));
        }
        HAS_LINES.store(true, Ordering::Release);
        if !queue.is_exiting && !std::mem::replace(&mut queue.has_thread, true) {
            runtime::handle().spawn_blocking(|| Python::try_attach(deliver_in_background));
        }
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

/// An event's message, followed by its other fields.
struct Line(String);

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" => self.0.insert_str(0, &format!("{value:?}")),
            name => drop(write!(self.0, " {name}={value:?}")),
        }
    }
}

fn deliver_in_background(py: Python<'_>) {
    let Some(queue) = QUEUE.get() else { return };
    loop {
        if let Err(error) = deliver(py) {
            error.write_unraisable(py, None);
        }
        let mut queue = locked(&queue);
        if queue.lines.is_empty() {
            queue.has_thread = false;
            return;
        }
        HAS_LINES.store(true, Ordering::Release);
    }
}

/// Logs the last lines, and ends the background thread. Python aborts if it exits while a thread writes to `stderr`.
#[pyfunction]
pub(crate) fn finish_logging(py: Python<'_>) -> PyResult<()> {
    let queue = QUEUE.get_or_init(Mutex::default);
    locked(&queue).is_exiting = true;
    let began = Instant::now();
    while locked(&queue).has_thread && began.elapsed() < EXIT_WAIT {
        py.detach(|| std::thread::sleep(Duration::from_millis(1)));
    }
    deliver(py)
}

/// Logs the queued lines.
pub(crate) fn deliver(py: Python<'_>) -> PyResult<()> {
    if !HAS_LINES.load(Ordering::Acquire) || !HAS_LINES.swap(false, Ordering::AcqRel) {
        return Ok(());
    }
    let Some(queue) = QUEUE.get() else { return Ok(()) };
    let next = || locked(&queue).lines.pop_front();
    while let Some((level, text)) = next() {
        // A program that hasn't imported `logging` shows only warnings, and the import would slow down its start.
        if level >= WARNING || py.import("sys")?.getattr("modules")?.contains("logging")? {
            py.import("logging")?.call_method1("getLogger", ("quorate",))?.call_method1("log", (level, text))?;
        }
    }
    Ok(())
}
