//! The listeners for clients: gRPC, HTTP and Kafka with their limits, health checks, and metrics. tonic's defaults
//! limit almost nothing, so every limit is set here.

mod authentication;
mod decoding;
pub(crate) mod gateway;
mod health;
pub(crate) mod metrics;
mod protocols;
mod requests;
mod signing_keys;
mod transport;
pub(crate) mod web_guard;

use std::sync::Arc;

use futures::FutureExt;
use quorate_broker::Broker;
use quorate_broker::grpc::SameCluster;
use quorate_broker::limits::{ADMIN_MESSAGE_BYTES, UNKNOWN_CALLER_BYTES};
use quorate_broker::node::{ClientListeners, ListenerContext};
use quorate_broker::readiness::{LIVE_SERVICE, READY_SERVICE};
use quorate_broker::settings::LimitsConfig;
use quorate_gateway::{Gateway, Guard};
use quorate_proto::FILE_DESCRIPTOR_SET;
use tonic::server::NamedService;
use tonic::service::RoutesBuilder;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::HealthReporter;
use tower::layer::layer_fn;

use self::authentication::Authenticating;
use self::decoding::{Decoding, DecodingLimits};
use self::requests::RequestBounds;
use crate::config::KafkaConfig;

/// Why a listener has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServeError {
    #[error("the service descriptions can't be read: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
    #[error(transparent)]
    Transport(#[from] tonic::transport::Error),
}

/// Serves clients until the node drains: gRPC, HTTP with JSON, and Kafka's protocol.
pub(crate) async fn serve_clients(
    broker: Arc<Broker>,
    listeners: ClientListeners,
    limits: LimitsConfig,
    kafka: KafkaConfig,
    guard: Guard,
    context: ListenerContext,
) -> Result<(), ServeError> {
    let ListenerContext { metrics, tokens, readiness, draining, stopping } = context.clone();
    let mut routes = RoutesBuilder::default();
    let mut services = vec![READY_SERVICE];
    services.extend(quorate_api::add_services(&broker, &mut routes));
    services.extend(quorate_pubsub::add_services(&broker, &mut routes));
    let described = (
        descriptions().build_v1()?.max_decoding_message_size(UNKNOWN_CALLER_BYTES),
        descriptions().build_v1alpha()?.max_decoding_message_size(UNKNOWN_CALLER_BYTES),
    );

    // Every service's status is set before the listener starts, so that no health check finds a name unknown.
    let reporter = HealthReporter::new();
    let health = HealthServer::new(health::HealthChecks::new(&reporter, draining.clone()))
        .max_decoding_message_size(ADMIN_MESSAGE_BYTES);
    let process = vec![LIVE_SERVICE, name(&health), name(&described.0), name(&described.1)];
    for name in &process {
        reporter.set_service_status(name, ServingStatus::Serving).await;
    }
    readiness.tell(&reporter, &services).await;
    routes.add_service(health).add_service(described.0).add_service(described.1);

    let decoding = DecodingLimits::new(&limits, &metrics);
    let bounds = RequestBounds::new(limits, Arc::clone(&metrics), tokens, draining.clone()).with_caller_limits(&broker);
    let (kafka_listener, advertised_address) = listeners.kafka.unzip();
    let options = kafka_options(kafka, advertised_address, &limits, &bounds);
    let kafka = kafka.enabled.then(|| quorate_kafka::FrontEnd::new(&broker, &context, options));
    let acceptor = transport::acceptor(&limits, metrics, stopping);
    let (incoming, accepting) = protocols::accept(listeners.client, kafka_listener, acceptor, kafka, context);
    let for_cluster = Arc::clone(&broker);
    let serving = transport::server(&limits)
        .layer(bounds)
        .layer(layer_fn(signing_keys::ReloadingKeys))
        .layer(layer_fn(move |inner| Authenticating::new(inner, &broker)))
        .layer(Gateway::new(guard, quorate_pubsub::FILE_DESCRIPTOR_SET))
        .layer(layer_fn(move |inner| SameCluster::new(inner, &for_cluster)))
        .layer(layer_fn(move |inner| Decoding::new(inner, &decoding)))
        .layer(tower::util::MapResponseLayer::new(quorate_broker::framing::attach_body))
        .add_routes(routes.routes())
        .serve_with_incoming_shutdown(incoming, draining.cancelled_owned());
    let serving = futures::future::try_join(serving, accepting.map(Ok));
    tokio::select! {
        served = serving => Ok(served.map(drop)?),
        never = readiness.report(reporter, services, process) => match never {},
    }
}

/// Collects the settings of the Kafka front end, whose requests share `limits.receive_bytes` with gRPC and HTTP.
fn kafka_options(
    kafka: KafkaConfig,
    advertised_address: Option<String>,
    limits: &LimitsConfig,
    bounds: &RequestBounds,
) -> quorate_kafka::Options {
    quorate_kafka::Options {
        auto_create_topics: kafka.auto_create_topics,
        default_partitions: kafka.default_partitions,
        initial_rebalance_delay_ms: kafka.initial_rebalance_delay_ms,
        consumer_session_timeout_ms: kafka.consumer_session_timeout_ms,
        advertised_address,
        receive_bytes: limits.receive_bytes,
        receiving: bounds.receiving(),
    }
}

/// A service's name, as health checks and reflection report it.
fn name<S: NamedService>(_: &S) -> &'static str {
    S::NAME
}

fn descriptions() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}
