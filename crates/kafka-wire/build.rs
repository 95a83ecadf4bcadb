//! Generates the codec of Kafka's messages from the definitions in `messages/`.

#[path = "build/definition.rs"]
mod definition;
#[path = "build/generate.rs"]
mod generate;

use std::error::Error;
use std::path::PathBuf;
use std::{env, fs};

use definition::{Message, Versions};

/// The APIs that a node offers, with their lowest and highest versions. Clients choose their code paths from this list,
/// so it has only APIs that the node implements, or refuses with an error that clients print. Produce starts at version
/// 0 because librdkafka doesn't compress otherwise (KAFKA-18659).
const OFFERED: &[(&str, i16, i16)] = &[
    ("Produce", 0, 12),
    ("Fetch", 4, 16),
    ("ListOffsets", 0, 9),
    ("Metadata", 0, 12),
    ("OffsetCommit", 1, 9),
    ("OffsetFetch", 1, 9),
    ("FindCoordinator", 0, 4),
    ("JoinGroup", 0, 9),
    ("Heartbeat", 0, 4),
    ("LeaveGroup", 0, 5),
    ("SyncGroup", 0, 5),
    ("DescribeGroups", 0, 5),
    ("ListGroups", 0, 5),
    ("SaslHandshake", 0, 1),
    ("ApiVersions", 0, 4),
    ("CreateTopics", 0, 7),
    ("DeleteTopics", 0, 6),
    ("DeleteRecords", 0, 2),
    ("InitProducerId", 0, 5),
    ("OffsetForLeaderEpoch", 0, 4),
    ("AddPartitionsToTxn", 0, 3),
    ("AddOffsetsToTxn", 0, 4),
    ("EndTxn", 0, 5),
    ("TxnOffsetCommit", 0, 5),
    ("DescribeAcls", 0, 3),
    ("CreateAcls", 0, 3),
    ("DeleteAcls", 0, 3),
    ("DescribeConfigs", 0, 4),
    ("AlterConfigs", 0, 2),
    ("AlterReplicaLogDirs", 0, 2),
    ("DescribeLogDirs", 0, 4),
    ("SaslAuthenticate", 0, 2),
    ("CreatePartitions", 0, 3),
    ("DeleteGroups", 0, 2),
    ("ElectLeaders", 0, 2),
    ("IncrementalAlterConfigs", 0, 1),
    ("AlterPartitionReassignments", 0, 1),
    ("ListPartitionReassignments", 0, 0),
    ("OffsetDelete", 0, 0),
    ("DescribeClientQuotas", 0, 1),
    ("AlterClientQuotas", 0, 1),
    ("DescribeUserScramCredentials", 0, 0),
    ("AlterUserScramCredentials", 0, 0),
    ("DescribeCluster", 0, 1),
    ("DescribeProducers", 0, 0),
    ("DescribeTransactions", 0, 0),
    ("ListTransactions", 0, 1),
    ("ConsumerGroupHeartbeat", 0, 1),
    ("ConsumerGroupDescribe", 0, 1),
    ("ShareGroupHeartbeat", 1, 1),
    ("ShareGroupDescribe", 1, 1),
    ("ShareFetch", 1, 2),
    ("ShareAcknowledge", 1, 2),
    ("DescribeShareGroupOffsets", 0, 1),
    ("AlterShareGroupOffsets", 0, 0),
    ("DeleteShareGroupOffsets", 0, 0),
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=messages");
    let mut apis = Vec::new();
    for &(name, first, last) in OFFERED {
        let load = |side: &str| Message::load(&format!("messages/{name}{side}.json"));
        let request = load("Request")?;
        let response = load("Response")?;
        apis.push(generate::Api { name, offered: Versions { first, last }, request, response });
    }
    let directory = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(directory.join("messages.rs"), generate::messages(&apis)?)?;
    fs::write(directory.join("apis.rs"), generate::table(&apis))?;
    Ok(())
}
