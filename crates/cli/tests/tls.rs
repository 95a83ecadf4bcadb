//! TLS for clients: on the port of plain connections, with certificates that are replaced while messages flow.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::support::{Cluster, User, eventually, shell};
use quorate_client::{Client, Message, TlsSettings};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};

/// A certificate authority that signs the certificates of nodes and clients.
struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The file that clients trust.
    file: PathBuf,
}

impl Authority {
    fn new(directory: &Path, name: &str) -> Authority {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let file = directory.join(format!("{name}.pem"));
        // Write the file with a byte order mark and CRLF, as editors on Windows save it.
        let pem = params.self_signed(&key).unwrap().pem().replace('\n', "\r\n");
        fs::write(&file, format!("\u{feff}{pem}")).unwrap();
        Authority { issuer: Issuer::new(params, key), file }
    }

    /// Writes a certificate for `names` and its key.
    fn certify(&self, names: &[&str], certificate: &Path, key: &Path) {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        self.sign(&CertificateParams::new(names).unwrap(), certificate, key);
    }

    fn sign(&self, params: &CertificateParams, certificate: &Path, key: &Path) {
        let pair = KeyPair::generate().unwrap();
        let signed = params.signed_by(&pair, &self.issuer).unwrap();
        fs::write(key, pair.serialize_pem()).unwrap();
        fs::write(certificate, signed.pem()).unwrap();
    }
}

#[test]
fn clients_connect_with_tls_or_without_and_certificates_are_replaced_under_load() {
    let cluster = Cluster::start(1);
    let directory = tempfile::tempdir().unwrap();
    let [certificate, key] = ["node.pem", "node.key"].map(|name| directory.path().join(name));
    let first = Authority::new(directory.path(), "first-authority");
    first.certify(&["127.0.0.1", "localhost"], &certificate, &key);
    let node = cluster.node(1);
    let mut config = fs::read_to_string(&node.config).unwrap();
    config.push_str(&format!("\n[tls]\ncertificate_file = {certificate:?}\nkey_file = {key:?}\n"));
    fs::write(&node.config, config).unwrap();
    cluster.run(&["dev", "restart", "1"]).ok();

    // Plain connections still work, and the same port accepts TLS.
    cluster.run(&["topic", "create", "letters"]).ok();
    let secure = |authority: &Authority, arguments: &[&str]| {
        let options = ["--server", &node.client, "--ca-file", authority.file.to_str().unwrap()];
        cluster.run(&[&options[..], arguments].concat())
    };
    secure(&first, &["pub", "letters", "sealed"]).ok();
    assert_eq!(cluster.run(&["read", "letters", "--exit", "-o", "raw"]).ok().text(), "sealed\n");

    for version in ["1.2", "1.3"] {
        // curl doesn't verify the certificate (`-k`). OpenSSL would take it for self-signed, because all certificates
        // of this test have the same subject.
        let curl = format!("curl -sfk --tlsv{version} --tls-max {version} https://{}/v1/topics", node.client);
        assert!(shell(&cluster, directory.path(), &curl).contains("letters"), "TLS {version}");
    }

    // Certificate errors are reported at once, without retries.
    let second = Authority::new(directory.path(), "second-authority");
    let begun = Instant::now();
    secure(&second, &["topic", "ls"]).fails(1, &["doesn't trust its certificate", "--ca-file"]);
    secure(&first, &["--server-name", "broker-1", "topic", "ls"])
        .fails(1, &["is for 127.0.0.1, localhost, not for broker-1"]);
    assert!(begun.elapsed() < Duration::from_secs(10), "{:?}", begun.elapsed());
    secure(&first, &["--server-name", "localhost", "topic", "ls"]).ok();

    // A context stores the CA file.
    let ca_file = first.file.to_str().unwrap();
    cluster.run(&["context", "set", "sealed", &node.client, "--ca-file", ca_file]).ok();
    cluster.run(&["context", "use", "sealed"]).ok();
    assert_eq!(cluster.run(&["read", "letters", "--exit", "-o", "raw"]).ok().text(), "sealed\n");

    replace_under_load(&cluster, &first, &second, [&certificate, &key]);

    invalid_certificates_are_reported(&cluster, &second, &certificate, &key);
}

