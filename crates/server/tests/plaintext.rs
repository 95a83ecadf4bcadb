//! A secured cluster refuses plaintext from other machines, and its metrics need a key there.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::{StreamExt, stream};
use quorate_consensus::BoxIo;
use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::client::Client;
use quorate_kafka_wire::messages::{SaslAuthenticateRequest, SaslHandshakeRequest};
use quorate_model::FEATURE_LEVEL;
use quorate_model::level::OLDEST_LEVEL;
use quorate_proto::v1;
use quorate_proto::v1::archive_service_client::ArchiveServiceClient;
use quorate_proto::v1::diagnostics_service_client::DiagnosticsServiceClient;
use quorate_proto::v1::reader_service_client::ReaderServiceClient;
use quorate_proto::v1::subscribe_request::{Open, Request};
use quorate_proto::v1::subscriber_service_client::SubscriberServiceClient;
use quorate_proto::v1::topic_service_client::TopicServiceClient;
use quorate_server::Config;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tonic::{Code, Status, Streaming};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::access::{Provider, access, close, grant, key, with_key};
use crate::kafka::{authenticate, metadata_request};
use crate::nodes::remote::Remote;
use crate::nodes::{self, Cluster, TEST_TIMEOUT, clusters, create, eventually, refusal};

const CLIENT: Remote = Remote(7);
const PROXY: Remote = Remote(200);

const SETTINGS: [&str; 4] = [
    "listen.metrics=127.0.0.1:0",
    "listen.kafka=127.0.0.1:0",
    "tls.trusted_proxies=10.1.2.3,192.0.2.128/25",
    "cluster.hold_upgrade=true",
];

/// A secured cluster of one node, with the topic `orders` and its subscription `billing`.
struct Secured {
    cluster: Cluster,
    client: String,
    kafka: String,
    metrics: String,
    admin: String,
    provider: Provider,
}

impl Secured {
    /// Starts a cluster at this feature level. Its node runs the current version.
    async fn at_level(level: u32) -> Self {
        let mut cluster = Cluster::prepare(1);
        let client = cluster.place(1).client;
        cluster.start_node_of_level(1, level).await;
        nodes::ready(&client).await;
        create(&client, "orders", 1).await;
        let billing = v1::Subscription { name: "billing".to_owned(), topic: "orders".to_owned(), ..Default::default() };
        let request = v1::CreateSubscriptionRequest { subscription: Some(billing), ..Default::default() };
        nodes::subscriptions(&client).await.create_subscription(request).await.unwrap();
        let admin = close(&client).await;
        cluster.stop_node(1).await;
        let provider = Provider::new();
        let jwt = provider.settings();
        let settings = Vec::from_iter(jwt.iter().map(String::as_str).chain(SETTINGS));
        cluster.start_node_of_level_with(1, FEATURE_LEVEL, &settings).await;
        nodes::ready(&client).await;
        let addresses = cluster.nodes[&1].addresses().clone();
        Self { cluster, client, kafka: addresses.kafka.unwrap(), metrics: addresses.metrics.unwrap(), admin, provider }
    }

    /// Connects from another machine with TLS, once the node has its certificate.
    async fn connect_with_tls(&self, address: &str) -> BoxIo {
        let handshake = async || {
            let request = with_key(&self.admin, v1::GetAccessRequest::default());
            let authority = access(&self.client).await.get_access(request).await.ok()?.into_inner().authority;
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(CertificateDer::pem_slice_iter(authority.as_bytes()).flatten());
            let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
            let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
            let connector = TlsConnector::from(Arc::new(config.with_no_client_auth()));
            connector.connect(ServerName::try_from("127.0.0.1").unwrap(), CLIENT.connect(address).await).await.ok()
        };
        Box::new(eventually("the node has a certificate", handshake).await)
    }

    /// The access report, as lines of caller, missing permission, resource and address.
    async fn report(&self) -> BTreeSet<String> {
        let request = with_key(&self.admin, v1::ListRefusalsRequest::default());
        let refusals = access(&self.client).await.list_refusals(request).await.unwrap().into_inner().refusals;
        refusals.into_iter().map(|row| [row.caller, row.permission, row.name, row.address].join("|")).collect()
    }

    async fn set_mode(&self, mode: v1::AccessMode) {
        let request = with_key(&self.admin, v1::SetAccessModeRequest { mode: mode.into() });
        access(&self.client).await.set_access_mode(request).await.unwrap();
    }
}

/// Sends a GET request, with a key unless that is empty, and returns the response.
async fn get(mut connection: BoxIo, path: &str, key: &str) -> String {
    let authorization = if key.is_empty() { String::new() } else { format!("authorization: Bearer {key}\r\n") };
    let request = format!("GET {path} HTTP/1.1\r\nhost: 127.0.0.1\r\n{authorization}connection: close\r\n\r\n");
    connection.write_all(request.as_bytes()).await.unwrap();
    connection.flush().await.unwrap();
    let mut response = Vec::new();
    // A missing end of the TLS session doesn't matter here.
    _ = connection.read_to_end(&mut response).await;
    String::from_utf8(response).unwrap()
}

