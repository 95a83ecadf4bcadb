//! Kafka clients of a closed cluster: TLS, SASL, client certificates and revocation.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use quorate_kafka_wire::client::Client;
use quorate_kafka_wire::messages::{
    ApiVersionsRequest, MetadataRequest, SaslAuthenticateRequest, SaslHandshakeRequest,
};
use quorate_kafka_wire::{Api, ErrorCode, Field};
use quorate_proto::v1;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use super::connections::{assert_closed, fetch, one, produce};
use super::{authenticate, connect, connect_with_key, metadata, metadata_request};
use crate::access::{access, close, grant, key, with_key};
use crate::nodes::{Cluster, create, eventually};

type Identity = (CertificateDer<'static>, PrivateKeyDer<'static>);

/// Connects to `listener` with TLS and without ALPN, as Kafka's clients do. Fetches the cluster's CA from `address`
/// with the key `admin`, and waits until the node has its certificate.
async fn connect_securely(
    address: &str,
    admin: &str,
    listener: &str,
    identity: Option<Identity>,
) -> Client<TlsStream<TcpStream>> {
    let authority = eventually("the cluster has a CA", async || {
        let described = access(address).await.get_access(with_key(admin, v1::GetAccessRequest::default())).await;
        CertificateDer::from_pem_slice(described.unwrap().into_inner().authority.as_bytes()).ok()
    });
    let mut roots = RootCertStore::empty();
    roots.add(authority.await).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let connector = TlsConnector::from(Arc::new(match identity {
        Some((certificate, key)) => config.with_client_auth_cert(vec![certificate], key).unwrap(),
        None => config.with_no_client_auth(),
    }));
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let shake = async || connector.connect(name.clone(), TcpStream::connect(listener).await.unwrap()).await.ok();
    Client::new(eventually("the node has a certificate", shake).await)
}

fn plain(secret: &str) -> String {
    format!("\0user\0{secret}")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_cluster_serves_only_callers_with_a_valid_key() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    create(&address, "salaries", 1).await;
    let mut anonymous = connect_with_key(&address, "an open cluster accepts anything").await;
    metadata(&mut anonymous, &[]).await;
    let admin = close(&address).await;
    anonymous.send(12, &metadata_request(&[])).await.unwrap();
    assert_closed(anonymous.stream(), "a connection from before the cluster was closed").await;

    unauthenticated_requests_are_refused(&address, &admin).await;

    // After a handshake of version 0, old clients send their SASL message without a request header. The key ends with a
    // line break, as if it were read from a file.
    let mut old = connect(&address).await;
    let message = plain(&format!("{admin}\r\n"));
    old.call(0, &SaslHandshakeRequest { mechanism: "PLAIN".to_owned() }).await.unwrap();
    old.stream().write_u32(u32::try_from(message.len()).unwrap()).await.unwrap();
    old.stream().write_all(message.as_bytes()).await.unwrap();
    assert_eq!(old.stream().read_u32().await.unwrap(), 0);
    assert_eq!(metadata(&mut old, &["salaries"]).await.first_error(), ErrorCode::NONE);

    // A reader sees its own topics, and can't find out whether others exist.
    let secret = key(&address, &admin, "clerk").await;
    grant(&address, &admin, "key:clerk", "reader", "orders").await.unwrap();
    let mut clerk = connect_securely(&address, &admin, &address, None).await;
    let accepted = authenticate(&mut clerk, "PLAIN", &plain(&secret)).await;
    assert_eq!((accepted.error_code, accepted.session_lifetime_ms), (ErrorCode::NONE, 0));
    let all = MetadataRequest { topics: None, include_topic_authorized_operations: true, ..Default::default() };
    let seen = clerk.call(12, &all).await.unwrap().topics;
    let seen: Vec<_> = seen.iter().map(|it| (it.name.as_deref(), it.topic_authorized_operations)).collect();
    assert_eq!(seen, [(Some("orders"), (1 << 3) | (1 << 8) | (1 << 10))], "read, describe and describe configs");
    let others =
        MetadataRequest { allow_auto_topic_creation: true, ..metadata_request(&["salaries", "new", "_audit"]) };
    let others = clerk.call(12, &others).await.unwrap().topics;
    assert!(others.iter().all(|it| it.error_code == ErrorCode::TOPIC_AUTHORIZATION_FAILED), "{others:?}");
    let denied = clerk.call(9, &produce("orders", -1, &one("forged"))).await.unwrap();
    assert_eq!(denied.first_error(), ErrorCode::TOPIC_AUTHORIZATION_FAILED);

    // A consumer that waits while its key is revoked doesn't get the next record.
    old.call(9, &produce("orders", -1, &one("before"))).await.unwrap();
    assert_eq!(clerk.call(12, &fetch("orders", 0)).await.unwrap().responses[0].partitions[0].high_watermark, 1);
    clerk.send(12, &fetch("orders", 1)).await.unwrap();
    let revoke = v1::RevokeKeyRequest { name: "clerk".to_owned(), ..Default::default() };
    access(&address).await.revoke_key(with_key(&admin, revoke)).await.unwrap();
    old.call(9, &produce("orders", -1, &one("after"))).await.unwrap();
    assert_closed(clerk.stream(), "a consumer with a revoked key").await;
    let refused = authenticate(&mut connect(&address).await, "PLAIN", &plain(&secret)).await;
    assert!(refused.error_message.is_some_and(|message| message.contains("revoked")));
    cluster.stop().await;
}

