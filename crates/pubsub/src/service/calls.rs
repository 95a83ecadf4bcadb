//! Every RPC of the Pub/Sub API, and the permissions that it needs. They are checked before anything is looked up.
//! Schemas need the permissions of a topic with their name, snapshots those of a subscription.

use std::any::Any;

use quorate_broker::grpc::{self, Responses};
use quorate_broker::{Governed, Needs, Session, service};
use quorate_model::access::Permission as P;
use quorate_model::meta::catalog::Kind::{self, Schema, Snapshot, Subscription, Topic};
use tonic::{Request, Response, Status, Streaming};

use super::errors::{Trailers, of_open_stream, retryable};
use super::{PubSub, Services, schemas, streaming};
use crate::google::publisher_server::Publisher;
use crate::google::schema_service_server::SchemaService;
use crate::google::seek_request::Target;
use crate::google::subscriber_server::Subscriber;
use crate::google::validate_message_request::SchemaSpec;
use crate::iam::iam_policy_server::IamPolicy;
use crate::names::Name;
use crate::{google as g, iam};

/// Implements a service. Each line names an RPC, which is handled by the [`PubSub`] method of the same name.
macro_rules! calls {
    ($service:ident { $($others:tt)* }
     $($rpc:literal $method:ident($request:ty) -> $response:ty, $(($flag:ident))* |$it:ident, $needs:ident| $ask:expr;)*) => {
        $(impl Governed for $request {

            $(const $flag: bool = true;)*

            fn ask(&self, $needs: &mut Needs<'_>) {
                let $it = self;
                $ask
            }
        })*

        service!(impl $service for Services {
            $($others)*

            $(async fn $method(&self, request: Request<$request>) -> Result<Response<$response>, Status> {
                let trailers = Trailers::of(request.metadata());
                let request = request.map(named);
                let work = |session: Session, request| async move {
                    session.admit(&request).await?;
                    let deadline = session.deadline();
                    PubSub { session }.$method(request, deadline).await
                };
                let response = grpc::unary(&self.broker, concat!("google.", $rpc), request, work).await;
                response.map_err(|status| trailers.fit(retryable(status)))
            })*
        });
    };
}

calls! {
    Publisher {}
    "CreateTopic" create_topic(g::Topic) -> g::Topic, |it, needs| topic(needs, P::TopicsCreate, it);
    "GetTopic" get_topic(g::GetTopicRequest) -> g::Topic, |it, needs| on(needs, P::TopicsGet, Topic, &it.topic);
    "UpdateTopic" update_topic(g::UpdateTopicRequest) -> g::Topic,
        |it, needs| it.topic.iter().for_each(|it| topic(needs, P::TopicsUpdate, it));
    "DeleteTopic" delete_topic(g::DeleteTopicRequest) -> (), |it, needs| on(needs, P::TopicsDelete, Topic, &it.topic);
    "ListTopics" list_topics(g::ListTopicsRequest) -> g::ListTopicsResponse, |_it, _needs| ();
    "ListTopicSubscriptions" list_topic_subscriptions(g::ListTopicSubscriptionsRequest) -> g::ListTopicSubscriptionsResponse,
        |it, needs| on(needs, P::TopicsGet, Topic, &it.topic);
    "ListTopicSnapshots" list_topic_snapshots(g::ListTopicSnapshotsRequest) -> g::ListTopicSnapshotsResponse,
        |it, needs| on(needs, P::TopicsGet, Topic, &it.topic);
    "Publish" publish(g::PublishRequest) -> g::PublishResponse,
        |it, needs| on(needs, P::TopicsPublish, Topic, &it.topic);
    "DetachSubscription" detach_subscription(g::DetachSubscriptionRequest) -> g::DetachSubscriptionResponse,
        |it, needs| on(needs, P::SubscriptionsDelete, Subscription, &it.subscription);
}

