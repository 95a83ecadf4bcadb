//! [`InFlightDelivery`]: the worker's state of one delivery. [`SubscriberCommand`]: a request from the application to
//! the worker.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use quorate_proto::v1 as pb;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Settled;
use super::ack_ids::DeliveryId;
use super::batch::Batch;
use super::prefetch::PrefetchTracker;
use crate::error::ClientError;
use crate::routing::StreamId;

/// The local sequence number of a delivery, in order of arrival.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct DeliveryNumber(pub(super) u64);

impl DeliveryNumber {
    pub(super) fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

pub(super) type Answer = oneshot::Sender<Result<Settled, ClientError>>;

/// A request from the application to the subscriber's worker.
#[derive(Debug)]
pub(super) enum SubscriberCommand {
    Ack {
        number: DeliveryNumber,
        answer: Option<Answer>,
    },
    Nack {
        number: DeliveryNumber,
        pause: Option<Duration>,
        error: String,
        answer: Option<Answer>,
    },
    /// A nack after which the message becomes a dead letter at once.
    DeadLetter {
        number: DeliveryNumber,
        error: String,
        answer: Answer,
    },
    Release {
        number: DeliveryNumber,
        answer: Option<Answer>,
    },
    /// The application has taken prefetched deliveries, which now count as attempts.
    Taken,
    /// The application has changed its concurrency or the size of its batches.
    Resize,
    /// Extends a delivery's lease to `time` from now.
    Extend {
        number: DeliveryNumber,
        time: Duration,
        answer: Answer,
    },
    /// Tells the node that this delivery is taken. The worker answers once the node knows that, and has all earlier
    /// acks.
    Announce {
        number: DeliveryNumber,
        answer: Answer,
    },
    /// The worker signals `done` once the delivery `settled` is no longer in flight. If `settled` is `None`, it signals
    /// as soon as it handles this command.
    CatchUp {
        settled: Option<DeliveryNumber>,
        done: oneshot::Sender<()>,
    },
    /// Asks for a delivery's subscription and ack id. The answer is `None` if it is no longer in flight.
    Identify {
        number: DeliveryNumber,
        answer: oneshot::Sender<Option<DeliveryRef>>,
    },
    /// Pauses or resumes the subscriber.
    Pause(bool),
    /// Pauses the subscriber for good, and withdraws its credit.
    Stop,
    /// Sets the handlers' time limit.
    LimitHandlers(Duration),
    /// Nacks every delivery that isn't settled.
    Abandon,
    /// Stops fetching, and ends the worker once nothing is in flight.
    Close(oneshot::Sender<Result<(), ClientError>>),
}

impl SubscriberCommand {
    /// Answers an ack, a nack or a release instead of executing it.
    pub(super) fn answer(self, outcome: Settled) {
        if let Self::Ack { answer: Some(answer), .. }
        | Self::Nack { answer: Some(answer), .. }
        | Self::Release { answer: Some(answer), .. }
        | Self::DeadLetter { answer, .. } = self
        {
            // The caller may have stopped waiting.
            let _ = answer.send(Ok(outcome));
        }
    }
}

/// A delivery as the broker identifies it.
#[derive(Debug)]
pub(crate) struct DeliveryRef {
    pub(crate) subscription: String,
    pub(crate) ack_id: String,
}

/// An unanswered extension of a lease.
pub(super) struct Extension {
    /// The lease's end if the extension succeeds, counted from when it was sent.
    pub(super) lease_end: Instant,
    /// The reply channel, if the application requested the extension.
    pub(super) answer: Option<Answer>,
}

/// The worker's state of a delivery that isn't settled yet.
pub(super) struct InFlightDelivery {
    pub(super) ack_id: DeliveryId,
    pub(super) stream: StreamId,
    pub(super) bytes: u64,
    /// Whether the delivery counts against its stream's flow-control credit. Overdue deliveries, and those that wait
    /// for them, free their credit before they are settled.
    pub(super) holds_credit: bool,
    pub(super) batch: Option<Arc<Batch>>,
    pub(super) partition: u32,
    pub(super) since: Instant,
    /// When the lease runs out by this client's clock.
    pub(super) lease_end: Instant,
    pub(super) attempts_left: Option<u32>,
    /// When the last automatic extension was sent.
    pub(super) extended_at: Option<Instant>,
    /// The end of the automatic extensions. `None` until the application handles the message.
    pub(super) extend_until: Option<Instant>,
    /// Whether the lease has ended, or is left to expire.
    pub(super) is_lost: bool,
    pub(super) is_loss_logged: bool,
    /// Whether the delivery was returned because the node recalled it, or its lease ran out. The nack that returned
    /// it isn't recorded in `sent_action`.
    pub(super) is_recalled: bool,
    /// Whether the lease outlasts its stream, because the partition has moved in a planned way.
    pub(super) is_kept: bool,
    /// The end of the lease that the application requested with `extend`.
    pub(super) keep_until: Option<Instant>,
    /// The unanswered lease extensions, oldest first.
    pub(super) extensions: VecDeque<Extension>,
    /// The ack or nack that was sent, if any.
    pub(super) sent_action: Option<pb::Action>,
    /// The nack that was sent, without its id. `None` also if the delivery was returned untouched.
    pub(super) nack: Option<Box<pb::Nack>>,
    pub(super) answer: Option<Answer>,
}

impl InFlightDelivery {
    pub(super) fn new(
        ack_id: DeliveryId,
        stream: StreamId,
        partition: u32,
        bytes: u64,
        batch: Option<Arc<Batch>>,
        since: Instant,
    ) -> Self {
        let keep_until = None;
        let extensions = VecDeque::new();
        Self {
            ack_id,
            stream,
            bytes,
            holds_credit: true,
            batch,
            partition,
            since,
            lease_end: since,
            attempts_left: None,
            extended_at: None,
            extend_until: None,
            is_lost: false,
            is_loss_logged: false,
            is_recalled: false,
            is_kept: false,
            keep_until,
            extensions,
            sent_action: None,
            nack: None,
            answer: None,
        }
    }

    /// The nack that was sent, without its id.
    pub(super) fn sent_nack(&self) -> pb::Nack {
        self.nack.as_deref().cloned().unwrap_or_else(|| pb::Nack { untouched: true, ..pb::Nack::default() })
    }

    /// Stops extending the lease, and keeps the application from starting this delivery and the later deliveries of its
    /// ordering key.
    pub(super) fn revoke(&mut self, number: DeliveryNumber, prefetch: &PrefetchTracker) {
        self.is_lost = true;
        match &self.batch {
            Some(batch) => batch.end_at(number),
            None => prefetch.mark_lost(number),
        }
    }

    /// Answers all pending extensions with [`Settled::LeaseLost`].
    pub(super) fn lose_lease(&mut self) {
        self.is_lost = true;
        for answer in self.extensions.drain(..).filter_map(|extension| extension.answer) {
            let _ = answer.send(Ok(Settled::LeaseLost));
        }
    }
}