/// Replaces the node's files with invalid ones. Each is reported, and the node keeps its certificate from the authority
/// `second`.
fn invalid_certificates_are_reported(cluster: &Cluster, second: &Authority, certificate: &Path, key: &Path) {
    let node = cluster.node(1);
    let secure = |authority: &Authority, arguments: &[&str]| {
        let options = ["--server", &node.client, "--ca-file", authority.file.to_str().unwrap()];
        cluster.run(&[&options[..], arguments].concat())
    };

    let check = || cluster.run(&["server", "check", "--config", node.config.to_str().unwrap()]);
    let reported = |what: &str| {
        eventually(what, || {
            let log = fs::read_to_string(&node.log).unwrap();
            log.lines().any(|line| line.contains(what) && line.contains("earlier certificate")).then_some(())
        });
        secure(second, &["topic", "ls"]).ok();
    };
    let mut expired = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    expired.not_after = date_time_ymd(2020, 1, 1);
    second.sign(&expired, certificate, key);
    assert!(check().ok().text().contains("expired on 2020-01-01"));
    reported("expired on 2020-01-01");

    let pem = KeyPair::generate().unwrap().serialize_pem();
    fs::write(key, &pem).unwrap();
    check().fails(1, &["tls.key_file", "isn't the key of the certificate"]);
    reported("isn't the key of the certificate");

    // No part of a private key is printed, even from a malformed file.
    fs::write(key, pem.replace('\n', " ")).unwrap();
    let result = check().fails(1, &["tls.key_file", "its line breaks are missing"]);
    assert!(result.err.len() < 400, "{}", result.err);

    second.certify(&["broker-1"], certificate, key);
    assert!(check().ok().text().contains("isn't for 127.0.0.1"));
}

#[test]
fn cluster_health_names_the_certificate_error_of_a_node() {
    let cluster = Cluster::start(3);
    let directory = tempfile::tempdir().unwrap();
    let [trusted, other] = ["trusted-authority", "other-authority"].map(|name| Authority::new(directory.path(), name));
    for (id, authority) in [(1, &trusted), (2, &other), (3, &trusted)] {
        let [certificate, key] = ["pem", "key"].map(|ending| directory.path().join(format!("node-{id}.{ending}")));
        authority.certify(&["127.0.0.1"], &certificate, &key);
        let file = &cluster.node(id).config;
        let config = fs::read_to_string(file).unwrap();
        fs::write(file, format!("{config}\n[tls]\ncertificate_file = {certificate:?}\nkey_file = {key:?}\n")).unwrap();
        cluster.run(&["dev", "restart", &id.to_string()]).ok();
    }
    cluster.wait_healthy();

    let ca_file = trusted.file.to_str().unwrap();
    let health = ["--server", &cluster.node(1).client, "--ca-file", ca_file, "cluster", "health"];
    let node = format!("node 2 at {} can't be reached", cluster.node(2).client);
    cluster.run(&health).fails(10, &[&node, "doesn't trust its certificate"]);
}

#[test]
fn a_certificate_of_the_clusters_ca_follows_the_setting_tls_names() {
    let cluster = Cluster::start_with(3, &["--secure"]);
    let directory = tempfile::tempdir().unwrap();
    let [ca, key] = ["ca.pem", "key"].map(|name| directory.path().join(name).display().to_string());
    fs::write(&ca, cluster.line("access ca").ok().out).unwrap();
    cluster.line(&format!("access key create shop --file {key}")).ok();
    let is_covered = |node: u64, name: &str| {
        let server = &cluster.node(node).client;
        let options = format!("--server {server} --ca-file {ca} --key-file {key} --server-name {name} --timeout 2s");
        cluster.line(&format!("{options} access whoami")).code == Some(0)
    };

    cluster.reconfigure(2, &[("tls", "names", Some("bus.example.com, 192.0.2.7"))]);
    eventually("both names are covered", || {
        (is_covered(2, "bus.example.com") && is_covered(2, "192.0.2.7")).then_some(())
    });
    assert!(!is_covered(1, "bus.example.com"), "the names belong to one node");

    cluster.reconfigure(2, &[("tls", "names", Some("other"))]);
    eventually("the new name is covered", || is_covered(2, "other").then_some(()));
    assert!(!is_covered(2, "bus.example.com"));
}

/// A client authenticates with a certificate from another CA, as in a service mesh.
#[test]
fn a_client_certificate_authenticates_without_an_api_key() {
    let cluster = Cluster::start(1);
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str| directory.path().join(name).display().to_string();
    let mesh = Authority::new(directory.path(), "mesh-authority");
    let node = cluster.node(1);
    let config = fs::read_to_string(&node.config).unwrap();
    fs::write(&node.config, format!("{config}\n[tls]\nclient_ca_file = {:?}\n", mesh.file)).unwrap();
    cluster.run(&["dev", "restart", "1"]).ok();
    cluster.run(&["topic", "create", "orders"]).ok();
    let admin = file("admin.key");
    cluster.run(&["access", "key", "create", "admin", "--role", "admin", "--on", "*", "--file", &admin]).ok();
    cluster.run(&["access", "mode", "observed"]).ok();
    fs::write(file("ca.pem"), cluster.run(&["access", "ca"]).ok().out).unwrap();
    cluster.run(&["--key-file", &admin, "access", "mode", "closed"]).ok();

    let certificate = file("billing.pem");
    let key = file("billing.key");
    let ca = file("ca.pem");
    let options = ["--server", &node.client, "--ca-file", &ca, "--cert-file", &certificate, "--cert-key-file", &key];
    let run = |arguments: &[&str]| cluster.run(&[&options[..], arguments].concat());
    mesh.certify(&["billing.corp"], Path::new(&certificate), Path::new(&key));
    eventually("the node has a certificate for clients", || (run(&["topic", "ls"]).code == Some(0)).then_some(()));
    run(&["pub", "orders", "1"]).fails(1, &["cert:billing.corp lacks", "access grant cert:billing.corp"]);
    let grant = ["access", "grant", "cert:billing.corp", "publisher", "--on", "orders"];
    cluster.run(&[&["--key-file", &admin], &grant[..]].concat()).ok();
    run(&["pub", "orders", "1"]).ok();
    let other = Authority::new(directory.path(), "other-authority");
    other.certify(&["billing.corp"], Path::new(&certificate), Path::new(&key));
    run(&["--timeout", "3s", "pub", "orders", "2"]).fails(1, &[]);
}

