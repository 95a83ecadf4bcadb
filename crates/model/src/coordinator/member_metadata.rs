//! Reads the topics and partitions from the opaque bytes that consumers store in a classic group: Kafka's
//! `ConsumerProtocolSubscription` and `ConsumerProtocolAssignment`. Only the first field is read, which is the same in
//! all versions, because a new version only appends fields.

use std::collections::BTreeSet;

use crate::limits::{PARTITIONS_MAX, TOPICS_MAX};

/// The protocol type of consumers. Other programs, such as Kafka Connect, have metadata in formats of their own.
pub const CONSUMER_PROTOCOL_TYPE: &str = "consumer";

/// The topics in a consumer's metadata; `None` if it is malformed.
pub fn subscribed_topics(metadata: &[u8]) -> Option<BTreeSet<String>> {
    array(&mut metadata.get(2..)?, TOPICS_MAX, string)
}

/// The topics and their partitions in a consumer's assignment; `None` if it is empty or malformed.
pub fn assigned_partitions(assignment: &[u8]) -> Option<Vec<(String, Vec<i32>)>> {
    let topic = |rest: &mut &[u8]| Some((string(rest)?, array(rest, PARTITIONS_MAX as usize, number)?));
    array(&mut assignment.get(2..)?, TOPICS_MAX, topic)
}

/// Reads an array from the start of `rest`. One with more than `limit` elements counts as malformed.
fn array<T, C: FromIterator<T>>(
    rest: &mut &[u8],
    limit: usize,
    element: impl Fn(&mut &[u8]) -> Option<T>,
) -> Option<C> {
    let count = usize::try_from(number(rest)?).ok().filter(|count| *count <= limit)?;
    (0..count).map(|_| element(rest)).collect()
}

fn number(rest: &mut &[u8]) -> Option<i32> {
    let (bytes, after) = rest.split_first_chunk()?;
    *rest = after;
    Some(i32::from_be_bytes(*bytes))
}

fn string(rest: &mut &[u8]) -> Option<String> {
    let (length, after) = rest.split_first_chunk()?;
    let (text, after) = after.split_at_checked(usize::try_from(i16::from_be_bytes(*length)).ok()?)?;
    *rest = after;
    String::from_utf8(text.to_vec()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_and_partitions_are_read_and_later_fields_are_ignored() {
        let subscription = b"\0\x03\0\0\0\x02\0\x01b\0\x01a\xff\xff\xff\xff";
        assert_eq!(subscribed_topics(subscription), Some(["a".to_owned(), "b".to_owned()].into()));
        let assignment = b"\0\x01\0\0\0\x01\0\x01a\0\0\0\x02\0\0\0\x04\0\0\0\x07\xff\xff\xff\xff";
        assert_eq!(assigned_partitions(assignment), Some(vec![("a".to_owned(), vec![4, 7])]));
    }

    #[test]
    fn malformed_metadata_is_not_read() {
        let too_many = [&b"\0\0\0\x01\0\0"[..], &vec![0; 6 << 16]].concat();
        assert_eq!((subscribed_topics(&too_many), assigned_partitions(&too_many)), (None, None));
        for bytes in [&b""[..], b"\0\0", b"\0\0\x7f\xff\xff\xff", b"\0\0\0\0\0\x01\0\x05a", b"\0\0\0\0\0\x01\xff\xff"] {
            assert_eq!((subscribed_topics(bytes), assigned_partitions(bytes)), (None, None), "{bytes:?}");
        }
    }
}
