//! The gRPC services of `quorate.v1`. They decode a request, call a [`Session`](quorate_broker::Session), and encode
//! the result. They check no permission and hold no state of the broker.
//!
//! | module | what it does |
//! |---|---|
//! | `publisher`, `publish_stream` | `PublisherService` |
//! | `subscriber`, `subscribe_stream` | `SubscriberService` |
//! | `delivery_ranges`, `ack_ranges`, `prefetched` | ranges and prefetching on a subscriber's stream |
//! | `forwarded` | all other services |

mod ack_ranges;
mod delivery_ranges;
mod forwarded;
mod prefetched;
mod publish_stream;
mod publisher;
mod subscribe_stream;
mod subscriber;

use std::sync::Arc;

use quorate_broker::Broker;
use quorate_broker::limits::{
    ADMIN_MESSAGE_BYTES, PUBLISH_MESSAGE_BYTES, REQUEST_MESSAGE_BYTES, SENT_MESSAGE_BYTES, SUBSCRIPTION_MESSAGE_BYTES,
    TRANSACTION_MESSAGE_BYTES,
};
use quorate_proto::v1::access_service_server::AccessServiceServer;
use quorate_proto::v1::archive_service_server::ArchiveServiceServer;
use quorate_proto::v1::blob_service_server::BlobServiceServer;
use quorate_proto::v1::bus_service_server::BusServiceServer;
use quorate_proto::v1::cluster_service_server::ClusterServiceServer;
use quorate_proto::v1::consumer_group_service_server::ConsumerGroupServiceServer;
use quorate_proto::v1::diagnostics_service_server::DiagnosticsServiceServer;
use quorate_proto::v1::key_value_service_server::KeyValueServiceServer;
use quorate_proto::v1::message_service_server::MessageServiceServer;
use quorate_proto::v1::publisher_service_server::PublisherServiceServer;
use quorate_proto::v1::reader_service_server::ReaderServiceServer;
use quorate_proto::v1::request_service_server::RequestServiceServer;
use quorate_proto::v1::saga_service_server::SagaServiceServer;
use quorate_proto::v1::schedule_service_server::ScheduleServiceServer;
use quorate_proto::v1::schema_service_server::SchemaServiceServer;
use quorate_proto::v1::stream_service_server::StreamServiceServer;
use quorate_proto::v1::subscriber_service_server::SubscriberServiceServer;
use quorate_proto::v1::subscription_service_server::SubscriptionServiceServer;
use quorate_proto::v1::topic_service_server::TopicServiceServer;
use quorate_proto::v1::transaction_service_server::TransactionServiceServer;
use tonic::server::NamedService;
use tonic::service::RoutesBuilder;

/// Implements all services.
struct Api {
    broker: Arc<Broker>,
}

/// Adds the services to a listener's routes, and returns their names.
pub fn add_services(broker: &Arc<Broker>, routes: &mut RoutesBuilder) -> Vec<&'static str> {
    let api = Arc::new(Api { broker: Arc::clone(broker) });

    macro_rules! add {
        ($($server:ident: $request_bytes:expr,)*) => {
            vec![$({
                let service = $server::from_arc(Arc::clone(&api)).max_decoding_message_size($request_bytes);
                routes.add_service(service.max_encoding_message_size(SENT_MESSAGE_BYTES));
                <$server<Api>>::NAME
            }),*]
        };
    }

    add! {
        AccessServiceServer: ADMIN_MESSAGE_BYTES,
        ArchiveServiceServer: PUBLISH_MESSAGE_BYTES,
        BlobServiceServer: 2 * quorate_model::blob::CHUNK_BYTES_MAX + ADMIN_MESSAGE_BYTES,
        BusServiceServer: ADMIN_MESSAGE_BYTES,
        ClusterServiceServer: ADMIN_MESSAGE_BYTES,
        ConsumerGroupServiceServer: SUBSCRIPTION_MESSAGE_BYTES,
        DiagnosticsServiceServer: ADMIN_MESSAGE_BYTES,
        KeyValueServiceServer: TRANSACTION_MESSAGE_BYTES,
        MessageServiceServer: ADMIN_MESSAGE_BYTES,
        PublisherServiceServer: PUBLISH_MESSAGE_BYTES,
        ReaderServiceServer: ADMIN_MESSAGE_BYTES,
        RequestServiceServer: REQUEST_MESSAGE_BYTES,
        SagaServiceServer: TRANSACTION_MESSAGE_BYTES,
        ScheduleServiceServer: ADMIN_MESSAGE_BYTES,
        SchemaServiceServer: TRANSACTION_MESSAGE_BYTES,
        StreamServiceServer: TRANSACTION_MESSAGE_BYTES,
        SubscriberServiceServer: ADMIN_MESSAGE_BYTES,
        SubscriptionServiceServer: SUBSCRIPTION_MESSAGE_BYTES,
        TopicServiceServer: ADMIN_MESSAGE_BYTES,
        TransactionServiceServer: TRANSACTION_MESSAGE_BYTES,
    }
}

#[cfg(test)]
mod tests {
    use quorate_broker::metrics::calls::client_methods;

    #[test]
    fn every_rpc_is_counted_under_its_name_in_the_proto() {
        let sources =
            [include_str!("forwarded.rs"), include_str!("publisher.rs"), include_str!("subscriber.rs")].concat();
        // DecodeMessages is served by the crate `pubsub`, because that crate has the code for schemas.
        for method in client_methods().into_iter().filter(|method| method.name() != "DecodeMessages") {
            assert_eq!(sources.matches(&format!("{:?}", method.name())).count(), 1, "{}", method.name());
        }
    }
}