#[test]
fn a_wrong_tls_file_is_named_and_its_private_key_is_never_printed() {
    let user = User::new();
    let [certificate, key, other_key] = ["own.pem", "own.key", "other.key"].map(|name| user.home().join(name));
    let authority = Authority::new(user.home(), "authority");
    authority.certify(&["billing.corp"], &certificate, &key);
    fs::write(&other_key, KeyPair::generate().unwrap().serialize_pem()).unwrap();
    let secrets = [&key, &other_key].map(|file| fs::read_to_string(file).unwrap());
    let [ca, certificate, key, other_key] =
        [&authority.file, &certificate, &key, &other_key].map(|file| file.to_str().unwrap());

    // The files are checked before the first connection, so no node is needed.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let server = listener.local_addr().unwrap().to_string();
    for ([ca_file, cert_file, key_file], expected) in [
        ([key, certificate, key], format!("certificate authorities in {key}: contains no certificate")),
        ([ca, key, key], format!("client certificate: {key} contains no certificate")),
        ([ca, key, certificate], format!("client certificate: {certificate} contains no private key")),
        ([ca, certificate, other_key], format!("client certificate: {certificate} can't be used")),
    ] {
        let files = ["--ca-file", ca_file, "--cert-file", cert_file, "--cert-key-file", key_file];
        let result = user.run(&[&["--server", &server, "topic", "ls"], &files[..]].concat()).fails(1, &[&expected]);
        for secret in &secrets {
            assert!(!result.err.contains(secret.lines().nth(1).unwrap()), "{}", result.err);
        }
    }
}

/// Publishes without a pause while the node gets a certificate of another authority.
fn replace_under_load(cluster: &Cluster, first: &Authority, second: &Authority, [certificate, key]: [&Path; 2]) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = |authority: &Authority| {
        let _within = runtime.enter();
        let tls = TlsSettings::new().ca_file(&authority.file);
        Client::builder().servers(cluster.servers()).tls(tls).build().unwrap()
    };
    let publisher = runtime.block_on(client(first).publisher("letters").build()).unwrap();
    second.certify(&["127.0.0.1"], certificate, key);
    let replaced = Instant::now();
    eventually("clients are shown the new certificate", || {
        for number in 0..10 {
            runtime.block_on(publisher.publish(Message::new(number.to_string()))).unwrap();
        }
        let options = ["--server", &cluster.node(1).client, "--ca-file", second.file.to_str().unwrap()];
        (cluster.run(&[&options[..], &["topic", "ls"]].concat()).code == Some(0)).then_some(())
    });
    assert!(replaced.elapsed() < Duration::from_secs(15), "{:?}", replaced.elapsed());
}

#[test]
fn a_certificate_that_expires_soon_or_cannot_be_reloaded_is_reported_until_it_is_replaced() {
    let cluster = Cluster::start(1);
    let [certificate, key] = ["node.pem", "node.key"].map(|name| cluster.user().home().join(name));
    let authority = Authority::new(cluster.user().home(), "authority");
    let mut expiring = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    expiring.not_after = (std::time::SystemTime::now() + Duration::from_hours(60)).into();
    authority.sign(&expiring, &certificate, &key);
    cluster.line("dev kill 1").ok();
    let files = [format!("tls.certificate_file={}", certificate.display()), format!("tls.key_file={}", key.display())];
    let _node = cluster.start_server(1, &[&files[0], &files[1]]);
    cluster.wait_healthy();
    let found = || cluster.line("diagnose publishing --watch 0s").text();
    assert!(found().contains("the certificate of node 1 expires in 2d"), "{}", found());
    assert_eq!(cluster.metric("quorate_certificate_expires_in_seconds") / 86_400, 2);

    fs::write(&key, KeyPair::generate().unwrap().serialize_pem()).unwrap();
    eventually("the key is reported", || found().find("isn't the key of the certificate"));
    assert!(cluster.line("cluster health").ok().text().contains("node 1: tls.key_file"));
    assert_eq!(cluster.metric("quorate_certificate_problem"), 1);
    authority.certify(&["127.0.0.1"], &certificate, &key);
    eventually("both findings are gone", || (!found().contains("certificate")).then_some(()));
}