calls! {
    Subscriber {
        type StreamingPullStream = Responses<g::StreamingPullResponse>;

        async fn streaming_pull(
            &self,
            request: Request<Streaming<g::StreamingPullRequest>>,
        ) -> Result<Response<Responses<g::StreamingPullResponse>>, Status> {
            let open = |session, requests| async { Ok(streaming::serve(session, requests)) };
            let opening = grpc::duplex_with(&self.broker, "google.StreamingPull", request, open, of_open_stream);
            opening.await.map_err(retryable)
        }
    }
    "CreateSubscription" create_subscription(g::Subscription) -> g::Subscription, |it, needs| {
        subscription(needs, P::SubscriptionsCreate, it);
        on(needs, P::TopicsRead, Topic, &it.topic);
    };
    "GetSubscription" get_subscription(g::GetSubscriptionRequest) -> g::Subscription,
        |it, needs| on(needs, P::SubscriptionsGet, Subscription, &it.subscription);
    "UpdateSubscription" update_subscription(g::UpdateSubscriptionRequest) -> g::Subscription,
        |it, needs| it.subscription.iter().for_each(|it| subscription(needs, P::SubscriptionsUpdate, it));
    "DeleteSubscription" delete_subscription(g::DeleteSubscriptionRequest) -> (),
        |it, needs| on(needs, P::SubscriptionsDelete, Subscription, &it.subscription);
    "ListSubscriptions" list_subscriptions(g::ListSubscriptionsRequest) -> g::ListSubscriptionsResponse, |_it, _needs| ();
    "ModifyPushConfig" modify_push_config(g::ModifyPushConfigRequest) -> (),
        |it, needs| on(needs, P::SubscriptionsUpdate, Subscription, &it.subscription);
    "Pull" pull(g::PullRequest) -> g::PullResponse,
        |it, needs| on(needs, P::SubscriptionsConsume, Subscription, &it.subscription);
    "Acknowledge" acknowledge(g::AcknowledgeRequest) -> (), (EXEMPT)
        |it, needs| on(needs, P::SubscriptionsConsume, Subscription, &it.subscription);
    "ModifyAckDeadline" modify_ack_deadline(g::ModifyAckDeadlineRequest) -> (), (EXEMPT)
        |it, needs| on(needs, P::SubscriptionsConsume, Subscription, &it.subscription);
    "CreateSnapshot" create_snapshot(g::CreateSnapshotRequest) -> g::Snapshot, |it, needs| {
        on(needs, P::SubscriptionsCreate, Snapshot, &it.name);
        on(needs, P::SubscriptionsGet, Subscription, &it.subscription);
    };
    "GetSnapshot" get_snapshot(g::GetSnapshotRequest) -> g::Snapshot,
        |it, needs| snapshot(needs, P::SubscriptionsGet, &it.snapshot);
    "UpdateSnapshot" update_snapshot(g::UpdateSnapshotRequest) -> g::Snapshot,
        |it, needs| it.snapshot.iter().for_each(|it| on(needs, P::SubscriptionsUpdate, Snapshot, &it.name));
    "DeleteSnapshot" delete_snapshot(g::DeleteSnapshotRequest) -> (),
        |it, needs| snapshot(needs, P::SubscriptionsDelete, &it.snapshot);
    "ListSnapshots" list_snapshots(g::ListSnapshotsRequest) -> g::ListSnapshotsResponse, |_it, _needs| ();
    "Seek" seek(g::SeekRequest) -> g::SeekResponse, |it, needs| {
        on(needs, P::SubscriptionsSeek, Subscription, &it.subscription);
        if let Some(Target::Snapshot(snapshot)) = &it.target {
            on(needs, P::SubscriptionsGet, Snapshot, snapshot);
        }
    };
}

