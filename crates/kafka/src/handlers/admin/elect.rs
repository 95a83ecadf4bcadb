//! `ElectLeaders`: transfers leaderships to the preferred replicas.

use std::collections::{BTreeMap, BTreeSet};

use futures::stream::{self, StreamExt};
use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::elect_leaders_response::{PartitionResult, ReplicaElectionResult};
use quorate_kafka_wire::messages::{ElectLeadersRequest, ElectLeadersResponse};
use quorate_model::PartitionState;
use quorate_model::access::Permission;
use quorate_proto::v1::TransferLeaderRequest;

use super::refusal::{Refusal, fields};
use super::{CHANGES_AT_ONCE, find, refresh};
use crate::call::Call;
use crate::topics::is_hidden;

/// The `election_type` that makes the preferred replica lead. Kafka's other type is the unclean election, which may
/// lose records.
const PREFERRED: i8 = 0;

pub(crate) async fn elect_leaders(call: &Call, request: ElectLeadersRequest) -> ElectLeadersResponse {
    let may_operate = call.session.may(Permission::ClusterOperate, "");
    let is_of_all = request.topic_partitions.is_none();
    let is_newest = refresh(call).await;
    let is_preferred = request.election_type == PREFERRED;

    let asked: BTreeSet<(String, i32)> = match request.topic_partitions {
        Some(topics) => {
            topics.iter().flat_map(|it| it.partitions.iter().map(|index| (it.topic.clone(), *index))).collect()
        }
        None => {
            let map = call.session.metadata();
            let seen = map.topics.values().filter(|topic| may_operate && !is_hidden(topic) && call.session.sees(topic));
            seen.flat_map(|topic| {
                (0..topic.partition_count()).map(|index| (topic.name.to_string(), index.cast_signed()))
            })
            .collect()
        }
    };

    let elect = |(name, index): (String, i32)| async move {
        tokio::task::consume_budget().await;
        let outcome = match may_operate {
            true => elect_one(call, &name, index, is_preferred, is_newest).await,
            false => Err(Refusal::new(ErrorCode::CLUSTER_AUTHORIZATION_FAILED, "the caller lacks cluster.operate")),
        };
        (name, index, fields(outcome))
    };
    let mut outcomes = stream::iter(asked).map(elect).buffered(CHANGES_AT_ONCE).boxed();
    let mut topics: BTreeMap<String, Vec<PartitionResult>> = BTreeMap::new();
    while let Some((name, partition_id, (error_code, error_message))) = outcomes.next().await {
        // As in Kafka, an election of all partitions lists only those that needed one.
        if !(is_of_all && error_code == ErrorCode::ELECTION_NOT_NEEDED) {
            topics.entry(name).or_default().push(PartitionResult { partition_id, error_code, error_message });
        }
    }

    let results = topics.into_iter().map(|(topic, partition_result)| ReplicaElectionResult { topic, partition_result });
    let error_code = if may_operate { ErrorCode::NONE } else { ErrorCode::CLUSTER_AUTHORIZATION_FAILED };
    ElectLeadersResponse { error_code, replica_election_results: results.collect(), ..Default::default() }
}

async fn elect_one(call: &Call, name: &str, index: i32, is_preferred: bool, is_newest: bool) -> Result<(), Refusal> {
    let topic = find(call, name, is_newest)?;
    let found = u32::try_from(index).ok().and_then(|partition| Some((partition, topic.partition(partition)?)));
    let missing = || Refusal::missing(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, &format!("partition {index}"), is_newest);
    let (partition, PartitionState { group, replicas, .. }) = found.ok_or_else(missing)?;
    let leader = call.session.known_leader(*group).map(|(node, _)| node);
    let preferred = replicas.first().map(|it| it.node);
    if leader.is_some() && (!is_preferred || leader == preferred) {
        return Err(Refusal::new(ErrorCode::ELECTION_NOT_NEEDED, "the partition has that leader"));
    }
    let Some(preferred) = preferred.filter(|_| is_preferred) else {
        let text = "only a majority of a partition's replicas can elect a leader, so no election is unclean";
        return Err(Refusal::new(ErrorCode::ELIGIBLE_LEADERS_NOT_AVAILABLE, text));
    };
    let request = TransferLeaderRequest { topic: name.to_owned(), partition, target_node_id: preferred.get() };
    let transferred = call.session.transfer_leader(request).await;
    transferred
        .map(drop)
        .map_err(|error| Refusal::new(ErrorCode::PREFERRED_LEADER_NOT_AVAILABLE, crate::errors::message(&error)))
}
