//! [`DeliveryId`]: an ack id, parsed if possible. A node can send consecutive deliveries as one *range*, with the ack
//! id of only the first. From a parsed id, the following ones can be derived without string handling.

use std::fmt;

use quorate_proto::v1 as pb;
use quorate_types::AckId;

/// The ack id of one delivery. `Display` writes it exactly as the node does.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum DeliveryId {
    Parsed(AckId),
    /// An ack id in a form that this version doesn't know. It is never part of a longer range.
    Opaque(String),
}

impl DeliveryId {
    pub(super) fn of(ack_id: String) -> Self {
        AckId::parse(&ack_id).map_or(Self::Opaque(ack_id), Self::Parsed)
    }

    /// The subscription's generation at the time of the delivery. A seek changes the generation.
    pub(super) fn generation(&self) -> u32 {
        if let Self::Parsed(id) = self { id.generation } else { 0 }
    }

    /// The id that follows in a range; `None` if it can't be derived.
    pub(super) fn next_in_range(&self) -> Option<Self> {
        match self {
            Self::Parsed(id) => id.next_in_range().map(Self::Parsed),
            Self::Opaque(_) => None,
        }
    }
}

impl fmt::Display for DeliveryId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Parsed(id) => id.fmt(out),
            Self::Opaque(text) => text.fmt(out),
        }
    }
}

/// The acks that are collected for one request, in order.
#[derive(Debug, Default)]
pub(super) struct Acks {
    ranges: Vec<pb::AckRange>,
    /// The id that would continue the last range.
    next: Option<DeliveryId>,
    count: usize,
}

impl Acks {
    pub(super) fn len(&self) -> usize {
        self.count
    }

    /// Adds an ack. Consecutive ids are combined into one range.
    pub(super) fn push(&mut self, id: &DeliveryId) {
        match self.ranges.last_mut().filter(|_| self.next.as_ref() == Some(id)) {
            Some(range) => range.following += 1,
            None => self.ranges.push(pb::AckRange { ack_id: id.to_string(), following: 0 }),
        }
        self.next = id.next_in_range();
        self.count += 1;
    }

    /// Takes all acks as one request. If no range has more than one id, it is a plain `Ack`.
    pub(super) fn take(&mut self) -> Option<pb::subscribe_request::Request> {
        use pb::subscribe_request::Request;

        let Self { ranges, count, .. } = std::mem::take(self);
        match ranges.len() {
            0 => None,
            singles if singles == count => {
                Some(Request::Ack(pb::Ack { ack_ids: ranges.into_iter().map(|range| range.ack_id).collect() }))
            }
            _ => Some(Request::AckRanges(pb::AckRanges { ranges })),
        }
    }
}

#[cfg(test)]
mod tests {
    use pb::subscribe_request::Request;

    use super::*;

    /// Consecutive ack ids. Released SDKs derive one from another, so these texts must stay valid.
    const IDS: [&str; 3] = ["04106105fr001p1ppw", "04106105fw001p9pdg", "04106105g00g006t6vb0"];

    fn request(ids: &[&str]) -> Option<Request> {
        let mut acks = Acks::default();
        ids.iter().for_each(|id| acks.push(&DeliveryId::of((*id).to_owned())));
        let request = acks.take();
        assert_eq!((acks.len(), acks.take()), (0, None));
        request
    }

    #[test]
    fn consecutive_acks_become_ranges_and_keep_their_order() {
        let [a, b, c] = IDS;
        let ranges = [(b, 1), ("unknown form", 0), (a, 2), (a, 0)];
        let ranges = ranges.map(|(id, following)| pb::AckRange { ack_id: id.to_owned(), following }).to_vec();
        let expected = Request::AckRanges(pb::AckRanges { ranges });
        assert_eq!(request(&[b, c, "unknown form", a, b, c, a]), Some(expected));
    }

    #[test]
    fn acks_that_form_no_range_are_sent_as_a_plain_list() {
        let [a, _, c] = IDS;
        assert_eq!(request(&[a, c]), Some(Request::Ack(pb::Ack { ack_ids: vec![a.to_owned(), c.to_owned()] })));
    }
}
