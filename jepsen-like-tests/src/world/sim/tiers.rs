//! Gives a workload's topics a local retention of seconds. That changes no read.

use std::time::Duration;

use quorate_consensus::RaftGroups;
use quorate_model::level::OLDEST_LEVEL;
use quorate_model::meta::deduplication::TopicCommand;
use quorate_model::meta::kafka_settings::tier::{ENABLE, LOCAL_MS};
use quorate_model::meta::topic_options::TopicOptions;
use quorate_model::{GroupId, TopicChange};
use tokio::time::{sleep, timeout};

use super::invariants::Running;

/// Runs beside one node, and never returns.
pub(super) async fn run(groups: RaftGroups, running: Running) {
    loop {
        sleep(Duration::from_millis(fastrand::u64(500..3_000))).await;
        let leader =
            groups.get(GroupId::METADATA).filter(|it| it.leadership().is_self && groups.level() >= OLDEST_LEVEL);
        let Some((leader, map)) = leader.zip(running.cluster_map()) else { continue };
        for topic in map.topics.values().filter(|topic| !topic.name.is_of_system()) {
            let mut kafka = map.kafka_settings(topic.id).clone();
            if kafka.0.insert(ENABLE.to_owned(), true.to_string()).is_none() {
                kafka.0.insert(LOCAL_MS.to_owned(), (fastrand::u64(..3) * 1_000).to_string());
                let options = TopicOptions { kafka: Some(kafka), ..TopicOptions::default() };
                let command = TopicCommand::Update(TopicChange::new(topic.name.clone())).with_options(options);
                let _ = timeout(Duration::from_secs(1), leader.propose(command.encode())).await;
            }
        }
    }
}
