//! Enforced access control: every call needs a key and a grant, and streams end when their permission is revoked.

#![allow(clippy::unwrap_used)]

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::nodes::{self, Cluster, TEST_TIMEOUT, create, refusal};
use futures::StreamExt;
use prost::Message;
use prost_types::FileDescriptorSet;
use quorate_proto::internal::node_service_client::NodeServiceClient;
use quorate_proto::internal::{EnrollRequest, JoinRequest, RegisterRequest, WatchMapRequest};
use quorate_proto::v1::access_service_client::AccessServiceClient;
use quorate_proto::v1::cluster_service_client::ClusterServiceClient;
use quorate_proto::v1::reader_service_client::ReaderServiceClient;
use quorate_proto::v1::subscribe_request::{Open, Request as Subscribing};
use quorate_proto::v1::subscriber_service_client::SubscriberServiceClient;
use quorate_proto::{FILE_DESCRIPTOR_SET, v1};
use tonic::client::Grpc;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, IntoRequest, Request, Status, Streaming};
use tonic_prost::ProstCodec;

/// The RPCs that a key without grants isn't denied. They describe the caller, show only what the caller may see, or
/// reject the test's empty request before they check a permission. All other RPCs are denied.
const FOR_EVERY_KEY: &[&str] = &[
    "BatchCommitTransactions",
    "BatchSendRequests",
    "BatchValues",
    "CommitTransaction",
    "DecideTransaction",
    "DeleteMessages",
    "Diagnose",
    "GetAccess",
    "GetCluster",
    "GetHistory",
    "JoinBus",
    "ListConsumerGroups",
    "ListSchedules",
    "ListSchemas",
    "ListSubscriptionSummaries",
    "ListSubscriptions",
    "ListTopicSummaries",
    "ListTopics",
    "PublishStream",
    "Reply",
    "RevokeRole",
    "Subscribe",
    "TestFilter",
    "TestPermission",
    "WatchCluster",
    "WatchMessages",
    "WhoAmI",
];

pub(crate) fn with_key<T>(key: &str, message: impl IntoRequest<T>) -> Request<T> {
    let mut request = message.into_request();
    if !key.is_empty() {
        request.metadata_mut().insert("authorization", MetadataValue::try_from(format!("Bearer {key}")).unwrap());
    }
    request
}

pub(crate) async fn access(address: &str) -> AccessServiceClient<Channel> {
    AccessServiceClient::new(nodes::channel(address).await)
}

/// Retries an access change while its outcome is unknown. When enforcement begins, nodes replace their plaintext peer
/// connections, which can lose a response.
async fn retry_while_unknown<T>(mut change: impl AsyncFnMut() -> Result<T, Status>) -> Result<T, Status> {
    loop {
        match change().await {
            Err(unknown) if refusal(&unknown).1 == "COMMIT_UNKNOWN" => {}
            outcome => return outcome,
        }
    }
}

pub(crate) async fn key(address: &str, by: &str, name: &str) -> String {
    let request = v1::CreateKeyRequest { name: name.to_owned(), ..Default::default() };
    let create = async || access(address).await.create_key(with_key(by, request.clone())).await;
    retry_while_unknown(create).await.unwrap().into_inner().secret
}

pub(crate) async fn grant(address: &str, by: &str, caller: &str, role: &str, pattern: &str) -> Result<(), Status> {
    let grant = v1::Grant { caller: caller.to_owned(), role: role.to_owned(), pattern: pattern.to_owned() };
    let request = v1::GrantRoleRequest { grant: Some(grant) };
    retry_while_unknown(async || access(address).await.grant_role(with_key(by, request.clone())).await).await.map(drop)
}