calls! {
    SchemaService {}
    "CreateSchema" create_schema(g::CreateSchemaRequest) -> g::Schema,
        |it, needs| schema(needs, P::TopicsCreate, &schemas::new_name(it));
    "GetSchema" get_schema(g::GetSchemaRequest) -> g::Schema, |it, needs| schema(needs, P::TopicsGet, &it.name);
    "ListSchemas" list_schemas(g::ListSchemasRequest) -> g::ListSchemasResponse, |_it, _needs| ();
    "ListSchemaRevisions" list_schema_revisions(g::ListSchemaRevisionsRequest) -> g::ListSchemaRevisionsResponse,
        |it, needs| schema(needs, P::TopicsGet, &it.name);
    "CommitSchema" commit_schema(g::CommitSchemaRequest) -> g::Schema, |it, needs| schema(needs, P::TopicsUpdate, &it.name);
    "RollbackSchema" rollback_schema(g::RollbackSchemaRequest) -> g::Schema,
        |it, needs| schema(needs, P::TopicsUpdate, &it.name);
    "DeleteSchemaRevision" delete_schema_revision(g::DeleteSchemaRevisionRequest) -> g::Schema,
        |it, needs| schema(needs, P::TopicsDelete, &it.name);
    "DeleteSchema" delete_schema(g::DeleteSchemaRequest) -> (), |it, needs| schema(needs, P::TopicsDelete, &it.name);
    "ValidateSchema" validate_schema(g::ValidateSchemaRequest) -> g::ValidateSchemaResponse, (SENDS) |_it, _needs| ();
    "ValidateMessage" validate_message(g::ValidateMessageRequest) -> g::ValidateMessageResponse, (SENDS)
        |it, needs| if let Some(SchemaSpec::Name(name)) = &it.schema_spec {
            schema(needs, P::TopicsGet, name);
        };
}

calls! {
    IamPolicy {}
    "GetIamPolicy" get_iam_policy(iam::GetIamPolicyRequest) -> iam::Policy, |it, needs| policy(needs, &it.resource);
    "SetIamPolicy" set_iam_policy(iam::SetIamPolicyRequest) -> iam::Policy, |it, needs| policy(needs, &it.resource);
    "TestIamPermissions" test_iam_permissions(iam::TestIamPermissionsRequest) -> iam::TestIamPermissionsResponse,
        |_it, _needs| ();
}

impl Governed for g::StreamingPullRequest {
    const LASTS: bool = true;

    fn ask(&self, needs: &mut Needs<'_>) {
        on(needs, P::SubscriptionsConsume, Subscription, &self.subscription);
    }
}

/// Generates a name for a new subscription or snapshot if the caller gave none. Runs before the name is checked.
fn named<T: Any>(mut given: T) -> T {
    let request: &mut dyn Any = &mut given;
    let fill = |name: &mut String, kind, parent: Result<Name, String>| {
        if let Some(parent) = parent.ok().filter(|_| name.is_empty()) {
            *name = parent.project.generated(kind, fastrand::u64(..));
        }
    };
    if let Some(new) = request.downcast_mut::<g::Subscription>() {
        fill(&mut new.name, Subscription, Name::parse(Topic, &new.topic));
    } else if let Some(new) = request.downcast_mut::<g::CreateSnapshotRequest>() {
        fill(&mut new.name, Snapshot, Name::parse(Subscription, &new.subscription));
    }
    given
}

/// Requires a permission on a resource. A malformed name requires none, because the handler rejects it.
fn on(needs: &mut Needs<'_>, permission: P, kind: Kind, name: &str) {
    if let Ok(name) = Name::parse(kind, name) {
        needs.on(permission, &name.local);
    }
}

/// Requires a permission on a snapshot. The owners of the snapshot's topic have that permission too.
fn snapshot(needs: &mut Needs<'_>, permission: P, name: &str) {
    if let Ok(name) = Name::parse(Snapshot, name) {
        needs.on_snapshot(permission, &name.local);
    }
}

fn topic(needs: &mut Needs<'_>, permission: P, topic: &g::Topic) {
    on(needs, permission, Topic, &topic.name);
    topic.schema_settings.iter().for_each(|settings| schema(needs, P::TopicsGet, &settings.schema));
}

fn subscription(needs: &mut Needs<'_>, permission: P, subscription: &g::Subscription) {
    on(needs, permission, Subscription, &subscription.name);
    subscription.dead_letter_policy.iter().for_each(|it| on(needs, P::TopicsPublish, Topic, &it.dead_letter_topic));
}

fn schema(needs: &mut Needs<'_>, permission: P, name: &str) {
    on(needs, permission, Schema, schemas::split_revision(name).0);
}

fn policy(needs: &mut Needs<'_>, resource: &str) {
    super::iam::KINDS.into_iter().for_each(|kind| on(needs, P::AccessGrant, kind, resource));
}
