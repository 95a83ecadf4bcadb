//! The operators' request to compact a topic.

use quorate_model::meta::cleanup::CleanupChange;
use quorate_model::meta::deduplication::TopicCommand;
use quorate_model::meta::topic_options::TopicOptions;
use quorate_model::{TopicChange, TopicName};
use quorate_proto::v1;

use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::session::Session;
use crate::session::operations::unary_operations;

unary_operations! {
    /// Asks the partitions of a compacted topic to compact now.
    compact_topic(CompactTopicRequest) -> CompactTopicResponse = handle_compact_topic;
}

impl Session {
    async fn handle_compact_topic(
        &self,
        request: v1::CompactTopicRequest,
        deadline: Deadline,
    ) -> Result<v1::CompactTopicResponse, ApiError> {
        let cleanup = Some(CleanupChange { compacts: Some(true), compacts_now: true, ..CleanupChange::default() });
        let name = TopicName::parse(&request.name)?;
        self.check_compaction_of_dead_letters(&name, cleanup).await?;

        let update = TopicCommand::Update(TopicChange::new(name));
        self.change(&update.with_options(TopicOptions { cleanup, ..TopicOptions::default() }), deadline).await?;
        // A caller may poll the partitions' status next, so every leader must know the request before the response.
        self.cluster.wait_for_all_maps(deadline).await;
        Ok(v1::CompactTopicResponse {})
    }
}
