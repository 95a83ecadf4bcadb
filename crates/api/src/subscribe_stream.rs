//! One subscriber's stream: deliveries and results go out; credit, acks, nacks and extensions come in.

use std::collections::BTreeSet;

use futures::StreamExt;
use quorate_broker::convert::delivery::{AckRequest, check_count, settlement, settlement_of, to_wire};
use quorate_broker::convert::packing::{packed, packed_ranges};
use quorate_broker::limits::{ACK_IDS_MAX, STREAM_RESPONSES, STREAM_STALL};
use quorate_broker::{
    AckAction, AckKind, AckOutcome, AckResult, ApiError, Consumer, ConsumerEvent, Credit, Delivery, DeliveryMemory,
    Lost, Responses, Session, SubscribeOptions,
};
use quorate_model::{AckId, Reason};
use quorate_proto::v1;
use quorate_proto::v1::subscribe_request::Request as Wire;
use quorate_proto::v1::subscribe_response::Response as Content;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::prefetched::Prefetched;
use crate::{ack_ranges, delivery_ranges};

/// The client disconnected, or has not read for too long.
struct Gone;

/// Reads the first request, and starts serving the stream.
pub(crate) async fn serve(
    session: Session,
    mut requests: Responses<v1::SubscribeRequest>,
) -> Result<Responses<v1::SubscribeResponse>, ApiError> {
    let first = session.deadline().limit(requests.next()).await.map_err(|_| ApiError::expired())?.transpose()?;
    let Some(Wire::Open(open)) = first.and_then(|first| first.request) else {
        return Err(ApiError::invalid(Reason::InvalidArgument, "request", "", "`open` as the first request"));
    };
    let prefetches = open.has_store;
    let takes_ranges = open.ranges && open.has_store;
    let reads_key_order = open.ordered_ranges;
    let credit = credit(open.credit.unwrap_or_default());
    let partitions = open.partitions;
    let partition_errors = open.partition_errors;
    let options = SubscribeOptions {
        partitions,
        credit,
        prefetches,
        follows_leases: false,
        partition_errors,
        keeps_leases: open.keeps_leases,
        answers_recalls: open.recalls,
        consumer_name: open.consumer_name,
    };
    let consumer = session.subscribe(&open.subscription, options).await?;
    let (responses, outbound) = mpsc::channel(STREAM_RESPONSES);
    let stream =
        Stream { consumer, prefetches, takes_ranges, reads_key_order, prefetched: Prefetched::default(), responses };
    tokio::spawn(stream.run(requests));
    Ok(ReceiverStream::new(outbound).map(|(response, _memory)| response).boxed())
}

fn credit(wire: v1::Credit) -> Credit {
    Credit { messages: wire.messages.into(), bytes: wire.bytes }
}

struct Stream {
    consumer: Consumer,
    prefetches: bool,
    takes_ranges: bool,
    /// Whether ranges may hold deliveries with a key order.
    reads_key_order: bool,
    /// Empty unless the client prefetches.
    prefetched: Prefetched,
    responses: mpsc::Sender<(Result<v1::SubscribeResponse, ApiError>, Vec<DeliveryMemory>)>,
}

impl Stream {
    async fn run(mut self, mut requests: Responses<v1::SubscribeRequest>) {
        let mut reading = true;
        let ending = loop {
            tokio::select! {
                events = self.consumer.next() => match events {
                    Ok(events) => match self.send_events(events).await {
                        Ok(None) => {}
                        Ok(Some(error)) => break Some(error),
                        Err(Gone) => return self.count_attempt_of_lost_client(),
                    },
                    Err(error) => break Some(error),
                },
                request = requests.next(), if reading => match request {
                    Some(Ok(request)) => if let Err(error) = self.handle(request).await {
                        break Some(error);
                    },
                    Some(Err(error)) => {
                        self.count_attempt_of_lost_client();
                        break Some(error);
                    }
                    // The client has closed its side of the stream. Acks that were forwarded to other nodes still get
                    // their results.
                    None => reading = false,
                },
            }

            if let Err(error) =
                self.prefetched.check_size().and_then(|()| self.consumer.set_tracking_bytes(self.prefetched.bytes()))
            {
                break Some(error);
            }
            if !reading && !self.consumer.awaits_other_nodes() {
                break None;
            }
        };

        if let Some(error) = ending {
            // This fails only if the client is gone.
            let _ = self.responses.send_timeout((Err(error), Vec::new()), STREAM_STALL).await;
        }
    }

