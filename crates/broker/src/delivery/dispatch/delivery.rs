//! Protocol-independent types for deliveries and their acknowledgements.

use quorate_model::partition::subscription::deliver::KeyOrder;
use quorate_model::{AckId, Record};

/// A message that is delivered to a consumer.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// Names the delivery in acks. It includes the partition and the offset.
    pub ack_id: AckId,
    /// The number of this attempt, from 1.
    pub attempt: u32,
    /// The error that the consumer reported for the previous attempt, if any.
    pub last_error: String,
    /// Whether the previous attempt may have crashed its consumer, so that no other handler may run beside this one.
    pub run_alone: bool,
    /// How many attempts may follow this one; `None`: no limit.
    pub attempts_left: Option<u32>,
    /// How the delivery relates to earlier deliveries with the same ordering key.
    pub key_order: KeyOrder,
    /// The message.
    pub record: Record,
    /// Counts the message against the node's memory for deliveries.
    pub memory: super::DeliveryMemory,
}

/// The kind of an action on a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckKind {
    /// An acknowledgement.
    Ack,
    /// A negative acknowledgement.
    Nack,
    /// An extension of the ack deadline.
    Extend,
}

/// The result of an action on a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckOutcome {
    /// The action took effect.
    Done,
    /// The message was settled before.
    AlreadySettled,
    /// The lease has ended, and the message is or will be redelivered.
    LeaseLost,
    /// A seek moved the subscription after the delivery.
    Seeked,
    /// The ack id names no delivery of this subscription.
    Invalid,
    /// The action may or may not have taken effect. Repeating it is safe.
    Unknown,
    /// The ack takes effect once the earlier messages of its ordering key are acknowledged.
    Deferred,
}

/// Bytes of a message's data, ordering key and attributes.
pub(crate) fn content_bytes(record: &Record) -> usize {
    let attributes: usize = record.attributes.iter().map(|(name, value)| name.len() + value.len()).sum();
    record.data.len() + record.ordering_key.len() + attributes
}
