//! [`ResumeToken`]: the positions of a watch in all partitions, as one opaque text.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message;
use quorate_model::Reason;
use quorate_proto::v1::WatchPosition;
use xxhash_rust::xxh3::xxh3_64;

use crate::platform::error::ApiError;

/// Clients may store a token, so these tags are forever.
#[derive(Clone, PartialEq, Message)]
pub(super) struct ResumeToken {
    #[prost(uint64, tag = "1")]
    topic_id: u64,
    /// A hash of the histories of all partitions.
    #[prost(fixed64, tag = "2")]
    history: u64,
    #[prost(uint64, repeated, tag = "3")]
    next_offsets: Vec<u64>,
    /// 0 once the watch has passed the offset, which keeps the token short.
    #[prost(uint64, repeated, tag = "4")]
    compacted_offsets: Vec<u64>,
}

fn combined(histories: impl Iterator<Item = u64>) -> u64 {
    xxh3_64(&Vec::from_iter(histories.flat_map(u64::to_le_bytes)))
}

impl ResumeToken {
    /// `positions` has every partition, in order.
    pub(super) fn new(positions: &[WatchPosition]) -> Self {
        let mut token = Self {
            topic_id: positions.first().map_or(0, |position| position.topic_id),
            history: combined(positions.iter().map(|position| position.history)),
            next_offsets: vec![0; positions.len()],
            compacted_offsets: vec![0; positions.len()],
        };
        token.advance(positions);
        token
    }

    pub(super) fn advance(&mut self, positions: &[WatchPosition]) {
        for &WatchPosition { partition, next_offset, compacted_offset, .. } in positions {
            self.next_offsets[partition as usize] = next_offset;
            self.compacted_offsets[partition as usize] =
                if compacted_offset > next_offset { compacted_offset } else { 0 };
        }
    }

    pub(super) fn text(&self) -> String {
        URL_SAFE_NO_PAD.encode(self.encode_to_vec())
    }

    pub(super) fn parse(text: &str) -> Result<Self, ApiError> {
        let token = URL_SAFE_NO_PAD.decode(text).ok().and_then(|bytes| Self::decode(bytes.as_slice()).ok());
        let is_whole =
            |token: &Self| !token.next_offsets.is_empty() && token.next_offsets.len() == token.compacted_offsets.len();
        let expected = "the `resume_token` of a watch's response";
        token.filter(is_whole).ok_or_else(|| ApiError::invalid(Reason::InvalidArgument, "resume_token", text, expected))
    }

    /// Whether the token was made for the logs with these histories, and not before a restore.
    pub(super) fn has_history(&self, histories: impl Iterator<Item = u64>) -> bool {
        self.history == combined(histories)
    }

    /// The positions, without their histories.
    pub(super) fn positions(&self) -> Vec<WatchPosition> {
        let offsets = self.next_offsets.iter().zip(&self.compacted_offsets);
        let mut positions = Vec::new();
        for (partition, (&next_offset, &compacted_offset)) in (0..).zip(offsets) {
            let topic_id = self.topic_id;
            positions.push(WatchPosition { partition, next_offset, compacted_offset, topic_id, history: 0 });
        }
        positions
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn position(partition: u32, next_offset: u64, compacted_offset: u64) -> WatchPosition {
        WatchPosition { partition, next_offset, compacted_offset, topic_id: 7, history: 0 }
    }

    #[test]
    fn a_token_keeps_the_latest_position_of_each_partition_and_a_truncated_one_is_refused() {
        let mut token = ResumeToken::new(&[position(0, 0, 50), position(1, 0, 50)]);
        token.advance(&[position(1, 60, 50)]);
        let text = token.text();
        let parsed = ResumeToken::parse(&text).unwrap();
        assert_eq!(parsed.positions(), [position(0, 0, 50), position(1, 60, 0)]);
        assert!(parsed.has_history([0, 0].into_iter()) && !parsed.has_history([0, 1].into_iter()));
        assert!((1..text.len()).all(|length| ResumeToken::parse(&text[..length]).is_err()));
    }
}