    /// Sends the consumer's events to the client: first the results of acks, then deliveries, then recalls, and last
    /// the partitions that have ended. Returns the error that ends the stream, if there is one.
    async fn send_events(&mut self, events: Vec<ConsumerEvent>) -> Result<Option<ApiError>, Gone> {
        let mut deliveries = Vec::new();
        let mut results = Vec::new();
        let mut lost = Vec::new();
        let mut recalled = Vec::new();
        let mut recalled_partitions = BTreeSet::new();
        for event in events {
            match event {
                ConsumerEvent::Delivered(more) if deliveries.is_empty() => deliveries = more,
                ConsumerEvent::Delivered(more) => deliveries.extend(more),
                ConsumerEvent::AckResult(result) => results.push(result),
                ConsumerEvent::Recalled(more) => recalled.extend(more),
                ConsumerEvent::RecalledAll(partition) => _ = recalled_partitions.insert(partition),
                ConsumerEvent::Lost(partition) => lost.push(partition),
                ConsumerEvent::InFlight(..) => {}
            }
        }

        // Cancelling a message can end its lease before its delivery is sent. That result must follow the delivery,
        // because a client ignores a result for an ack id that it doesn't know.
        let is_unsent = |result: &mut AckResult| {
            result.outcome == AckOutcome::LeaseLost && deliveries.iter().any(|it| it.ack_id == result.delivery)
        };
        let early = Vec::from_iter(results.extract_if(.., is_unsent));
        self.send_results(&results).await?;
        self.send_deliveries(deliveries).await?;
        self.send_results(&early).await?;
        if !recalled_partitions.is_empty() {
            recalled.extend(self.prefetched.waiting().filter(|id| recalled_partitions.contains(&id.partition)));
        }
        self.send_recalls(&recalled).await?;
        for Lost { partition, error, leases_kept } in lost {
            let is_planned = leases_kept && error.reason() == Reason::Draining;
            if !is_planned && !error.is_about_leadership() {
                return Ok(Some(error));
            }
            let ended = v1::PartitionEnded { partition, error: Some(error.clone().into_publish_error()), leases_kept };
            let sent = self.send(Content::Ended(ended)).await;
            if !self.consumer.is_attached() {
                return Ok(Some(error));
            }
            sent?;
        }
        Ok(None)
    }

    async fn send_deliveries(&mut self, deliveries: Vec<Delivery>) -> Result<(), Gone> {
        if self.prefetches {
            deliveries.iter().for_each(|delivery| self.prefetched.add(delivery.ack_id));
        }
        let topic = self.consumer.topic();
        let memory = DeliveryMemory::of(&deliveries);
        if self.takes_ranges {
            for response in packed_ranges(delivery_ranges::join(topic, deliveries, self.reads_key_order)) {
                self.send_holding(Content::DeliveryRanges(response), memory.clone()).await?;
            }
        } else {
            for response in packed(deliveries.into_iter().map(|delivery| to_wire(topic, delivery)).collect()) {
                self.send_holding(Content::Deliveries(response), memory.clone()).await?;
            }
        }
        Ok(())
    }

    async fn send_recalls(&self, deliveries: &[AckId]) -> Result<(), Gone> {
        for chunk in deliveries.chunks(ACK_IDS_MAX) {
            let ack_ids = chunk.iter().map(ToString::to_string).collect();
            self.send(Content::Recall(v1::Recall { ack_ids })).await?;
        }
        Ok(())
    }

    async fn send_results(&self, results: &[AckResult]) -> Result<(), Gone> {
        if results.is_empty() {
            return Ok(());
        }
        self.send(if self.takes_ranges {
            Content::SettlementRanges(v1::SettlementRanges { ranges: ack_ranges::settlements(results) })
        } else {
            Content::Settlements(v1::Settlements { settlements: results.iter().map(settlement).collect() })
        })
        .await
    }

    /// Sends a response. Fails if the client doesn't read it in time.
    async fn send(&self, content: Content) -> Result<(), Gone> {
        self.send_holding(content, Vec::new()).await
    }

