//! Splits messages into responses that fit gRPC's default size limit.

use prost::Message;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_proto::v1;

use crate::platform::limits::DELIVERIES_BYTES;

/// Splits deliveries into responses that stay within what gRPC clients accept by default, unless a message alone is
/// larger.
pub fn packed(deliveries: Vec<v1::Delivery>) -> Vec<v1::Deliveries> {
    split(deliveries, response_bytes()).into_iter().map(|deliveries| v1::Deliveries { deliveries }).collect()
}

/// Splits ranges of deliveries into responses, within the size limit of [`packed`].
pub fn packed_ranges(ranges: Vec<v1::DeliveryRange>) -> Vec<v1::DeliveryRanges> {
    split(ranges, response_bytes()).into_iter().map(|ranges| v1::DeliveryRanges { ranges }).collect()
}

fn response_bytes() -> usize {
    if is_planted(Bug::ResponsesUnbounded) { usize::MAX } else { DELIVERIES_BYTES }
}

/// Splits messages into lists of at most `most` encoded bytes. A message that is larger by itself is alone in its list.
pub fn split<M: Message>(messages: impl IntoIterator<Item = M>, most: usize) -> Vec<Vec<M>> {
    let mut lists: Vec<Vec<M>> = Vec::new();
    let mut free = 0;
    for message in messages {
        let bytes = encoded_bytes(&message);
        match lists.last_mut().filter(|_| bytes <= free) {
            Some(list) => list.push(message),
            None => {
                lists.push(vec![message]);
                free = most;
            }
        }
        free = free.saturating_sub(bytes);
    }
    lists
}

/// The encoded size of a message in a repeated field, including its tag and length.
pub fn encoded_bytes(message: &impl Message) -> usize {
    message.encoded_len() + 8
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delivery(bytes: usize) -> v1::Delivery {
        v1::Delivery { last_error: "x".repeat(bytes), ..v1::Delivery::default() }
    }

    #[test]
    fn responses_are_limited_by_their_encoded_size() {
        let sizes = [10, DELIVERIES_BYTES / 2, DELIVERIES_BYTES / 2, 3 * DELIVERIES_BYTES, 10, 10];
        let responses = packed(sizes.map(delivery).to_vec());
        let counts: Vec<usize> = responses.iter().map(|response| response.deliveries.len()).collect();
        assert_eq!(counts, [2, 1, 1, 2]);
        let within = responses.iter().filter(|response| response.encoded_len() <= DELIVERIES_BYTES);
        assert_eq!(within.count(), 3, "only a message that is larger by itself exceeds the bound");
        assert!(packed(Vec::new()).is_empty());
    }
}
