//! Metadata: the nodes, and the partitions of topics with their leaders. It may create missing topics.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_broker::Deadline;
use quorate_kafka_wire::messages::metadata_request::MetadataRequestTopic;
use quorate_kafka_wire::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use quorate_kafka_wire::messages::{MetadataRequest, MetadataResponse};
use quorate_kafka_wire::{ErrorCode, Uuid};
use quorate_model::access::Permission;
use quorate_model::{ClusterMap, PartitionState, TopicId, TopicName, TopicState};

use super::create_missing_topic;
use super::describe_cluster::{Operation, brokers, cluster_operations, controller, operations};
use crate::call::Call;
use crate::topics::{self, Endpoint, Topics};

/// How many missing topics a request creates at once.
const CREATED_AT_ONCE: usize = 8;

/// How long a request goes on creating topics. The topics that remain get an error on which the client asks again.
const CREATION_TIME: Duration = Duration::from_secs(3);

/// A request waits this long for the leaders of topics that are younger than [`NEW_TOPIC_MS`].
const FIRST_ELECTION_TIME: Duration = Duration::from_secs(2);
const NEW_TOPIC_MS: u64 = 5_000;
const LEADER_POLL: Duration = Duration::from_millis(5);

/// The names of Kafka's internal topics. They are never created automatically, because tools ask for them, and would
/// thereby create ordinary topics.
const KAFKA_TOPICS: [&str; 3] = ["__consumer_offsets", "__transaction_state", "__share_group_state"];

/// The permission that each of Kafka's operations on a topic needs.
const TOPIC_OPERATIONS: [(Operation, Permission); 8] = [
    (Operation::Read, Permission::TopicsRead),
    (Operation::Write, Permission::TopicsPublish),
    (Operation::Create, Permission::TopicsCreate),
    (Operation::Delete, Permission::TopicsDelete),
    (Operation::Alter, Permission::TopicsUpdate),
    (Operation::Describe, Permission::TopicsGet),
    (Operation::DescribeConfigs, Permission::TopicsGet),
    (Operation::AlterConfigs, Permission::TopicsUpdate),
];

/// A topic that the request names, or its error.
struct Lookup {
    name: Option<String>,
    id: Uuid,
    found: Result<Arc<TopicState>, ErrorCode>,
}

pub(crate) async fn metadata(call: &Call, request: MetadataRequest) -> MetadataResponse {
    // This fails if the caller's credential is no longer valid. The empty response is never sent, because the
    // connection is then closed.
    let Ok(map) = call.session.discover().await else { return MetadataResponse::default() };

    // A null list asks for all topics. Version 0 has no null, and uses an empty list for that.
    let mut lookups = match request.topics.filter(|topics| call.version > 0 || !topics.is_empty()) {
        Some(asked) => {
            let mut lookups = look_up(call, asked).await;
            if request.allow_auto_topic_creation && call.auto_create_topics {
                create_missing(call, &mut lookups).await;
            }
            lookups
        }
        None => {
            let seen = map.topics.values().filter(|it| !topics::is_hidden(it) && call.session.sees(it));
            seen.map(|topic| Lookup { name: None, id: Uuid::ZERO, found: Ok(Arc::clone(topic)) }).collect()
        }
    };

    await_first_leaders(call, &lookups).await;
    let map = call.session.metadata();
    // A list of all topics leaves out those that were deleted meanwhile.
    let is_named = |lookup: &Lookup| lookup.name.is_some() || lookup.id != Uuid::ZERO;
    lookups.retain(|it| is_named(it) || !it.found.as_ref().is_ok_and(|topic| map.topic_by_id(topic.id).is_none()));

    let broker = |Endpoint { node_id, host, port, rack }| MetadataResponseBroker { node_id, host, port, rack };
    let brokers: Vec<_> = brokers(call, &map).map(broker).collect();
    let reachable = map.nodes.keys().filter(|node| call.session.is_reachable(**node));
    let reachable = BTreeSet::from_iter(reachable.map(|node| topics::broker_id(*node)));
    let online = brokers.iter().map(|broker| broker.node_id).filter(|id| reachable.contains(id)).collect();
    let with_operations = request.include_topic_authorized_operations;
    let mut response = MetadataResponse {
        brokers,
        cluster_id: Some(topics::cluster_id(&map)),
        controller_id: controller(call),
        topics: lookups.into_iter().map(|lookup| describe(call, &map, &online, lookup, with_operations)).collect(),
        ..Default::default()
    };
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = cluster_operations(call);
    }
    response
}

/// Waits until the partitions of new topics have elected their first leaders. Kafka never lists a new topic without
/// leaders, and some clients fail if they see one.
async fn await_first_leaders(call: &Call, lookups: &[Lookup]) {
    let now_ms = call.session.now_ms();
    let deadline = Deadline::after(FIRST_ELECTION_TIME);
    let found = lookups.iter().filter_map(|lookup| lookup.found.as_ref().ok());
    for topic in found.filter(|topic| now_ms.abs_diff(topic.created_ms) < NEW_TOPIC_MS) {
        for partition in &topic.partitions {
            while call.session.known_leader(partition.group).is_none() {
                if deadline.remaining().is_zero() || call.interruption.is_cancelled() {
                    return;
                }
                if call.session.metadata().topic_by_id(topic.id).is_none() {
                    break;
                }
                tokio::time::sleep(LEADER_POLL).await;
            }
        }
    }
}