/// Enforces access control and returns the administrator's key.
pub(crate) async fn close(address: &str) -> String {
    // No client is served until all initial voters have registered.
    let begun = Instant::now();
    let first = || with_key("", v1::CreateKeyRequest { name: "admin".to_owned(), ..Default::default() });
    let admin = loop {
        match access(address).await.create_key(first()).await {
            Ok(created) => break created.into_inner().secret,
            Err(early) => {
                assert!(refusal(&early).1 == "NO_LEADER" && begun.elapsed() < TEST_TIMEOUT, "{early}")
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    grant(address, "", "key:admin", "admin", "*").await.unwrap();
    let request = v1::SetAccessModeRequest { mode: v1::AccessMode::Closed.into() };
    let refused = access(address).await.set_access_mode(request).await.unwrap_err();
    assert_eq!(refusal(&refused).1, "NO_ADMINISTRATOR", "whoever closes it must be able to open it");
    access(address).await.set_access_mode(with_key(&admin, request)).await.unwrap();
    admin
}

/// Calls a method with an empty request message.
async fn call(channel: &Channel, path: &str, key: &str) -> Code {
    let mut client = Grpc::new(channel.clone());
    client.ready().await.unwrap();
    let request = with_key(key, futures::stream::iter([()]));
    let answer = client.streaming(request, path.parse().unwrap(), ProstCodec::<(), ()>::default());
    let first = async { answer.await?.into_inner().message().await };
    match tokio::time::timeout(TEST_TIMEOUT, first).await.unwrap() {
        Ok(_) => Code::Ok,
        Err(status) => status.code(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_rpc_requires_a_key_and_permission() {
    let cluster = Cluster::start(1).await;
    let address = cluster.places[0].client.clone();
    let admin = close(&address).await;
    let nobody = key(&address, &admin, "nobody").await;
    let channel = nodes::channel(&address).await;
    let files = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).unwrap().file;
    let mut for_every_key = Vec::new();
    for file in &files {
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                for key in ["", "qk_unknown"] {
                    assert_eq!(call(&channel, &path, key).await, Code::Unauthenticated, "{path} with {key:?}");
                }
                if call(&channel, &path, &nobody).await != Code::PermissionDenied {
                    for_every_key.push(method.name());
                }
            }
        }
    }
    for_every_key.sort_unstable();
    assert_eq!(for_every_key, FOR_EVERY_KEY);
    cluster.stop().await;
}

/// An identity provider, whose tokens name the subject `alice` and the group `clerks`.
pub(crate) struct Provider {
    signer: rcgen::KeyPair,
    keys_file: tempfile::NamedTempFile,
}

impl Provider {
    pub(crate) fn new() -> Self {
        let signer = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let keys_file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&keys_file, signer.public_key_pem()).unwrap();
        Self { signer, keys_file }
    }

    /// The settings of a node that trusts this provider.
    pub(crate) fn settings(&self) -> [String; 3] {
        let keys_file = format!("jwt.keys_file={}", self.keys_file.path().display());
        [&keys_file, "jwt.issuer=https://id.corp", "jwt.audience=quorate"].map(str::to_owned)
    }

    /// A token that expires this many seconds from now.
    pub(crate) fn token(&self, audience: &str, seconds: i64) -> String {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let claims = serde_json::json!({
            "sub": "alice", "iss": "https://id.corp", "aud": audience, "groups": ["clerks"],
            "exp": now.checked_add_signed(seconds).unwrap(),
        });
        let key = jsonwebtoken::EncodingKey::from_ec_der(self.signer.serialized_der());
        jsonwebtoken::encode(&jsonwebtoken::Header::new(jsonwebtoken::Algorithm::ES256), &claims, &key).unwrap()
    }
}

/// A JWT is accepted until it expires, with the permissions of the caller's groups.
#[tokio::test(flavor = "multi_thread")]
async fn jwts_get_the_permissions_of_their_groups() {
    let provider = Provider::new();
    let cluster = Cluster::start_one_with(&provider.settings().each_ref().map(String::as_str)).await;
    let address = cluster.place(1).client;
    let token = |audience, seconds| provider.token(audience, seconds);

    create(&address, "orders", 1).await;
    let admin = close(&address).await;
    let read = async |token: &str| {
        let mut reader = ReaderServiceClient::new(nodes::channel(&address).await);
        let request = v1::ReadRequest { topic: "orders".to_owned(), ..Default::default() };
        Ok::<_, Status>(reader.read(with_key(token, request)).await?.into_inner())
    };

    let refused = read(&token("quorate", 600)).await.unwrap_err();
    assert!(refused.message().contains("jwt:alice lacks topics.read on \"orders\""), "{refused}");
    grant(&address, &admin, "group:clerks", "reader", "orders").await.unwrap();
    read(&token("quorate", 600)).await.unwrap();
    for (token, why) in [(token("other", 600), "audience \"quorate\""), (token("quorate", -90), "has expired")] {
        let refused = read(&token).await.unwrap_err();
        assert_eq!(refusal(&refused).1, "UNAUTHENTICATED");
        assert!(refused.message().contains(why), "{refused}");
    }

    // The allowed clock skew is one minute, so this token is valid for two more seconds.
    let mut messages = read(&token("quorate", -58)).await.unwrap();
    let ended = tokio::time::timeout(TEST_TIMEOUT, messages.message()).await.unwrap().unwrap_err();
    assert_eq!(ended.message(), "the token has expired");
    cluster.stop().await;
}

/// Non-members can use the peer listener only until access control is enforced.
#[tokio::test(flavor = "multi_thread")]
async fn non_members_lose_peer_access_when_access_control_is_enforced() {
    let cluster = Cluster::start(1).await;
    let place = cluster.place(1);
    let mut stranger = NodeServiceClient::new(nodes::channel(&place.peer).await);
    let mut maps = stranger.watch_map(WatchMapRequest::default()).await.unwrap().into_inner();
    maps.message().await.unwrap().unwrap();

    close(&place.client).await;
    let ended = async { while let Ok(Some(_)) = maps.message().await {} };
    tokio::time::timeout(TEST_TIMEOUT, ended).await.expect("a stream that was open before ends");
    let channel = nodes::channel(&place.peer).await;
    let mut stranger = NodeServiceClient::new(channel.clone());
    let node = Some(RegisterRequest { client_address: "a:1".into(), peer_address: "a:2".into(), ..Default::default() });
    let enroll = EnrollRequest { node: node.clone(), secret: "guessed".into(), public_key: vec![4; 65].into() };
    assert_eq!(refusal(&stranger.enroll(enroll).await.unwrap_err()).1, "INVITATION_INVALID");
    let join = JoinRequest { node, has_joined: false };
    assert_eq!(refusal(&stranger.join(join).await.unwrap_err()).1, "CERTIFICATE_REQUIRED");
    for path in ["NodeService/WatchMap", "NodeService/Fetch", "RaftService/Control", "RaftService/Forward"] {
        let path = format!("/quorate.internal.v1.{path}");
        assert_eq!(call(&channel, &path, "").await, Code::Unauthenticated, "{path}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn permission_errors_do_not_reveal_whether_a_resource_exists() {
    let cluster = Cluster::start(1).await;
    let address = cluster.places[0].client.clone();
    create(&address, "pay.in", 1).await;
    create(&address, "orders", 1).await;
    let admin = close(&address).await;
    let clerk = key(&address, &admin, "clerk").await;
    grant(&address, &admin, "key:clerk", "publisher", "pay.*").await.unwrap();

    let get = async |name: &str| {
        let request = with_key(&clerk, v1::GetTopicRequest { name: name.to_owned() });
        nodes::topics(&address).await.get_topic(request).await
    };
    get("pay.in").await.unwrap();
    let [there, missing] = [get("orders").await.unwrap_err(), get("nowhere").await.unwrap_err()];
    assert_eq!(there.message().replace("orders", "nowhere"), missing.message());
    assert!(there.message().contains("key:clerk lacks topics.get on \"orders\""), "{there}");
    assert!(
        there.message().contains("quorate access grant key:clerk ROLE --on orders, where ROLE is publisher or reader"),
        "{there}"
    );

    // Lists and the cluster map show only resources that the caller has permissions on.
    let request = with_key(&clerk, v1::GetClusterRequest {});
    let map = ClusterServiceClient::new(nodes::channel(&address).await).get_cluster(request).await.unwrap();
    let names: Vec<String> = map.into_inner().cluster.unwrap().topics.into_iter().map(|topic| topic.name).collect();
    assert_eq!(names, ["pay.in"]);
    let request = with_key(&clerk, v1::ListTopicsRequest::default());
    assert_eq!(nodes::topics(&address).await.list_topics(request).await.unwrap().into_inner().topics.len(), 1);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_and_grants_apply_at_every_node_and_revocation_ends_streams() {
    let cluster = Cluster::start(3).await;
    let [first, others @ ..] = &cluster.places[..] else { panic!("three nodes") };
    create(&first.client, "orders", 1).await;
    let admin = close(&first.client).await;
    for round in 0..5 {
        let name = format!("reader-{round}");
        let secret = key(&first.client, &admin, &name).await;
        grant(&first.client, &admin, &format!("key:{name}"), "reader", "orders").await.unwrap();
        let place = &others[round % others.len()];
        let mut messages = follow(&place.client, &secret).await;

        let request = v1::RevokeKeyRequest { name, ..Default::default() };
        access(&first.client).await.revoke_key(with_key(&admin, request)).await.unwrap();
        let ended = tokio::time::timeout(TEST_TIMEOUT, messages.message()).await.unwrap().unwrap_err();
        assert_eq!(refusal(&ended).1, "UNAUTHENTICATED", "{ended}");
    }
    cluster.stop().await;
}

/// Opens a read of `orders` that waits for new messages. When access control is enforced, the nodes switch their peer
/// connections to TLS. That interrupts a forwarded stream once, so this function reopens it.
async fn follow(address: &str, key: &str) -> Streaming<v1::ReadResponse> {
    let mut reader = ReaderServiceClient::new(nodes::channel(address).await);
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        let request = v1::ReadRequest { topic: "orders".to_owned(), ..Default::default() };
        let mut messages = reader.read(with_key(key, request)).await.unwrap().into_inner();
        match tokio::time::timeout(Duration::from_millis(100), messages.message()).await {
            Err(_) => return messages,
            Ok(Err(status)) if status.code() == Code::Unavailable && Instant::now() < deadline => {}
            Ok(ended) => panic!("the stream ended: {ended:?}"),
        }
    }
}

/// Opens a stream on the subscription `billing`, and waits briefly for its first response.
async fn subscribe(address: &str, key: &str) -> Result<Streaming<v1::SubscribeResponse>, Status> {
    let open = Open { subscription: "billing".to_owned(), ..Default::default() };
    let opening = futures::stream::iter([v1::SubscribeRequest { request: Some(Subscribing::Open(open)) }]);
    // Keep the request side of the stream open.
    let requests = opening.chain(futures::stream::pending());
    let mut client = SubscriberServiceClient::new(nodes::channel(address).await);
    Ok(client.subscribe(with_key(key, requests)).await?.into_inner())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_requires_permission_when_it_opens_and_ends_when_it_is_revoked() {
    let cluster = Cluster::start(1).await;
    let address = cluster.places[0].client.clone();
    create(&address, "orders", 1).await;
    let subscription =
        v1::Subscription { name: "billing".to_owned(), topic: "orders".to_owned(), ..Default::default() };
    let request = v1::CreateSubscriptionRequest { subscription: Some(subscription), ..Default::default() };
    nodes::subscriptions(&address).await.create_subscription(request).await.unwrap();
    let admin = close(&address).await;
    let worker = key(&address, &admin, "worker").await;
    grant(&address, &admin, "key:worker", "reader", "orders").await.unwrap();
    let refused = subscribe(&address, &worker).await.unwrap_err();
    assert_eq!(refusal(&refused).1, "PERMISSION_DENIED", "{refused}");
    assert!(refused.message().contains("subscriptions.consume"), "{refused}");

    grant(&address, &admin, "key:worker", "subscriber", "billing").await.unwrap();
    let mut deliveries = subscribe(&address, &worker).await.unwrap();
    let mut reader = ReaderServiceClient::new(nodes::channel(&address).await);
    let request = v1::ReadRequest { topic: "orders".to_owned(), ..Default::default() };
    let mut messages = reader.read(with_key(&worker, request)).await.unwrap().into_inner();
    assert!(tokio::time::timeout(Duration::from_millis(100), deliveries.message()).await.is_err());
    assert!(tokio::time::timeout(Duration::from_millis(100), messages.message()).await.is_err());

    let request = v1::RevokeRoleRequest { caller: "key:worker".to_owned(), ..Default::default() };
    access(&address).await.revoke_role(with_key(&admin, request)).await.unwrap();
    let ends = [
        tokio::time::timeout(TEST_TIMEOUT, deliveries.message()).await.unwrap().unwrap_err(),
        tokio::time::timeout(TEST_TIMEOUT, messages.message()).await.unwrap().unwrap_err(),
    ];
    for ended in ends {
        assert_eq!(refusal(&ended).1, "PERMISSION_DENIED", "{ended}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_missed_the_start_of_enforcement_denies_access() {
    let mut cluster = Cluster::start(3).await;
    let [first, _, third] = &cluster.places.clone()[..] else { panic!("three nodes") };
    create(&first.client, "orders", 1).await;
    // A cluster can be closed without one of its nodes once it has its CA.
    let observed = v1::SetAccessModeRequest { mode: v1::AccessMode::Observed.into() };
    access(&first.client).await.set_access_mode(observed).await.unwrap();
    nodes::eventually("the cluster has its CA", async || {
        let settings = access(&first.client).await.get_access(v1::GetAccessRequest::default()).await.ok()?;
        (!settings.into_inner().authority.is_empty()).then_some(())
    })
    .await;
    cluster.stop_node(third.id).await;
    close(&first.client).await;
    cluster.start_node(third.id).await;
    let request = v1::DeleteTopicRequest { name: "orders".to_owned(), ..Default::default() };
    let refused = nodes::topics(&third.client).await.delete_topic(request).await.unwrap_err();
    assert_eq!(refusal(&refused).1, "UNAUTHENTICATED");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_the_auditor_role_ends_audit_log_reads_in_every_access_mode() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let admin = close(&address).await;
    let auditor = key(&address, &admin, "auditor").await;
    let mut reader = nodes::reader(&address).await;
    for mode in [v1::AccessMode::Observed, v1::AccessMode::Open] {
        let request = v1::SetAccessModeRequest { mode: mode.into() };
        access(&address).await.set_access_mode(with_key(&admin, request)).await.unwrap();
        grant(&address, &admin, "key:auditor", "auditor", "*").await.unwrap();
        let request = v1::ReadRequest { topic: "_audit".to_owned(), ..Default::default() };
        let open = async || reader.read(with_key(&auditor, request.clone())).await.ok();
        let mut events = nodes::eventually("the audit log has its topic", open).await.into_inner();

        let request = v1::RevokeRoleRequest { caller: "key:auditor".to_owned(), ..Default::default() };
        access(&address).await.revoke_role(with_key(&admin, request)).await.unwrap();
        let ended = nodes::eventually("the stream ends", async || events.message().await.err()).await;
        assert!(ended.message().contains("quorate access grant key:auditor auditor --on '*'"), "{ended}");
    }
    cluster.stop().await;
}