/// Checks requests before an authentication, and authentications that fail. `admin` is a valid key.
async fn unauthenticated_requests_are_refused(address: &str, admin: &str) {
    let open_to_all = [Api::ApiVersions, Api::SaslHandshake, Api::SaslAuthenticate];
    for api in Api::ALL.iter().filter(|api| !open_to_all.contains(api)) {
        let mut client = connect(address).await;
        client.call(3, &ApiVersionsRequest::default()).await.unwrap();
        // Zeros are a valid body of most requests.
        let head = [&[0, 0, 0, 104][..], &api.key().to_be_bytes(), &api.versions().start().to_be_bytes()].concat();
        client.stream().write_all(&[&head[..], &[0; 100]].concat()).await.unwrap();
        assert_closed(client.stream(), api.name()).await;
    }
    let mut client = connect(address).await;
    client.stream().write_all(&((64 << 10) + 1_i32).to_be_bytes()).await.unwrap();
    assert_closed(client.stream(), "a large frame before authentication").await;

    for message in [plain("qk_guessed"), plain(""), plain("a.b.c"), admin.to_owned()] {
        let mut client = connect(address).await;
        let refused = authenticate(&mut client, "PLAIN", &message).await;
        assert_eq!(refused.error_code, ErrorCode::SASL_AUTHENTICATION_FAILED);
        assert!(refused.error_message.is_some_and(|it| it.starts_with("UNAUTHENTICATED: ") && !it.contains("qk_")));
        assert_closed(client.stream(), "after a failed authentication").await;
    }
    let kerberos = SaslHandshakeRequest { mechanism: "GSSAPI".to_owned() };
    let refused = connect(address).await.call(1, &kerberos).await.unwrap();
    assert_eq!(refused.error_code, ErrorCode::UNSUPPORTED_SASL_MECHANISM);
    assert_eq!(refused.mechanisms, ["PLAIN", "OAUTHBEARER", "SCRAM-SHA-256", "SCRAM-SHA-512"]);
    let early = SaslAuthenticateRequest { auth_bytes: Bytes::from(plain(admin)) };
    assert_eq!(connect(address).await.call(2, &early).await.unwrap().error_code, ErrorCode::ILLEGAL_SASL_STATE);
}

#[tokio::test(flavor = "multi_thread")]
async fn oauth_tokens_and_client_certificates_authenticate_kafka_clients() {
    let directory = tempfile::tempdir().unwrap();
    let setting = |name: &str, content: String| {
        std::fs::write(directory.path().join(name), content).unwrap();
        format!("{name}={}", directory.path().join(name).display())
    };
    let signer = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut authority = CertificateParams::new(Vec::new()).unwrap();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate().unwrap()).unwrap();
    let keys = setting("jwt.keys_file", signer.public_key_pem());
    let clients = setting("tls.client_ca_file", authority.pem());
    let settings = [&keys, &clients, "jwt.issuer=https://id.corp", "jwt.audience=quorate", "listen.kafka=127.0.0.1:0"];
    let cluster = Cluster::start_one_with(&settings).await;
    let address = cluster.place(1).client;
    create(&address, "orders", 1).await;
    let admin = close(&address).await;
    for caller in ["group:clerks", "cert:billing.corp"] {
        grant(&address, &admin, caller, "reader", "orders").await.unwrap();
    }
    let orders = metadata_request(&["orders"]);

    // The allowed clock skew is one minute, so a token that expired 58 seconds ago is valid for two more seconds.
    let bearer = |subject: &str, seconds: i64| {
        let expires = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs().checked_add_signed(seconds);
        let claims = serde_json::json!({
            "sub": subject, "iss": "https://id.corp", "aud": "quorate", "groups": ["clerks"], "exp": expires,
        });
        let key = jsonwebtoken::EncodingKey::from_ec_der(signer.serialized_der());
        let token = jsonwebtoken::encode(&jsonwebtoken::Header::new(jsonwebtoken::Algorithm::ES256), &claims, &key);
        format!("n,,\x01auth=Bearer {}\x01\x01", token.unwrap())
    };
    let mut renewed = connect(&address).await;
    let mut expiring = connect(&address).await;
    for client in [&mut renewed, &mut expiring] {
        let accepted = authenticate(client, "OAUTHBEARER", &bearer("alice", -58)).await;
        assert!((1..=2_000).contains(&accepted.session_lifetime_ms), "{accepted:?}");
    }
    eventually("the token expires", async || expiring.call(12, &orders).await.err()).await;
    // An idle client may renew its token after the expiry, but not change its identity.
    assert!(authenticate(&mut renewed, "OAUTHBEARER", &bearer("alice", 600)).await.session_lifetime_ms > 600_000);
    assert_eq!(renewed.call(12, &orders).await.unwrap().first_error(), ErrorCode::NONE);
    let refused = authenticate(&mut renewed, "OAUTHBEARER", &bearer("bob", 600)).await;
    assert!(refused.error_message.is_some_and(|message| message.contains("belongs to jwt:alice")));
    let refused = authenticate(&mut connect(&address).await, "OAUTHBEARER", &bearer("alice", -90)).await;
    assert!(refused.error_message.is_some_and(|message| message.contains("has expired")));

    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new(["billing.corp".to_owned()]).unwrap().signed_by(&key, &authority).unwrap();
    let identity = || (certificate.der().clone(), PrivateKeyDer::try_from(key.serialize_der()).unwrap());
    for listener in [address.clone(), cluster.nodes[&1].addresses().kafka.clone().unwrap()] {
        let mut billing = connect_securely(&address, &admin, &listener, Some(identity())).await;
        assert_eq!(billing.call(12, &orders).await.unwrap().first_error(), ErrorCode::NONE, "at {listener}");
    }
    cluster.stop().await;
}
