//! Pauses a subscriber: prefetched messages go to other subscribers, and no more credit is granted.
//!
//! Granted credit can't be revoked. Messages that still arrive on it are returned at once, so they don't delay other
//! subscribers.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::v1 as pb;
use quorate_proto::v1::subscribe_request::Request;

use super::Worker;
use crate::routing::StreamId;
use crate::subscriber::arrival::Arrival;
use crate::subscriber::in_flight::DeliveryNumber;
use crate::subscriber::stream::ACK_IDS_MAX;

impl Worker {
    /// Returns true if the worker opens streams and grants credit.
    pub(super) fn is_fetching(&self) -> bool {
        self.closing.is_none() && !self.is_paused()
    }

    pub(super) fn is_paused(&self) -> bool {
        self.paused || self.is_stalled
    }

    /// A stalled subscriber still keeps the redeliveries of its running messages, whose handlers may yet succeed.
    pub(super) fn wants(&self, arrival: &Arrival) -> bool {
        let is_running = || arrival.order != pb::KeyOrder::Next && self.running.has(arrival.message.message_id);
        !self.paused && (!self.is_stalled || is_running())
    }

    pub(super) fn set_paused(&mut self, paused: bool) {
        self.paused = paused;
        self.apply_pause();
    }

    pub(super) fn apply_pause(&mut self) {
        if self.is_paused() {
            return self.return_prefetched();
        }
        // Failures from before the pause must not count towards the timeout.
        self.assignment.forget_failures();
    }

    pub(super) fn return_prefetched(&mut self) {
        let mut by_stream: BTreeMap<StreamId, Vec<String>> = BTreeMap::new();
        let recalled = self.control.prefetch.recall(self.next_number);
        // A redelivery that a handler has adopted is no longer prefetched.
        let adopted: BTreeSet<_> = self.running.all().iter().map(|run| run.newest()).collect();
        for number in (recalled.start.0..recalled.end.0).map(DeliveryNumber).filter(|it| !adopted.contains(it)) {
            let Some(entry) = self.in_flight.get_mut(&number) else { continue };
            if let Some(batch) = &entry.batch {
                batch.end_at(number);
            }
            if entry.sent_action.is_none() && (entry.is_kept || self.assignment.is_open(entry.stream)) {
                entry.sent_action = Some(pb::Action::Nack);
                self.pace.ended(false);
                by_stream.entry(entry.stream).or_default().push(entry.ack_id.to_string());
            }
        }
        for (stream, ack_ids) in by_stream {
            self.return_untouched(stream, &ack_ids);
        }
    }

    /// Returns deliveries that arrived during a pause. Their credit is granted again on resume.
    pub(super) fn return_arrivals(&mut self, stream: StreamId, arrivals: &[Arrival]) {
        for Arrival { message, order, .. } in arrivals {
            let number = self.next_number;
            self.next_number = number.next();
            let bytes = message.data.len() as u64;
            if let Some(from) = self.assignment.stream_mut(stream) {
                // The stream must record these deliveries too, because the node includes them in its count of
                // deliveries.
                from.arrived(number, bytes);
                from.window.free(bytes);
            }
            if let Some(batch) = self.batches.of(number, message.partition, &message.ordering_key, *order) {
                batch.end_at(number);
            }
        }
        self.control.prefetch.recall(self.next_number);
        let ack_ids: Vec<String> = arrivals.iter().map(|arrival| arrival.ack_id.to_string()).collect();
        self.return_untouched(stream, &ack_ids);
    }

    pub(super) fn return_untouched(&mut self, stream: StreamId, ack_ids: &[String]) {
        for ack_ids in ack_ids.chunks(ACK_IDS_MAX) {
            let nack = pb::Nack { ack_ids: ack_ids.to_vec(), untouched: true, ..pb::Nack::default() };
            self.send_for(stream, Request::Nack(nack));
        }
    }
}
