//! Fetch. Fetch sessions are declined, so every request names all its partitions.

use std::time::Duration;

use quorate_broker::Session;
use quorate_broker::kafka_log::{FetchLimits, FetchedLog, NamedLog};
use quorate_broker::limits::REQUEST_TIME_MAX;
use quorate_kafka_wire::messages::fetch_response::{
    FetchableTopicResponse, LeaderIdAndEpoch, NodeEndpoint, PartitionData,
};
use quorate_kafka_wire::messages::{FetchRequest, FetchResponse};
use quorate_kafka_wire::{ErrorCode, Records};

use super::logs::{LeaderHints, isolation, named_log, read_offset, signed};
use crate::call::Call;
use crate::errors;
use crate::topics::{Endpoint, Topics, broker_id};

/// The first version whose clients can decompress zstd.
const ZSTD_VERSION: i16 = 10;
/// The first version that names topics by their ids.
const TOPIC_IDS_VERSION: i16 = 13;

pub(crate) async fn fetch(call: &Call, request: FetchRequest) -> FetchResponse {
    // An epoch above 0 continues a fetch session, and lists only the partitions that have changed. The node keeps no
    // such sessions, so the client must send a full request.
    if request.session_epoch > 0 {
        return FetchResponse { error_code: ErrorCode::FETCH_SESSION_ID_NOT_FOUND, ..Default::default() };
    }

    let mut limits = limits(call, &request);
    let mut topics = Topics::new(call);
    let mut responses = Vec::with_capacity(request.topics.len());
    // The partitions to read, and their positions in the response.
    let mut reads = Vec::new();
    let mut places = Vec::new();
    for asked in request.topics {
        let topic = if call.version >= TOPIC_IDS_VERSION {
            topics.by_id(asked.topic_id).await
        } else {
            topics.by_name(&asked.topic).await
        };
        let mut partitions = Vec::with_capacity(asked.partitions.len());
        for partition in asked.partitions {
            let mut data = unread(partition.partition);
            match named_log(&topic, partition.partition) {
                Ok(log) => {
                    places.push((responses.len(), partitions.len(), log.clone(), partition.current_leader_epoch));
                    reads.push((log, read_offset(partition.fetch_offset), size(partition.partition_max_bytes)));
                }
                Err(code) => (data.error_code, limits.wait) = (code, Duration::ZERO),
            }
            partitions.push(data);
        }
        responses.push(FetchableTopicResponse { topic: asked.topic, topic_id: asked.topic_id, partitions });
    }

    let session = call.session_waiting(limits.wait);
    let (results, memory) = session.fetch_logs(reads, limits, &request.rack_id, call.interrupted()).await;
    call.hold(memory);

    let mut hints = LeaderHints::default();
    for ((topic, partition, log, epoch), result) in places.into_iter().zip(results) {
        let data = &mut responses[topic].partitions[partition];
        match result {
            Ok(fetched) => set_fetched(data, fetched),
            Err(error) => {
                data.error_code = errors::read_code(&error);
                if !request.rack_id.is_empty() {
                    send_back_to_leader(&session, &log, epoch, data);
                }
                if let Some((leader_id, leader_epoch)) = hints.leader(call, &log, data.error_code) {
                    data.current_leader = LeaderIdAndEpoch { leader_id, leader_epoch };
                }
            }
        }
    }

    FetchResponse { responses, node_endpoints: leader_endpoints(hints), ..Default::default() }
}

/// Lists the addresses of the leaders that the response names, so that the client needs no metadata request.
fn leader_endpoints(hints: LeaderHints) -> Vec<NodeEndpoint> {
    let endpoint = |Endpoint { node_id, host, port, rack }| NodeEndpoint { node_id, host, port, rack };
    hints.endpoints().map(endpoint).collect()
}

/// Fills in the response for a partition that was read.
fn set_fetched(data: &mut PartitionData, FetchedLog { range, chunks, follower }: FetchedLog) {
    data.preferred_read_replica = follower.map_or(-1, broker_id);
    data.log_start_offset = signed(range.start.get());
    data.last_stable_offset = signed(range.stable.get());
    data.high_watermark = signed(range.end.get());
    data.records = Some(Records(chunks));
}

/// For a consumer that may fetch from followers, replaces the error `NOT_LEADER_OR_FOLLOWER` by a redirection to the
/// leader, if the consumer knows the present leader epoch. After the error, several clients would stay at this node.
fn send_back_to_leader(session: &Session, log: &NamedLog, epoch: i32, data: &mut PartitionData) {
    if data.error_code == ErrorCode::NOT_LEADER_OR_FOLLOWER
        && let Some(leader) = session.leader_to_return_to(log, epoch)
    {
        data.error_code = ErrorCode::NONE;
        data.preferred_read_replica = broker_id(leader);
    }
}

fn limits(call: &Call, request: &FetchRequest) -> FetchLimits {
    FetchLimits {
        isolation: isolation(request.isolation_level),
        bytes_min: size(request.min_bytes),
        bytes_max: size(request.max_bytes),
        wait: Duration::from_millis(request.max_wait_ms.try_into().unwrap_or(0)).min(REQUEST_TIME_MAX),
        takes_zstd: call.version >= ZSTD_VERSION,
        // `rotation` selects the partition that is read first. The request counter is scrambled for it, because a
        // client that alternates between fetches and other requests would otherwise never start at some partitions.
        rotation: call.number.wrapping_mul(0x9E37_79B1) >> 8,
    }
}

/// A partition's part of the response before it is read. Some clients fail on null records. Aborted batches are never
/// sent to `read_committed` consumers, so the list of aborted transactions stays empty.
fn unread(partition_index: i32) -> PartitionData {
    PartitionData { partition_index, high_watermark: -1, records: Some(Records::default()), ..Default::default() }
}

fn size(bytes: i32) -> usize {
    usize::try_from(bytes).unwrap_or(0)
}
