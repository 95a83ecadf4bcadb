//! `WatchClusterResponse`, which isn't generated, so that a node can encode a map once and send it to many clients.

use prost::bytes::{Buf, BufMut, Bytes};
use prost::encoding::{self, DecodeContext, WireType};
use prost::{DecodeError, Message};

use crate::v1::ClusterMap;

const CLUSTER: u32 = 1;
const CHANGES: u32 = 2;
const REMOVED_TOPICS: u32 = 3;

/// A response of `WatchCluster`. `cluster.proto` describes its fields.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WatchClusterResponse {
    pub cluster: Option<ClusterMap>,
    pub changes: Option<ClusterMap>,
    pub removed_topics: Vec<String>,
    /// An alternative to `cluster` for senders: the encoded parts of a [`ClusterMap`], which are sent one after the
    /// other. The receiver decodes them as one map, into `cluster`.
    pub encoded_cluster: Vec<Bytes>,
}

impl WatchClusterResponse {
    fn encoded_cluster_len(&self) -> Option<usize> {
        (!self.encoded_cluster.is_empty()).then(|| self.encoded_cluster.iter().map(Bytes::len).sum())
    }
}

impl Message for WatchClusterResponse {
    fn encode_raw(&self, buffer: &mut impl BufMut) {
        if let Some(length) = self.encoded_cluster_len() {
            encoding::encode_key(CLUSTER, WireType::LengthDelimited, buffer);
            encoding::encode_varint(length as u64, buffer);
            self.encoded_cluster.iter().for_each(|part| buffer.put_slice(part));
        }
        self.cluster.iter().for_each(|map| encoding::message::encode(CLUSTER, map, buffer));
        self.changes.iter().for_each(|map| encoding::message::encode(CHANGES, map, buffer));
        encoding::string::encode_repeated(REMOVED_TOPICS, &self.removed_topics, buffer);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        match tag {
            CLUSTER => encoding::message::merge(wire_type, self.cluster.get_or_insert_default(), buffer, context),
            CHANGES => encoding::message::merge(wire_type, self.changes.get_or_insert_default(), buffer, context),
            REMOVED_TOPICS => encoding::string::merge_repeated(wire_type, &mut self.removed_topics, buffer, context),
            _ => encoding::skip_field(wire_type, tag, buffer, context),
        }
    }

    fn encoded_len(&self) -> usize {
        let framed = |length: usize| encoding::key_len(CLUSTER) + encoding::encoded_len_varint(length as u64) + length;
        self.encoded_cluster_len().map_or(0, framed)
            + self.cluster.as_ref().map_or(0, |map| encoding::message::encoded_len(CLUSTER, map))
            + self.changes.as_ref().map_or(0, |map| encoding::message::encoded_len(CHANGES, map))
            + encoding::string::encoded_len_repeated(REMOVED_TOPICS, &self.removed_topics)
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}
