//! Records, writes and parses histories.

use std::fs::File;
use std::future::poll_fn;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::sync::Arc;

use futures::{Stream, StreamExt as _};
use parking_lot::{Mutex, MutexGuard};

use super::{Action, Event, Phase};
use crate::trace::Trace;

/// The events of a run.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// In the order in which they happened.
    pub events: Vec<Event>,
}

/// Maximum events that [`Recorder::follow`] visits while it holds the lock.
const EVENTS_AT_ONCE: usize = 50_000;

impl History {
    /// Writes it as JSON lines.
    ///
    /// # Errors
    /// If the writer fails.
    pub fn write_to(&self, mut out: impl Write) -> io::Result<()> {
        for event in &self.events {
            serde_json::to_writer(&mut out, event)?;
            writeln!(out)?;
        }
        Ok(())
    }

    /// Writes it to a file, as JSON lines.
    ///
    /// # Errors
    /// If the file can't be written.
    pub fn write_file(&self, path: &Path) -> io::Result<()> {
        let mut out = BufWriter::new(File::create(path)?);
        self.write_to(&mut out)?;
        out.flush()
    }

    /// Reads JSON lines.
    ///
    /// # Errors
    /// If a line isn't an event.
    pub fn parse(text: &str) -> serde_json::Result<Self> {
        let events = text.lines().map(serde_json::from_str).collect::<serde_json::Result<_>>()?;
        Ok(Self { events })
    }
}

/// Writes the history while it happens. Cheap to clone; the clones write the same one.
#[derive(Clone)]
pub struct Recorder {
    recorded: Arc<Mutex<Recorded>>,
    trace: Trace,
}

#[derive(Default)]
struct Recorded {
    history: History,
    next_op: u64,
}

/// An operation that has begun.
#[derive(Clone, Debug)]
#[must_use = "an operation that never ends is a violation"]
pub struct Op {
    number: u64,
    process: String,
}

impl Op {
    /// The operation's number in its events. An operation that begins later has a higher number.
    pub(crate) fn number(&self) -> u64 {
        self.number
    }
}

/// The next place in the history, from [`Recorder::reserve_next`].
pub(crate) struct Reservation<'a> {
    recorder: &'a Recorder,
    recorded: MutexGuard<'a, Recorded>,
}

impl Reservation<'_> {
    /// Like [`Recorder::occurrence`], at the reserved place.
    pub(crate) fn occurrence(mut self, process: &str, action: Action) -> u64 {
        self.recorded.next_op += 1;
        let op = Op { number: self.recorded.next_op, process: process.to_owned() };
        self.recorder.record(self.recorded, &op, Phase::Ok, action);
        op.number
    }
}

impl Recorder {
    /// Everything recorded also goes into `trace`, and gets its time from there.
    #[must_use]
    pub fn new(trace: Trace) -> Self {
        Self { recorded: Arc::default(), trace }
    }

    /// An operation begins.
    pub fn invoke(&self, process: &str, action: Action) -> Op {
        let mut recorded = self.recorded.lock();
        recorded.next_op += 1;
        let op = Op { number: recorded.next_op, process: process.to_owned() };
        self.record(recorded, &op, Phase::Invoke, action);
        op
    }

    /// An operation ends.
    pub fn end(&self, op: &Op, phase: Phase, action: Action) {
        self.record(self.recorded.lock(), op, phase, action);
    }

    /// Records an instantaneous operation. Returns its number, which later events refer to.
    pub fn occurrence(&self, process: &str, action: Action) -> u64 {
        self.reserve().occurrence(process, action)
    }

