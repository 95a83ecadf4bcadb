//! Executes the commands that the application sends to the worker, such as acks, nacks and pauses.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_proto::v1 as pb;
use quorate_proto::v1::subscribe_request::Request;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::Worker;
use crate::burst::Burst;
use crate::subscriber::Settled;
use crate::subscriber::answers::truncate_error;
use crate::subscriber::in_flight::{Answer, DeliveryNumber, DeliveryRef, SubscriberCommand};
use crate::wire::wire_duration;

/// How long a busy subscriber collects the acks of handlers that run outside the runtime.
const COLLECTING_TIME: Duration = Duration::from_millis(1);

/// A subscriber is busy if this many deliveries wait for a handler, so that no handler waits for the node.
const BUSY_PREFETCH_MIN: u64 = 32;

impl Worker {
    /// Executes `first` and the commands that follow it in a burst, so that their acks share a request.
    pub(super) async fn handle_burst(
        &mut self,
        first: SubscriberCommand,
        commands: &mut mpsc::UnboundedReceiver<SubscriberCommand>,
    ) {
        let mut burst = Burst::after(1 + commands.len());
        let mut next = Some(first);
        let mut has_unawaited_ack = false;
        while let Some(command) = next {
            has_unawaited_ack |= matches!(command, SubscriberCommand::Ack { answer: None, .. });
            self.handle_command(command);
            next = if commands.is_empty() { burst.next(commands).await } else { commands.try_recv().ok() };
        }
        if has_unawaited_ack && self.collects_acks() {
            self.flush_streams();
            self.collecting_until = Some(Instant::now() + COLLECTING_TIME);
        }
    }

    /// Whether the next acks should wait for each other. Yielding doesn't let handlers in other threads finish a burst,
    /// so each of their acks would cost a request. After a sign of a crash, each handler waits for a command.
    fn collects_acks(&self) -> bool {
        if !self.running.has_detached_work.load(Ordering::Relaxed) {
            return false;
        }
        let taken = self.control.prefetch.done_upto().0;
        self.next_number.0 >= taken + BUSY_PREFETCH_MIN && taken >= self.running.suspect_until.load(Ordering::Relaxed)
    }

    /// Executes the collected commands. The next flush sends them together with the count of taken deliveries.
    pub(super) fn end_collecting(&mut self, commands: &mut mpsc::UnboundedReceiver<SubscriberCommand>) {
        if self.collecting_until.take().is_some() {
            for _ in 0..commands.len() {
                let Ok(command) = commands.try_recv() else { break };
                self.handle_command(command);
            }
        }
    }

    pub(super) fn handle_command(&mut self, command: SubscriberCommand) {
        match command {
            SubscriberCommand::Close(done) => {
                self.assignment.streams_mut().for_each(|stream| stream.end_credit());
                self.closing = Some(done);
            }
            SubscriberCommand::Pause(paused) => self.set_paused(paused),
            SubscriberCommand::Stop => {
                self.assignment.streams_mut().for_each(|stream| stream.end_credit());
                self.set_paused(true);
            }
            SubscriberCommand::LimitHandlers(timeout) => {
                self.settings.extend_for = timeout;
                self.settings.cancels_handlers = true;
            }
            SubscriberCommand::Abandon => self.abandon(),
            // The command only wakes the worker: the next flush reports the taken deliveries, and sizes the window.
            SubscriberCommand::Taken | SubscriberCommand::Resize => {}
            SubscriberCommand::Extend { number, time, answer } => self.extend_one(number, time, answer),
            SubscriberCommand::Announce { number, answer } => self.announce(number, answer),
            SubscriberCommand::CatchUp { settled: None, done } => done.send(()).unwrap_or_default(),
            SubscriberCommand::CatchUp { settled: Some(number), done } => self.awaited = Some((number, done)),
            // The caller may have stopped waiting.
            SubscriberCommand::Identify { number, answer } => _ = answer.send(self.identify(number)),

            SubscriberCommand::Ack { number, answer } => self.send_ack_or_nack(number, None, answer),
            SubscriberCommand::Nack { number, pause, error, answer } => {
                let pause = pause.map(wire_duration);
                let nack = pb::Nack { pause, error: truncate_error(error), ..pb::Nack::default() };
                self.send_ack_or_nack(number, Some(nack), answer);
            }
            SubscriberCommand::DeadLetter { number, error, answer } => {
                let nack = pb::Nack { error: truncate_error(error), dead_letter: true, ..pb::Nack::default() };
                self.send_ack_or_nack(number, Some(nack), Some(answer));
            }
            SubscriberCommand::Release { number, answer } => {
                self.released_upto = self.released_upto.max(number.next());
                // Pausing may already have returned this delivery.
                if self.in_flight.get(&number).is_none_or(|entry| entry.sent_action.is_none()) {
                    let nack = pb::Nack { untouched: true, ..pb::Nack::default() };
                    self.send_ack_or_nack(number, Some(nack), answer);
                }
            }
        }
    }

    fn identify(&self, number: DeliveryNumber) -> Option<DeliveryRef> {
        let ack_id = self.in_flight.get(&number)?.ack_id.to_string();
        Some(DeliveryRef { subscription: self.settings.subscription.clone(), ack_id })
    }

    /// Has the unsettled deliveries redelivered at once. Ending the streams wouldn't do that for kept leases.
    fn abandon(&mut self) {
        let unsettled = self.in_flight.iter().filter(|(_, entry)| entry.sent_action.is_none());
        let mut numbers: Vec<_> = unsettled.map(|(number, _)| *number).collect();
        numbers.sort_unstable();
        for number in numbers {
            let nack = pb::Nack { pause: Some(wire_duration(Duration::ZERO)), ..pb::Nack::default() };
            self.send_ack_or_nack(number, Some(nack), None);
        }
    }

    /// Sends the nack in `request`, or an ack if there is none, over the stream that delivered the message. If that
    /// stream is gone, an ack goes through any node, and so does a nack if the lease has outlasted the stream.
    fn send_ack_or_nack(&mut self, number: DeliveryNumber, request: Option<pb::Nack>, answer: Option<Answer>) {
        let Some(entry) = self.in_flight.get_mut(&number) else { return };
        if entry.sent_action.is_none() {
            self.pace.ended(request.as_ref().is_none_or(|nack| !nack.untouched));
        }
        entry.answer = answer;
        entry.sent_action = Some(if request.is_some() { pb::Action::Nack } else { pb::Action::Ack });
        entry.nack = request.clone().map(Box::new);

        match (self.assignment.stream_mut(entry.stream), request) {
            (Some(stream), None) => stream.ack(&entry.ack_id),
            (Some(stream), Some(nack)) => {
                // Earlier acks must arrive first, because the nack revokes later messages of its key.
                stream.send_acks();
                stream.send(Request::Nack(pb::Nack { ack_ids: vec![entry.ack_id.to_string()], ..nack }));
            }
            (None, request) if entry.is_kept => {
                let stream = entry.stream;
                let ack_ids = vec![entry.ack_id.to_string()];
                match request {
                    None => self.send_for(stream, Request::Ack(pb::Ack { ack_ids })),
                    Some(nack) => self.send_for(stream, Request::Nack(pb::Nack { ack_ids, ..nack })),
                }
            }
            (None, None) => self.acknowledge_elsewhere(number),
            // The lease ended with the stream, so the message is redelivered without a nack.
            (None, Some(_)) => self.settle(number, Ok(Settled::LeaseLost)),
        }
    }
}
