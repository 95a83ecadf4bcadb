//! TLS files that are replaced while a client runs, against nodes in memory.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex};

use crate::fake_cluster::{FakeCluster, TOPIC};
use quorate_client::{BoxIo, Connector, TlsSettings};
use rcgen::{BasicConstraints, Certificate, CertificateParams, IsCa, Issuer, KeyPair};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{RootCertStore, ServerConfig};

struct Authority {
    certificate: Certificate,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        Self { certificate: params.self_signed(&key).unwrap(), issuer: Issuer::new(params, key) }
    }

    fn certify(&self, name: &str) -> (Certificate, KeyPair) {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new([name.to_owned()]).unwrap();
        (params.signed_by(&key, &self.issuer).unwrap(), key)
    }

    /// Builds a node's TLS acceptor. This authority signs the node's certificate and must have signed the client's.
    fn acceptor(&self) -> TlsAcceptor {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let mut trusted = RootCertStore::empty();
        trusted.add(self.certificate.der().clone()).unwrap();
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(trusted), Arc::clone(&provider));
        let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let (certificate, key) = self.certify("node-1");
        let key = PrivateKeyDer::from_pem_slice(key.serialize_pem().as_bytes()).unwrap();
        let config = config.with_client_cert_verifier(clients.build().unwrap());
        let mut config = config.with_single_cert(vec![certificate.der().clone()], key).unwrap();
        config.alpn_protocols = vec![b"h2".to_vec()];
        TlsAcceptor::from(Arc::new(config))
    }

    /// Writes the client's files: the authority's certificate, a client certificate and its key.
    fn write_client_files(&self, [authority, certificate, key]: [&Path; 3]) {
        let (own, own_key) = self.certify("billing");
        fs::write(authority, self.certificate.pem()).unwrap();
        fs::write(certificate, own.pem()).unwrap();
        fs::write(key, own_key.serialize_pem()).unwrap();
    }
}

/// Returns a connector that puts the current acceptor in `tls` in front of each new connection.
fn secured(cluster: &FakeCluster, tls: Arc<Mutex<TlsAcceptor>>) -> Connector {
    let plain = cluster.connector();
    Arc::new(move |address| {
        let opening = plain(address);
        let acceptor = tls.lock().unwrap().clone();
        Box::pin(async move {
            let mut node = opening.await?;
            let (near, far) = tokio::io::duplex(1 << 16);
            tokio::spawn(async move {
                if let Ok(mut client) = acceptor.accept(far).await {
                    let _ = tokio::io::copy_bidirectional(&mut client, &mut node).await;
                }
            });
            Ok(Box::new(near) as BoxIo)
        })
    })
}

#[tokio::test(start_paused = true)]
async fn new_connections_use_the_certificates_that_the_files_contain_now() {
    let directory = tempfile::tempdir().unwrap();
    let files = ["ca.pem", "billing.pem", "billing.key"].map(|name| directory.path().join(name));
    let [authority, certificate, key] = &files;
    let first = Authority::new();
    let second = Authority::new();
    first.write_client_files([authority, certificate, key]);
    let cluster = FakeCluster::start(1, 1);
    let tls = Arc::new(Mutex::new(first.acceptor()));
    let settings = TlsSettings::new().ca_file(authority).client_certificate(certificate, key);
    let builder = cluster.client_builder(&[1]).connector(secured(&cluster, Arc::clone(&tls))).tls(settings);
    let client = builder.build().unwrap();
    client.topics().get(TOPIC).await.unwrap();

    // Simulates files that are unusable while they are being replaced.
    fs::write(authority, "").unwrap();
    fs::remove_file(key).unwrap();
    cluster.disconnect(1);
    client.topics().get(TOPIC).await.unwrap();

    second.write_client_files([authority, certificate, key]);
    *tls.lock().unwrap() = second.acceptor();
    cluster.disconnect(1);
    client.topics().get(TOPIC).await.unwrap();
}
