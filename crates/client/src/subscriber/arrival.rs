//! [`Arrival`]: one delivery as received from a node, alone or in a range.

use std::sync::Arc;

use quorate_proto::v1 as pb;
use quorate_types::{MessageId, Offset};

use super::ack_ids::DeliveryId;
use super::answers::received;
use crate::error::{Cause, ClientError};
use crate::message::ReceivedMessage;

pub(super) struct Arrival {
    pub(super) message: ReceivedMessage,
    pub(super) ack_id: DeliveryId,
    pub(super) attempt: u32,
    pub(super) attempts_left: Option<u32>,
    pub(super) run_alone: bool,
    pub(super) last_error: String,
    pub(super) order: pb::KeyOrder,
}

impl Arrival {
    /// Decodes the deliveries of a range, and passes them to `each` in order.
    pub(super) fn unpack(
        topic: &Arc<str>,
        range: pb::DeliveryRange,
        mut each: impl FnMut(Self),
    ) -> Result<(), ClientError> {
        let malformed = |what| ClientError::new(Cause::Protocol, what);
        let first = range.first.unwrap_or_default();
        let order = first.key_order();
        let message = first.message.ok_or_else(|| malformed("a delivery without a message"))?;
        let message = received(topic, message)?;
        let publisher_id = message.publisher_id.clone();
        let ReceivedMessage { message_id, partition, mut offset, priority, deliver_at_ms, expire_at_ms, .. } = message;
        let ack_id = DeliveryId::of(first.ack_id);
        let mut next_id = ack_id.next_in_range();
        let attempt = first.delivery_attempt;
        let last_error = first.last_error;
        let attempts_left = first.attempts_left;
        each(Self { message, ack_id, attempt, attempts_left, run_alone: first.run_alone, last_error, order });

        // Each following delivery is a first attempt, and has the next offset and the next ack id.
        for next in range.following {
            let ack_id = next_id.ok_or_else(|| malformed("a range of deliveries with a wrong ack id"))?;
            offset = offset.checked_add(1).ok_or_else(|| malformed("a range of deliveries with a wrong offset"))?;
            next_id = ack_id.next_in_range();
            let order = next.key_order();
            let message = ReceivedMessage {
                topic: Arc::clone(topic),
                message_id: MessageId { offset: Offset::new(offset), ..message_id },
                partition,
                offset,
                publish_time_ms: next.publish_time_ms,
                ordering_key: next.ordering_key.into(),
                attributes: next.attributes.into_iter().collect(),
                priority,
                deliver_at_ms,
                expire_at_ms,
                data: next.data,
                publisher_id: publisher_id.clone(),
                envelope: None,
            };
            let last_error = String::new();
            each(Self { message, ack_id, attempt: 1, attempts_left, run_alone: false, last_error, order });
        }

        Ok(())
    }
}