/// Looks each topic up once, however often the request names it.
async fn look_up(call: &Call, asked: Vec<MetadataRequestTopic>) -> Vec<Lookup> {
    let mut topics = Topics::new(call);
    let mut seen = BTreeSet::new();
    let mut lookups = Vec::new();
    for MetadataRequestTopic { name, topic_id } in asked {
        // Some clients send an empty name with an id.
        let name = name.filter(|name| !name.is_empty() || topic_id == Uuid::ZERO);
        let id = if name.is_some() { Uuid::ZERO } else { topic_id };
        if !seen.insert((name.clone(), id)) {
            continue;
        }
        let found = match &name {
            Some(name) if TopicName::parse_existing(name).is_err() => Err(ErrorCode::INVALID_TOPIC_EXCEPTION),
            Some(name) => topics.by_name(name).await,
            None => topics.by_id(id).await,
        };
        let found = found.map_err(|code| match code {
            ErrorCode::NOT_LEADER_OR_FOLLOWER => ErrorCode::LEADER_NOT_AVAILABLE,
            code => code,
        });
        lookups.push(Lookup { name, id, found });
    }
    lookups
}

async fn create_missing(call: &Call, lookups: &mut [Lookup]) {
    let mut missing = Vec::new();
    for Lookup { name, found, .. } in lookups {
        let name = name.as_deref().filter(|name| !KAFKA_TOPICS.contains(name));
        if let (Some(name), Err(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION)) = (name, &*found) {
            *found = Err(ErrorCode::LEADER_NOT_AVAILABLE);
            missing.push((name, found));
        }
    }
    let deadline = Deadline::after(CREATION_TIME);
    for chunk in missing.chunks_mut(CREATED_AT_ONCE) {
        let creating: Vec<_> = chunk.iter().map(|(name, _)| create_missing_topic(call, name)).collect();
        let created = join_all(creating).await;
        for ((_, found), created) in chunk.iter_mut().zip(created) {
            **found = created;
        }
        if deadline.remaining().is_zero() {
            return;
        }
    }
}

fn describe(
    call: &Call,
    map: &ClusterMap,
    brokers: &BTreeSet<i32>,
    Lookup { name, id, found }: Lookup,
    with_operations: bool,
) -> MetadataResponseTopic {
    let topic = match found {
        // The topic was deleted during the request.
        Ok(topic) if map.topic_by_id(topic.id).is_none() => {
            let error_code =
                if name.is_some() { ErrorCode::UNKNOWN_TOPIC_OR_PARTITION } else { ErrorCode::UNKNOWN_TOPIC_ID };
            return MetadataResponseTopic { error_code, name, topic_id: id, ..Default::default() };
        }
        Ok(topic) => topic,
        Err(error_code) => return MetadataResponseTopic { error_code, name, topic_id: id, ..Default::default() },
    };
    let partitions =
        topic.partitions.iter().zip(0..).map(|(state, index)| partition(call, brokers, topic.id, state, index));
    let mut described = MetadataResponseTopic {
        name: Some(topic.name.to_string()),
        topic_id: topics::uuid(map, topic.id),
        is_internal: topic.name.is_of_system(),
        partitions: partitions.collect(),
        ..Default::default()
    };
    if with_operations {
        described.topic_authorized_operations = operations(call, topic.name.as_str(), &TOPIC_OPERATIONS);
    }
    described
}

/// Describes one partition. `brokers` are the listed nodes that are reachable, and its replicas there are reported as
/// in sync. A leader elsewhere is reported as missing, because clients couldn't use it.
fn partition(
    call: &Call,
    brokers: &BTreeSet<i32>,
    topic: TopicId,
    state: &PartitionState,
    index: i32,
) -> MetadataResponsePartition {
    let replica_nodes: Vec<i32> = state.replicas.iter().map(|replica| topics::broker_id(replica.node)).collect();
    let (isr_nodes, offline_replicas) = replica_nodes.iter().copied().partition(|node| brokers.contains(node));
    let leader = topics::leader(call, topic, state).map(|(node, epoch)| (topics::broker_id(node), epoch));
    let (error_code, (leader_id, leader_epoch)) = match leader.filter(|(node, _)| brokers.contains(node)) {
        Some(leader) => (ErrorCode::NONE, leader),
        None => (ErrorCode::LEADER_NOT_AVAILABLE, (-1, -1)),
    };
    MetadataResponsePartition {
        error_code,
        partition_index: index,
        leader_id,
        leader_epoch,
        replica_nodes,
        isr_nodes,
        offline_replicas,
    }
}
