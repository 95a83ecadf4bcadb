//! A fake topic service: creates, looks up and deletes topics by name.

use std::collections::BTreeMap;

use quorate_client::{Reason, TopicId};
use quorate_proto::v1 as pb;
use quorate_proto::v1::topic_service_server::TopicService;
use tonic::{Request, Response, Status};

use super::TOPIC_ID;
use super::nodes::{Node, status};

#[tonic::async_trait]
impl TopicService for Node {
    async fn get_topic(&self, request: Request<pb::GetTopicRequest>) -> Result<Response<pb::GetTopicResponse>, Status> {
        let name = request.into_inner().name;
        let Some(topic_id) = self.cluster.state().topics.get(&name).copied() else {
            return Err(status(Reason::TopicNotFound, BTreeMap::from([("topic".to_owned(), name)])));
        };
        let topic = pb::Topic { name, topic_id, ..pb::Topic::default() };
        Ok(Response::new(pb::GetTopicResponse { topic: Some(topic) }))
    }

    async fn compact_topic(
        &self,
        _: Request<pb::CompactTopicRequest>,
    ) -> Result<Response<pb::CompactTopicResponse>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }

    async fn create_topic(
        &self,
        request: Request<pb::CreateTopicRequest>,
    ) -> Result<Response<pb::CreateTopicResponse>, Status> {
        let topic = request.into_inner().topic.unwrap_or_default();
        let topic_id = {
            let mut state = self.cluster.state();
            // The version of the cluster map rises with every new topic, so no id is used twice.
            let id = TopicId::new(TOPIC_ID + state.version);
            let topic_id = if topic.keyed { id.keyed() } else { id }.get();
            state.topics.insert(topic.name.clone(), topic_id);
            topic_id
        };
        self.cluster.announce();
        let topic = Some(pb::Topic { topic_id, ..topic });
        Ok(Response::new(pb::CreateTopicResponse { topic, ..pb::CreateTopicResponse::default() }))
    }

    async fn list_topics(&self, _: Request<pb::ListTopicsRequest>) -> Result<Response<pb::ListTopicsResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake cluster"))
    }

    async fn update_topic(
        &self,
        _: Request<pb::UpdateTopicRequest>,
    ) -> Result<Response<pb::UpdateTopicResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake cluster"))
    }

    async fn delete_topic(
        &self,
        request: Request<pb::DeleteTopicRequest>,
    ) -> Result<Response<pb::DeleteTopicResponse>, Status> {
        let name = request.into_inner().name;
        {
            let mut state = self.cluster.state();
            state.topics.remove(&name);
            state.subscribed.retain(|request| request.subscription.as_ref().is_none_or(|it| it.topic != name));
        }
        self.cluster.announce();
        Ok(Response::new(pb::DeleteTopicResponse::default()))
    }
}