async fn plaintext(from: Remote, address: &str) -> BoxIo {
    Box::new(from.connect(address).await)
}

#[track_caller]
fn assert_response(response: &str, status: u16, text: &str) {
    assert!(response.starts_with(&format!("HTTP/1.1 {status} ")) && response.contains(text), "{response}");
}

#[track_caller]
fn assert_needs_tls(status: &Status) {
    let (code, reason, _) = refusal(status);
    assert_eq!((code, reason.as_str()), (Code::PermissionDenied, "TLS_REQUIRED"));
    assert!(status.message().contains("from 192.0.2.7 is plaintext"), "{status}");
}

async fn end_of<T>(mut stream: Streaming<T>) -> Status {
    loop {
        match timeout(TEST_TIMEOUT, stream.message()).await.expect("the stream ends") {
            Ok(response) => assert!(response.is_some(), "the stream has ended without an error"),
            Err(status) => return status,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_and_http_need_tls_except_from_loopback_and_trusted_proxies() {
    let secured = Secured::at_level(FEATURE_LEVEL).await;
    let Secured { client, admin, .. } = &secured;
    let list = async |channel, key: &str| {
        TopicServiceClient::new(channel).list_topics(with_key(key, v1::ListTopicsRequest::default())).await
    };
    for key in [admin, "qk_unknown", ""] {
        assert_needs_tls(&list(CLIENT.channel(client).await, key).await.unwrap_err());
    }
    list(nodes::channel(client).await, admin).await.unwrap();
    list(PROXY.channel(client).await, admin).await.unwrap();
    assert_eq!(list(PROXY.channel(client).await, "").await.unwrap_err().code(), Code::Unauthenticated);

    for path in ["/v1/topics", "/v1/projects/shop/topics"] {
        assert_response(&get(plaintext(CLIENT, client).await, path, admin).await, 403, "requires TLS");
        assert_response(&get(plaintext(PROXY, client).await, path, admin).await, 200, "");
    }

    // Probes need no TLS, and neither does the page that sends a browser to the encrypted console.
    let check = HealthCheckRequest { service: "quorate.ready".to_owned() };
    HealthClient::new(CLIENT.channel(client).await).check(check).await.unwrap();
    assert_response(&get(plaintext(CLIENT, client).await, "/", "").await, 200, "<html");
    secured.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kafka_clients_are_refused_on_both_ports_before_they_send_their_key() {
    let secured = Secured::at_level(FEATURE_LEVEL).await;
    let message = format!("\0user\0{}", secured.admin);
    for address in [&secured.client, &secured.kafka] {
        let mut client = Client::new(CLIENT.connect(address).await);
        let handshake = client.call(1, &SaslHandshakeRequest { mechanism: "PLAIN".to_owned() }).await.unwrap();
        assert_eq!(handshake.error_code, ErrorCode::UNSUPPORTED_SASL_MECHANISM);
        assert!(handshake.mechanisms.concat().contains("TLS_REQUIRED"), "{handshake:?}");
        let ignoring = SaslAuthenticateRequest { auth_bytes: message.clone().into() };
        client.call(2, &ignoring).await.expect_err("the connection is closed");

        for connection in [secured.connect_with_tls(address).await, plaintext(PROXY, address).await] {
            let mut client = Client::new(connection);
            assert_eq!(authenticate(&mut client, "PLAIN", &message).await.error_code, ErrorCode::NONE);
            client.call(12, &metadata_request(&["orders"])).await.unwrap();
        }
    }
    assert_eq!(secured.report().await, BTreeSet::from(["|TLS||192.0.2.7".to_owned()]));
    secured.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_need_tls_and_a_key_beyond_loopback_and_probes_need_neither() {
    let secured = Secured::at_level(FEATURE_LEVEL).await;
    let Secured { client, metrics, admin, .. } = &secured;
    let prometheus = key(client, admin, "prometheus").await;
    grant(client, admin, "key:prometheus", "viewer", "*").await.unwrap();
    let team = key(client, admin, "team").await;
    grant(client, admin, "key:team", "viewer", "shop.*").await.unwrap();
    let [token, expired] = [600, -90].map(|seconds| secured.provider.token("quorate", seconds));
    assert_response(&get(secured.connect_with_tls(metrics).await, "/metrics", &token).await, 403, "jwt:alice lacks");
    grant(client, admin, "group:clerks", "viewer", "*").await.unwrap();

    for (key, status, text) in [
        (prometheus.as_str(), 200, "quorate_build_info"),
        (&token, 200, "quorate_build_info"),
        (&expired, 401, "has expired"),
        (&team, 403, "lacks cluster.get"),
        ("qk_unknown", 401, "UNAUTHENTICATED"),
        ("", 401, "www-authenticate: Bearer"),
    ] {
        assert_response(&get(secured.connect_with_tls(metrics).await, "/metrics", key).await, status, text);
        assert_response(&get(plaintext(PROXY, metrics).await, "/metrics", key).await, status, text);
        assert_response(&get(plaintext(CLIENT, metrics).await, "/metrics", key).await, 403, "TLS_REQUIRED");
    }
    assert_response(&nodes::get(metrics, "/metrics").await, 200, "quorate_build_info");
    for probe in ["/livez", "/readyz", "/readyz/replicas?wait=20"] {
        assert_response(&get(plaintext(CLIENT, metrics).await, probe, "").await, 200, "ok");
    }
    secured.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plaintext_callers_are_reported_during_an_upgrade_and_cut_off_when_it_is_finished() {
    let secured = Secured::at_level(OLDEST_LEVEL).await;
    let Secured { client, metrics, admin, .. } = &secured;
    let channel = CLIENT.channel(client).await;
    let read = with_key(admin, v1::ReadRequest { topic: "orders".to_owned(), ..Default::default() });
    let reading = ReaderServiceClient::new(channel.clone()).read(read).await.unwrap().into_inner();
    let open = Request::Open(Open { subscription: "billing".to_owned(), ..Default::default() });
    let requests = stream::iter([v1::SubscribeRequest { request: Some(open) }]).chain(stream::pending());
    let subscribing = SubscriberServiceClient::new(channel).subscribe(with_key(admin, requests)).await.unwrap();
    let mut kafka = Client::new(CLIENT.connect(client).await);
    authenticate(&mut kafka, "PLAIN", &format!("\0user\0{admin}")).await;
    for _ in 0..10 {
        kafka.call(12, &metadata_request(&["orders"])).await.unwrap();
        assert_response(&get(plaintext(Remote(9), metrics).await, "/metrics", "").await, 200, "quorate_build_info");
    }
    assert_response(&get(secured.connect_with_tls(client).await, "/v1/topics", admin).await, 200, "orders");

    let expected = ["key:admin|TLS||192.0.2.7", "|TLS|/metrics|192.0.2.9", "|cluster.get|/metrics|192.0.2.9"];
    assert_eq!(secured.report().await, expected.map(str::to_owned).into());
    let mut diagnostics = DiagnosticsServiceClient::new(nodes::channel(client).await);
    let diagnosis = diagnostics.diagnose(with_key(admin, v1::DiagnoseRequest::default())).await.unwrap();
    assert!(!format!("{diagnosis:?}").contains("were refused"), "nobody has been refused yet");

    clusters(client).await.finish_upgrade(with_key(admin, v1::FinishUpgradeRequest {})).await.unwrap();
    assert_needs_tls(&end_of(reading).await);
    assert_needs_tls(&end_of(subscribing.into_inner()).await);
    kafka.call(12, &metadata_request(&["orders"])).await.expect_err("the connection is closed");
    assert_response(&get(plaintext(Remote(9), metrics).await, "/metrics", "").await, 403, "TLS_REQUIRED");
    secured.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_observed_cluster_reports_plaintext_and_cuts_it_off_when_it_is_closed() {
    let secured = Secured::at_level(FEATURE_LEVEL).await;
    let Secured { client, metrics, admin, .. } = &secured;
    secured.set_mode(v1::AccessMode::Open).await;
    assert_response(&get(plaintext(CLIENT, metrics).await, "/metrics", "").await, 200, "quorate_build_info");
    let read = with_key(admin, v1::ReadRequest { topic: "orders".to_owned(), ..Default::default() });
    let reading = ReaderServiceClient::new(CLIENT.channel(client).await).read(read).await.unwrap().into_inner();
    assert_eq!(secured.report().await, BTreeSet::new());

    secured.set_mode(v1::AccessMode::Observed).await;
    let expected = BTreeSet::from(["key:admin|TLS||192.0.2.7".to_owned()]);
    eventually("the open stream is reported", async || (secured.report().await == expected).then_some(())).await;

    // The CA's private key needs TLS in every mode.
    let export = with_key(admin, v1::ExportMetadataRequest { with_access: true, with_ca: true, ..Default::default() });
    let refused = ArchiveServiceClient::new(CLIENT.channel(client).await).export_metadata(export).await.unwrap_err();
    assert_eq!(refusal(&refused).1, "TLS_REQUIRED");

    secured.set_mode(v1::AccessMode::Closed).await;
    assert_needs_tls(&end_of(reading).await);
    secured.cluster.stop().await;
}

#[test]
fn a_trusted_proxy_must_be_a_network_or_an_address() {
    let settings = ["node.id=1", "cluster.voters=1=127.0.0.1:1", "tls.trusted_proxies=10.0.0.0/8,ingress"];
    let problem = Config::load(None, [], &settings.map(str::to_owned)).unwrap_err().to_string();
    assert!(problem.contains("tls.trusted_proxies") && problem.contains("\"ingress\" isn't one"), "{problem}");
}
