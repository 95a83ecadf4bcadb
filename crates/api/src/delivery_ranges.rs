//! Joins deliveries of consecutive messages into ranges, which carry ids and shared fields only once.

use std::sync::Arc;

use quorate_broker::convert::packing::encoded_bytes;
use quorate_broker::limits::RANGE_BYTES;
use quorate_broker::{Delivery, convert};
use quorate_model::partition::subscription::deliver::KeyOrder;
use quorate_model::{AckId, DeliveryOptions, Record};
use quorate_proto::v1;

/// Joins deliveries into as few ranges as possible, and keeps their order. A delivery with a key order joins a range
/// only if the client `reads_key_order` there.
pub(crate) fn join(topic: &str, deliveries: Vec<Delivery>, reads_key_order: bool) -> Vec<v1::DeliveryRange> {
    let mut ranges = Ranges::default();
    for mut delivery in deliveries {
        let is_first_attempt = delivery.attempt == 1 && delivery.last_error.is_empty();
        let is_plain = is_first_attempt && (reads_key_order || delivery.key_order == KeyOrder::None);
        if !is_plain || !ranges.follow(&delivery.ack_id, &mut delivery.record, delivery.key_order) {
            let open = is_plain.then(|| (delivery.ack_id, shared_fields(&delivery.record)));
            ranges.begin(convert::delivery::to_wire(topic, delivery), open);
        }
    }
    ranges.ranges
}

/// The options and the publisher, which all messages of a range have in common.
type SharedFields = (DeliveryOptions, Option<Arc<str>>);

fn shared_fields(record: &Record) -> SharedFields {
    (record.options, record.publisher.clone())
}

/// The ranges built so far.
#[derive(Default)]
struct Ranges {
    ranges: Vec<v1::DeliveryRange>,
    /// The last range's last ack id, and the fields that its messages share. `None` if no message may join that range.
    open: Option<(AckId, SharedFields)>,
    /// An upper limit for the encoded size of the last range, while messages may join it.
    bytes: usize,
}

impl Ranges {
    /// Starts a range with the delivery `first`. If later messages may join the range, `open` holds the ack id and the
    /// shared fields of `first`.
    fn begin(&mut self, first: v1::Delivery, open: Option<(AckId, SharedFields)>) {
        self.bytes = open.as_ref().map_or(0, |_| encoded_bytes(&first));
        self.open = open;
        self.ranges.push(v1::DeliveryRange { first: Some(first), following: Vec::new() });
    }

    /// Moves the content of a record into the last range, if it continues that range and fits. Returns whether it did.
    fn follow(&mut self, id: &AckId, record: &mut Record, key_order: KeyOrder) -> bool {
        let (Some((last, (options, publisher))), Some(range)) = (&mut self.open, self.ranges.last_mut()) else {
            return false;
        };
        let bytes = self.bytes + following_bytes_max(record);
        if !last.is_followed_by(id)
            || *options != record.options
            || *publisher != record.publisher
            || bytes > RANGE_BYTES
        {
            return false;
        }
        *last = *id;
        self.bytes = bytes;
        let Record { timestamp_ms, ordering_key, attributes, data, .. } = std::mem::take(record);
        range.following.push(v1::FollowingMessage {
            data,
            attributes: attributes.into_iter().collect(),
            // Nothing is lost in this conversion, because publishing accepts only UTF-8 keys.
            ordering_key: String::from_utf8_lossy(&ordering_key).into_owned(),
            publish_time_ms: timestamp_ms,
            key_order: convert::delivery::key_order(key_order).into(),
        });
        true
    }
}

/// An upper limit for the encoded size of a record as a `FollowingMessage`, with Protobuf's tags and lengths.
fn following_bytes_max(record: &Record) -> usize {
    let attributes: usize = record.attributes.iter().map(|(key, value)| key.len() + value.len() + 9).sum();
    record.data.len() + record.ordering_key.len() + attributes + 34
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use quorate_model::partition::subscription::Position;
    use quorate_model::partition::subscription::deliver::LeaseId;
    use quorate_model::{Offset, PartitionId, SubscriptionId, TopicId};

    use super::*;

    fn id(lease: u64, offset: u64) -> AckId {
        let partition = PartitionId::new(TopicId::new(1), 0);
        let subscription = SubscriptionId::new(1);
        let lease = LeaseId(lease);
        let position = Position::at(Offset::new(offset));
        AckId { partition, subscription, generation: 1, term: 1, lease, position }
    }

    fn begun() -> Ranges {
        let mut ranges = Ranges::default();
        ranges.begin(v1::Delivery::default(), Some((id(5, 70), SharedFields::default())));
        ranges
    }

    #[test]
    fn a_delivery_range_joins_only_consecutive_deliveries_with_equal_options() {
        let plain = Record::new(1, "key", [], "data");
        let expiring = Record { options: DeliveryOptions { expire_at_ms: 9, ..plain.options }, ..plain.clone() };
        let foreign = Record { publisher: Some("key:other".into()), ..plain.clone() };
        let misplaced = [id(7, 71), id(6, 72), id(5, 70)].map(|id| (id, &plain));
        for (id, record) in misplaced.into_iter().chain([(id(6, 71), &expiring), (id(6, 71), &foreign)]) {
            let mut offered = record.clone();
            assert!(!begun().follow(&id, &mut offered, KeyOrder::Next));
            assert_eq!(&offered, record, "it is still there to be sent in full");
        }
        let mut ranges = begun();
        assert!(
            ranges.follow(&id(6, 71), &mut plain.clone(), KeyOrder::Next)
                && ranges.follow(&id(7, 72), &mut plain.clone(), KeyOrder::Next)
        );
        ranges.begin(v1::Delivery::default(), None);
        assert!(!ranges.follow(&id(8, 73), &mut plain.clone(), KeyOrder::Next));
    }

    #[test]
    fn a_range_never_exceeds_its_size_limit() {
        let attributes = || (0..100).map(|number| (format!("{number:0200}"), "v".repeat(200)));
        let empty = Record::new(u64::MAX, "", [], "");
        let large = Record::new(u64::MAX, "", [], vec![0; 300_000]);
        for record in [empty, large, Record::new(u64::MAX, "k".repeat(1_000), attributes(), "")] {
            let mut ranges = begun();
            let count = (1..)
                .take_while(|step| ranges.follow(&id(5 + step, 70 + step), &mut record.clone(), KeyOrder::Next))
                .count();
            assert!(count >= 3);
            assert!(ranges.ranges[0].encoded_len() <= RANGE_BYTES);
        }
    }
}