    /// Sends a response whose memory stays reserved until the connection takes it.
    async fn send_holding(&self, content: Content, memory: Vec<DeliveryMemory>) -> Result<(), Gone> {
        let response = v1::SubscribeResponse { response: Some(content) };
        self.responses.send_timeout((Ok(response), memory), STREAM_STALL).await.map_err(|_| Gone)
    }

    /// Records that the application has taken `total` deliveries of the stream.
    fn note_taken(&mut self, total: u64) -> Result<(), ApiError> {
        if !self.prefetches {
            let expected = "none, because `open.has_store` wasn't set";
            return Err(ApiError::invalid(Reason::InvalidArgument, "credit.taken", &total, expected));
        }
        self.prefetched.take(total)?.into_iter().for_each(|last| self.consumer.note_taken(last));
        Ok(())
    }

    /// Called when the client is lost. Counts a delivery attempt for the one prefetched message that the application
    /// may have taken without reporting it. The other prefetched messages lose no attempt.
    fn count_attempt_of_lost_client(&self) {
        if let Some(first) = self.prefetched.possibly_taken() {
            self.consumer.note_taken(first);
        }
    }

    async fn handle(&mut self, request: v1::SubscribeRequest) -> Result<(), ApiError> {
        let ack_request = match request.request {
            Some(Wire::Credit(more)) => {
                if more.taken > 0 {
                    self.note_taken(more.taken)?;
                }
                if more.ends {
                    self.consumer.end_credit();
                }
                self.consumer.grant(credit(more));
                return Ok(());
            }
            Some(Wire::AckRanges(acks)) => {
                if !self.takes_ranges {
                    let expected = "none, because `open.ranges` and `open.has_store` weren't both set";
                    return Err(ApiError::invalid_length(
                        Reason::InvalidArgument,
                        "ack_ranges",
                        acks.ranges.len(),
                        expected,
                    ));
                }
                ack_ranges::check_count(&acks.ranges)?;
                self.settle(&AckAction::Ack, acks.ranges).await;
                return Ok(());
            }
            Some(Wire::Ack(ack)) => AckRequest::Ack(ack),
            Some(Wire::Nack(nack)) => AckRequest::Nack(nack),
            Some(Wire::Extend(extend)) => AckRequest::Extend(extend),
            Some(Wire::Open(_)) | None => {
                let expected = "credit, ack, ack_ranges, nack or extend after the first request";
                return Err(ApiError::invalid(Reason::InvalidArgument, "request", "", expected));
            }
        };

        let (action, ack_ids) = ack_request.check()?;
        check_count(&ack_ids)?;
        self.settle(&action, ack_ids.into_iter().map(|ack_id| v1::AckRange { ack_id, following: 0 })).await;
        Ok(())
    }

    /// Passes acks, nacks or extensions to the consumer. Invalid ids are answered at once.
    async fn settle(&mut self, action: &AckAction, ranges: impl IntoIterator<Item = v1::AckRange>) {
        let settles = action.action() != AckKind::Extend;
        let mut deliveries = Vec::new();
        let mut invalid = Vec::new();
        for v1::AckRange { ack_id, following } in ranges {
            match AckId::parse(&ack_id) {
                Ok(first)
                    if self.consumer.subscription().owns(&first) && self.prefetched.has_following(first, following) =>
                {
                    if settles {
                        first.range(following).for_each(|id| self.prefetched.settle(&id));
                    }
                    deliveries.extend(first.range(following));
                }
                _ => {
                    let first = Some(settlement_of(ack_id, action.action(), AckOutcome::Invalid));
                    invalid.push(v1::SettlementRange { first, following });
                }
            }
        }

        if !invalid.is_empty() {
            let content = if self.takes_ranges {
                Content::SettlementRanges(v1::SettlementRanges { ranges: invalid })
            } else {
                let settlements = invalid.into_iter().filter_map(|range| range.first).collect();
                Content::Settlements(v1::Settlements { settlements })
            };
            // A failure can be ignored here: if the client has stopped reading, sending the next event fails too, and
            // ends the stream.
            let _ = self.send(content).await;
        }

        self.consumer.settle(action, deliveries).await;
    }
}
