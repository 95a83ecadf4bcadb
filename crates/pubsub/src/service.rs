//! Google's Pub/Sub API on Quorate's own topics and subscriptions. Settings that only Google has are stored beside them
//! in the cluster's metadata, as entries (*documents*) of its catalog. `docs/clients/google-pubsub.md` maps the
//! concepts; [`calls`] lists every RPC with its permissions.

mod calls;
mod decoding;
mod deliveries;
mod documents;
mod errors;
mod expiry;
mod fields;
mod iam;
mod publishing;
mod push;
mod schemas;
mod settings;
mod snapshots;
mod streaming;
mod subscriptions;
mod topics;
mod validation;

use std::sync::Arc;

use quorate_broker::limits::{ADMIN_MESSAGE_BYTES, PUBLISH_MESSAGE_BYTES};
use quorate_broker::{ApiError, Broker, Session};
use quorate_proto::v1::decoder_service_server::DecoderServiceServer;
use tonic::server::NamedService;
use tonic::service::RoutesBuilder;

use crate::google::publisher_server::PublisherServer;
use crate::google::schema_service_server::SchemaServiceServer;
use crate::google::subscriber_server::SubscriberServer;
use crate::iam::iam_policy_server::IamPolicyServer;

pub use self::errors::retryable;
pub use self::expiry::start_expiry;

/// Google's limit for a request with ack ids.
const ACK_REQUEST_BYTES: usize = 512 << 10;

type Result<T> = std::result::Result<T, ApiError>;

/// Implements Google's gRPC services by passing each call to a [`PubSub`].
struct Services {
    broker: Arc<Broker>,
}

/// The handlers of the RPCs, with the session of one call.
struct PubSub {
    session: Session,
}

/// Adds the services to a listener's routes, and returns their names.
pub fn add_services(broker: &Arc<Broker>, routes: &mut RoutesBuilder) -> Vec<&'static str> {
    let shared = Arc::new(Services { broker: Arc::clone(broker) });
    let publisher = PublisherServer::from_arc(shared.clone());
    let subscriber = SubscriberServer::from_arc(shared.clone());
    routes
        .add_service(publisher.max_decoding_message_size(PUBLISH_MESSAGE_BYTES))
        .add_service(subscriber.max_decoding_message_size(ACK_REQUEST_BYTES))
        .add_service(SchemaServiceServer::from_arc(shared.clone()).max_decoding_message_size(PUBLISH_MESSAGE_BYTES))
        .add_service(DecoderServiceServer::from_arc(shared.clone()).max_decoding_message_size(decoding::REQUEST_BYTES))
        .add_service(IamPolicyServer::from_arc(shared).max_decoding_message_size(ADMIN_MESSAGE_BYTES));
    vec![
        <PublisherServer<Services>>::NAME,
        <SubscriberServer<Services>>::NAME,
        <SchemaServiceServer<Services>>::NAME,
        <IamPolicyServer<Services>>::NAME,
        <DecoderServiceServer<Services>>::NAME,
    ]
}