    fn reserve(&self) -> Reservation<'_> {
        Reservation { recorder: self, recorded: self.recorded.lock() }
    }

    /// Polls `stream` with the history locked, and returns the next item with that lock still held. The lock isn't
    /// reentrant, so the stream must not record. The caller must use or drop the reservation before it awaits or
    /// records anything else.
    pub(crate) async fn reserve_next<S: Stream + Unpin>(&self, stream: &mut S) -> (Reservation<'_>, Option<S::Item>) {
        poll_fn(|context| {
            let reservation = self.reserve();
            stream.poll_next_unpin(context).map(|item| (reservation, item))
        })
        .await
    }

    /// Records an instantaneous event that has no operation number.
    pub fn remark(&self, process: &str, action: Action) {
        let op = Op { number: 0, process: process.to_owned() };
        self.record(self.recorded.lock(), &op, Phase::Ok, action);
    }

    /// Visits all events from index `from` on, and returns the index of the next one.
    pub fn follow(&self, mut from: usize, mut look: impl FnMut(&Event)) -> usize {
        loop {
            // The lock blocks all clients, so it is held for one chunk at a time.
            let recorded = self.recorded.lock();
            let events = recorded.history.events.iter().skip(from).take(EVENTS_AT_ONCE);
            let seen = events.map(&mut look).count();
            from += seen;
            if seen < EVENTS_AT_ONCE {
                return from;
            }
        }
    }

    /// Time since the start of the run.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.trace.now_ms()
    }

    /// A copy of what was recorded so far.
    #[cfg(test)]
    pub(crate) fn history(&self) -> History {
        self.recorded.lock().history.clone()
    }

    /// Ends the recording. Moves the history out, because that of a long run is too large to copy.
    #[must_use]
    pub fn into_history(self) -> History {
        std::mem::take(&mut self.recorded.lock().history)
    }

    /// Reads the time under the lock, so that event times never decrease.
    fn record(&self, mut recorded: MutexGuard<'_, Recorded>, op: &Op, phase: Phase, action: Action) {
        let event = Event { at_ms: self.trace.now_ms(), process: op.process.clone(), op: op.number, phase, action };
        if self.trace.is_kept() {
            // Serialising an event cannot fail. If it did, only the trace would lack its content.
            let line = serde_json::to_string(&event).unwrap_or_default();
            self.trace.note(&op.process, "history", &line);
        }
        recorded.history.events.push(event);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]
    use futures::FutureExt as _;

    use super::*;
    use crate::history::{DeliveryOptions, Purpose, Seen, Settled};

    #[test]
    fn nothing_can_be_recorded_between_taking_an_item_and_recording_it() {
        let recorder = Recorder::new(Trace::new());
        let mut is_locked = futures::stream::repeat_with(|| recorder.recorded.is_locked());

        let (reservation, was_locked) = recorder.reserve_next(&mut is_locked).now_or_never().unwrap();
        assert_eq!(was_locked, Some(true), "while the item is taken");
        assert!(recorder.recorded.is_locked(), "until the item is recorded");

        reservation.occurrence("subscriber", Action::Healed);
        assert!(!recorder.recorded.is_locked());
    }

    #[test]
    fn events_can_be_recorded_while_a_stream_has_no_item() {
        let recorder = Recorder::new(Trace::new());
        let mut silent = futures::stream::pending::<()>();

        let mut next = Box::pin(recorder.reserve_next(&mut silent));
        assert!(next.as_mut().now_or_never().is_none());
        assert!(!recorder.recorded.is_locked());
    }

    #[test]
    fn a_history_round_trips_through_json() {
        let recorder = Recorder::new(Trace::new());
        let publish = |offset| Action::Publish {
            message: "a-1".to_owned(),
            partition: 2,
            terms: DeliveryOptions::default(),
            offset,
            why: String::new(),
        };
        let op = recorder.invoke("a", publish(None));
        recorder.end(&op, Phase::Ok, publish(Some(7)));
        let seen = vec![Seen { partition: 2, offset: 7, message: "a-1".to_owned() }];
        recorder.remark("b", Action::Read { purpose: Purpose::Tail, seen, why: "cut".to_owned() });

        let subscription = "plain".to_owned();
        let message = "a-1".to_owned();
        let delivery = recorder.occurrence(
            "s",
            Action::Deliver {
                subscription: subscription.clone(),
                message: message.clone(),
                partition: 2,
                offset: 7,
                key: String::new(),
                attempt: 1,
            },
        );
        let settled = Some(Settled::Already);
        recorder.remark("s", Action::Acknowledge { subscription, message, delivery, settled, why: String::new() });
        recorder.remark("nemesis", Action::Healed);

        let history = recorder.clone().into_history();
        assert!(recorder.history().events.is_empty(), "no copy stays behind");

        let mut text = Vec::new();
        history.write_to(&mut text).unwrap();
        let text = String::from_utf8(text).unwrap();
        assert!(text.contains(r#""phase":"invoke","action":"publish","message":"a-1","partition":2}"#), "{text}");
        assert_eq!(History::parse(&text).unwrap().events, history.events);
    }
}
