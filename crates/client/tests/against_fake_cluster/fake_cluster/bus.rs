//! A fake bus service for events and tasks. It creates what is missing, and records each call.

use quorate_proto::v1 as pb;
use quorate_proto::v1::bus_service_server::BusService;
use quorate_proto::v1::topic_service_server::TopicService as _;
use tonic::{Request, Response, Status};

use super::FakeCluster;
use super::nodes::Node;

impl FakeCluster {
    /// The calls of `JoinBus` so far.
    pub(crate) fn joins(&self) -> Vec<pb::JoinBusRequest> {
        self.state().joins.clone()
    }
}

#[tonic::async_trait]
impl BusService for Node {
    async fn join_bus(&self, request: Request<pb::JoinBusRequest>) -> Result<Response<pb::JoinBusResponse>, Status> {
        let request = request.into_inner();
        self.cluster.state().joins.push(request.clone());
        let (topic, subscription) = match request.r#use() {
            pb::BusUse::PublishEvents => (format!("{}.events", request.bus), String::new()),
            pb::BusUse::SubmitTask | pb::BusUse::HandleTask => {
                (format!("{}.tasks", request.bus), format!("{}.task.{}", request.bus, request.name))
            }
            _ => return Err(Status::unimplemented("not implemented by the fake cluster")),
        };
        if !self.cluster.state().topics.contains_key(&topic) {
            let topic = Some(pb::Topic { name: topic.clone(), ..pb::Topic::default() });
            self.create_topic(Request::new(pb::CreateTopicRequest { topic, ..Default::default() })).await?;
        }
        if request.r#use() == pb::BusUse::HandleTask {
            let subscription =
                Some(pb::Subscription { name: subscription.clone(), topic: topic.clone(), ..Default::default() });
            self.cluster.state().subscribed.push(pb::CreateSubscriptionRequest { subscription, ..Default::default() });
        }
        // The tasks of the bus "plain" are in an ordinary topic instead of a queue.
        let join_each_time = request.bus == "plain";
        Ok(Response::new(pb::JoinBusResponse { topic, subscription, join_each_time, warning: String::new() }))
    }
}
