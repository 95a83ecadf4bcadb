//! Access control: closing a cluster, and the errors that callers then get.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::{Cluster, CommandOutput, eventually, finish, shell, typed};

#[test]
fn access_mode_changes_from_open_to_observed_to_closed_and_back() {
    let cluster = Cluster::start(3);
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str| directory.path().join(name).display().to_string();
    let run = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());
    let by = |key: &str, line: &str| -> CommandOutput {
        let key = file(key);
        cluster.run(&[&["--key-file", &key][..], &line.split(' ').collect::<Vec<_>>()].concat())
    };
    run("topic create pay.in --partitions 3").ok();
    run("topic create orders").ok();
    assert_eq!(run("access mode").ok().text(), "open\n");
    run("access mode closed")
        .fails(1, &["only a caller that could open the cluster again", "quorate access key create"]);

    let admin = file("admin.key");
    run(&format!("access key create admin --role admin --on * --file {admin}")).ok();
    assert_eq!(fs::metadata(&admin).unwrap().permissions().mode() & 0o777, 0o600);
    keys_are_listed_and_revoked(&cluster, &admin);

    // In observed mode every request is served, and those that would be denied are listed.
    run("access mode observed").ok();
    run("pub orders 1").ok();
    let report = run("access report").ok().text();
    assert!(report.contains("no key"), "{report}");

    by("admin.key", "access mode closed").ok();
    let closed = Instant::now();
    for line in ["topic ls", "pub orders 2", "read orders --exit", "sub billing --exit"] {
        run(line).fails(1, &["has no API key", "--key-file"]);
    }
    assert!(closed.elapsed() < Duration::from_secs(10), "{:?}", closed.elapsed());
    let writer = file("writer.key");
    roles_limit_their_keys(&cluster, &directory, &writer);

    // A key file in UTF-16 with CRLF works, also from a context.
    let key = fs::read_to_string(&writer).unwrap().replace('\n', "\r\n");
    let utf_16: Vec<u8> = format!("\u{feff}{key}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(file("windows.key"), utf_16).unwrap();
    let server = &cluster.node(2).client;
    run(&format!("context set pay {server} --key-file {}", file("windows.key"))).ok();
    run("context use pay").ok();
    run("pub pay.in 2").ok();
    cluster.run(&["--key-file", &admin, "--server", "broker-1:50051", "topic", "ls"]).fails(1, &["only over TLS"]);

    revoking_a_key_ends_its_subscriber(&cluster, &admin);

    changes_are_in_the_audit_log_once(&cluster, &admin, &writer);

    by("admin.key", "access mode open").ok();
    run("context use dev").ok();
    // The nodes that didn't serve the request learn of the open mode a moment later.
    let read = eventually("everybody is served again", || {
        let read = run("read pay.in --exit -o raw");
        (read.code == Some(0)).then_some(read)
    });
    assert_eq!(read.text().lines().count(), 2);

    // No node logs the key.
    let secret = key.trim();
    for node in &cluster.nodes {
        assert!(!fs::read_to_string(&node.log).unwrap().contains(secret), "in the log of node {}", node.id);
    }
}

/// Checks the commands for keys, while `admin`, the file of the only key, exists.
fn keys_are_listed_and_revoked(cluster: &Cluster, admin: &str) {
    let run = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());

    run(&format!("access key create other --file {admin}")).fails(1, &["--file", "exists", "another name"]);
    assert_eq!(run("access key ls").ok().text().lines().count(), 2, "no key without its file");
    let granted = run("access grant key:spare reader --on *").ok();
    assert!(granted.err.contains("no key spare yet"), "{}", granted.err);
    run("access revoke key:spare").ok();
    (0..2).for_each(|_| _ = run("access key create spare").ok());
    run("access key revoke spare 00000000").fails(1, &["spare has these keys: "]);
    assert_eq!(run("access key revoke spare").ok().text(), "2 keys of spare revoked\n");
}

/// Creates a publisher's key in the file `writer`, and a reader's key. Checks that each may do only what its role
/// allows.
fn roles_limit_their_keys(cluster: &Cluster, directory: &tempfile::TempDir, writer: &str) {
    let file = |name: &str| directory.path().join(name).display().to_string();
    let by = |key: &str, line: &str| -> CommandOutput {
        let key = file(key);
        cluster.run(&[&["--key-file", &key][..], &line.split(' ').collect::<Vec<_>>()].concat())
    };

    by("admin.key", &format!("access key create writer --role publisher --on pay.* --file {writer}")).ok();
    by("writer.key", "pub pay.in 1").ok();
    for topic in ["orders", "nowhere"] {
        by("writer.key", &format!("pub {topic} 1")).fails(1, &["key:writer lacks", topic, "access grant key:writer"]);
    }
    assert_eq!(by("writer.key", "topic ls").ok().text().lines().count(), 2);
    // The reader can see the topic, so its publish stream opens. The refusal comes from the check of each batch.
    let reader = file("reader.key");
    by("admin.key", &format!("access key create reader --role reader --on pay.* --file {reader}")).ok();
    by("reader.key", "pub pay.in 1").fails(1, &["key:reader lacks topics.publish on \"pay.in\""]);
    // After the refusal, `pub` must stop instead of consuming its endless input.
    let endless = format!("yes | timeout 30 quorate --key-file {reader} pub pay.in");
    typed(cluster, directory.path(), &endless).fails(1, &["PERMISSION_DENIED"]);
    assert!(by("writer.key", "access whoami").ok().text().contains("key:writer"));
    by("admin.key", "access test key:writer topics.publish pay.in").ok();
    by("admin.key", "access test key:writer topics.read pay.in").fails(1, &["key:writer lacks topics.read on pay.in"]);
}

/// Checks that each change is audited once, even if the node that writes the audit log is killed.
fn changes_are_in_the_audit_log_once(cluster: &Cluster, admin: &str, writer: &str) {
    let by =
        |key: &str, line: &str| cluster.run(&[&["--key-file", key][..], &line.split(' ').collect::<Vec<_>>()].concat());
    let topics = ["audited.1", "audited.2", "audited.3"];
    for (topic, node) in topics.into_iter().zip(["1", "2", "3"]) {
        by(admin, &format!("topic create {topic}")).ok();
        cluster.run(&["dev", "kill", node]).ok();
        cluster.run(&["dev", "restart", node]).ok();
    }
    let events = eventually("all changes are in the audit log", || {
        let read = by(admin, "read _audit --exit -o json");
        let events = if read.code == Some(0) { read.objects() } else { Vec::new() };
        events.iter().any(|event| event["attributes"]["name"] == topics[2]).then_some(events)
    });
    let count = |action: &str, name: &str| {
        let is_meant =
            |event: &&serde_json::Value| event["attributes"]["action"] == action && event["attributes"]["name"] == name;
        events.iter().filter(is_meant).count()
    };
    for topic in topics {
        assert_eq!(count("topics.create", topic), 1, "{topic}: {events:#?}");
    }
    assert_eq!((count("access.mode", "closed"), count("access.grant", "key:writer")), (1, 1), "{events:#?}");
    let first: serde_json::Value = serde_json::from_str(events[0]["data"].as_str().unwrap()).unwrap();
    assert_eq!((&first["action"], &first["outcome"]), (&"access.mode".into(), &"done".into()));
    by(writer, "read _audit --exit").fails(1, &["key:writer lacks audit.read"]);
    by(admin, "pub _audit forged").fails(1, &["RESERVED_NAME"]);
    by(admin, "topic delete _audit").fails(1, &["RESERVED_NAME"]);
}

fn revoking_a_key_ends_its_subscriber(cluster: &Cluster, admin: &str) {
    let by_admin =
        |line: &str| cluster.run(&[&["--key-file", admin][..], &line.split(' ').collect::<Vec<_>>()].concat()).ok();
    by_admin("subscription create billing --topic pay.in --from earliest");
    let secret = by_admin("access key create worker --role subscriber --on billing").text();
    let key = cluster.user().home().join("worker.key");
    fs::write(&key, secret).unwrap();
    let arguments = ["--key-file", key.to_str().unwrap(), "sub", "billing"];
    let subscriber = cluster.user().command(&arguments).spawn().unwrap();
    eventually("the messages are delivered", || {
        let status = by_admin("subscription get billing -o json").object();
        (status["in_flight_messages"] == 2).then_some(())
    });
    by_admin("access key revoke worker");
    finish(subscriber, &arguments).fails(1, &["doesn't know this API key"]);
}

/// Also covers the nodes' certificates, and the rotation of the certificate authority (CA).
#[test]
fn a_node_joins_an_access_controlled_cluster_with_an_invitation() {
    let cluster = Cluster::start(3);
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str| directory.path().join(name).display().to_string();
    let admin = file("admin.key");
    cluster.run(&["access", "key", "create", "admin", "--role", "admin", "--on", "*", "--file", &admin]).ok();
    let run = |line: &str| cluster.run(&[&["--key-file", &admin][..], &line.split(' ').collect::<Vec<_>>()].concat());
    run("topic create orders --partitions 3").ok();
    run("access ca").fails(1, &["access mode observed"]);
    run("node invite").fails(1, &["without an invitation"]);

    nodes_change_over_to_tls_under_load(&cluster, &directory, &admin);

    let configuration = fs::read_to_string(&cluster.node(1).config).unwrap();
    let peer = configuration.split("peer = \"").nth(1).and_then(|rest| rest.split('"').next()).unwrap();
    cluster.run(&["--server", peer, "topic", "ls"]).fails(1, &["serves its nodes alone"]);
    let invitation = file("node.invitation");
    let join = |data: &str, invitation: Option<&str>| {
        let mut line = vec!["server".to_owned(), "--join".to_owned(), peer.to_owned()];
        let invitation = invitation.map(|invitation| format!("cluster.invitation_file={invitation}"));
        let any_port = ["client", "peer", "metrics"].map(|name| format!("listen.{name}=127.0.0.1:0"));
        for setting in any_port.into_iter().chain([format!("node.data_dir={}", file(data))]).chain(invitation) {
            line.extend(["--set".to_owned(), setting]);
        }
        let line: Vec<&str> = line.iter().map(String::as_str).collect();
        cluster.user().command(&line).spawn().unwrap()
    };
    finish(join("stranger", None), &["server"]).fails(1, &["CERTIFICATE_REQUIRED", "quorate node invite"]);
    run(&format!("node invite --file {invitation}")).ok();
    let nodes = || run("node ls -o json").ok().objects().iter().filter(|node| node["state"] == "up").count();
    let new = Running(join("new", Some(&invitation)));
    eventually("the invited node is there", || (nodes() == 4).then_some(()));
    finish(join("second", Some(&invitation)), &["server"]).fails(1, &["INVITATION_INVALID"]);
    new.stop();
    eventually("it has gone", || (nodes() == 3).then_some(()));

    // After a restart, all nodes rejoin with their stored certificates. The invited node needs no second invitation.
    let again = Running(join("new", None));
    run("dev restart all").ok();
    eventually("all are back", || (run("node ls").code == Some(0) && nodes() == 4).then_some(()));
    run("pub orders 2").ok();
    assert_eq!(run("read orders --exit -o raw").ok().text().lines().count(), 2);

    authority_is_rotated(&cluster, &directory, &admin);
    again.stop();
}

/// Closes the cluster, and saves its CA as `ca.pem`. No publish fails while the nodes change over to TLS.
fn nodes_change_over_to_tls_under_load(cluster: &Cluster, directory: &tempfile::TempDir, admin: &str) {
    let file = |name: &str| directory.path().join(name).display().to_string();
    let run = |line: &str| cluster.run(&[&["--key-file", admin][..], &line.split(' ').collect::<Vec<_>>()].concat());

    let publishing = ["--key-file", admin, "bench", "pub", "--rate", "500", "--duration", "6s", "-o", "json"];
    let publisher = cluster.user().command(&publishing).spawn().unwrap();
    run("access mode observed").ok();
    let certificate =
        eventually("the cluster has an authority", || Some(run("access ca")).filter(|it| it.code == Some(0)));
    fs::write(file("ca.pem"), certificate.out).unwrap();
    let over_tls = format!("--server {} --ca-file {} topic ls", cluster.node(1).client, file("ca.pem"));
    eventually("clients connect with TLS", || (run(&over_tls).code == Some(0)).then_some(()));
    eventually("all nodes have certificates", || {
        let result = run("access mode closed").ok();
        (!result.err.contains("peer listeners")).then_some(())
    });
    run("pub orders 1").ok();
    let published = finish(publisher, &publishing).ok().object();
    assert_eq!((&published["failed"], &published["unknown"]), (&0.into(), &0.into()), "{published}");
}

/// Rotate the CA. Nodes, and clients that trust the old CA, keep working until the rotation is finished.
fn authority_is_rotated(cluster: &Cluster, directory: &tempfile::TempDir, admin: &str) {
    let file = |name: &str| directory.path().join(name).display().to_string();
    let run = |line: &str| cluster.run(&[&["--key-file", admin][..], &line.split(' ').collect::<Vec<_>>()].concat());
    let nodes = || run("node ls -o json").ok().objects().iter().filter(|node| node["state"] == "up").count();
    let over_tls = format!("--server {} --ca-file {} topic ls", cluster.node(1).client, file("ca.pem"));

    run("access ca rotate --finish").fails(1, &["AUTHORITY_NOT_READY", "quorate access ca rotate"]);
    let both = run("access ca rotate").ok().out;
    assert_eq!(String::from_utf8_lossy(&both).matches("BEGIN CERTIFICATE").count(), 2);
    fs::write(file("both.pem"), both).unwrap();
    run(&over_tls).ok();
    eventually("all nodes trust the next authority", || {
        (run("access ca rotate --finish").code == Some(0)).then_some(())
    });
    let over_tls = |ca: &str| run(&format!("--server {} --ca-file {} topic ls", cluster.node(1).client, file(ca)));
    let new = eventually("the former authority is forgotten", || {
        let result = run("access ca").ok().text();
        (result.matches("BEGIN CERTIFICATE").count() == 1).then_some(result)
    });
    fs::write(file("new.pem"), new).unwrap();
    over_tls("both.pem").ok();
    over_tls("new.pem").ok();
    over_tls("ca.pem").fails(1, &["certificate"]);
    run("dev restart all").ok();
    eventually("all are back with new certificates", || (run("node ls").code == Some(0) && nodes() == 4).then_some(()));
    run("pub orders 3").ok();
}

/// `dev --secure` sets the access mode to closed. The user's commands keep working, because the context that it writes
/// has the administrator's key.
#[test]
fn dev_secure_enforces_keys_tls_and_quotas() {
    let cluster = Cluster::start_with(3, &["--secure"]);
    let run = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());
    assert_eq!(run("access mode").ok().text(), "closed\n");
    run("topic create orders --partitions 3").ok();
    run("pub orders 1").ok();
    run(&format!("--server {} topic ls", cluster.node(1).client)).fails(1, &["has no API key"]);
    quotas_hold_for_the_whole_cluster(&cluster);
    run("dev join").ok();
    let configuration = fs::read_to_string(&cluster.node(1).config).unwrap();
    fs::write(&cluster.node(1).config, configuration + "\n[log]\nlevel = \"debug\"\n").unwrap();
    run("dev restart all").ok();
    cluster.wait_healthy();
    run("pub orders debugged").ok();
    admin_key_appears_only_in_its_file(&cluster);

    // A node that was removed while it was down fails with NODE_REMOVED when it starts.
    run("dev kill 4").ok();
    run("node drain 4").ok();
    run("node remove 4").ok();
    let configuration = cluster.node(1).config.to_str().unwrap().replace("node-1", "node-4");
    run(&format!("server --config {configuration}")).fails(1, &["NODE_REMOVED"]);
    run("pub orders 2").ok();
    assert_eq!(run("read orders --exit -o raw").ok().text().lines().count(), 3);
}

/// Checks that the administrator's key is in no data file, debug log, metric or process command line.
fn admin_key_appears_only_in_its_file(cluster: &Cluster) {
    let node = cluster.node(1);
    let directory = node.config.parent().and_then(Path::parent).unwrap();
    let key_file = directory.join("admin.key");
    let key = fs::read_to_string(&key_file).unwrap();
    let shows = |content: &[u8]| String::from_utf8_lossy(content).contains(key.trim());
    assert!(shows(&fs::read(&key_file).unwrap()) && key.len() > 60);
    assert!(fs::read_to_string(&node.log).unwrap().contains("DEBUG"));

    let mut directories = vec![directory.to_owned()];
    let mut files = 0;
    while let Some(directory) = directories.pop() {
        for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                directories.push(path);
            } else if path != key_file {
                // The database may delete a file between the listing and this read.
                assert!(!shows(&fs::read(&path).unwrap_or_default()), "{}", path.display());
                files += 1;
            }
        }
    }
    assert!(files > 20, "{files} files");
    let pid = cluster.pid(1).unwrap();
    assert!(!shows(&fs::read(format!("/proc/{pid}/cmdline")).unwrap()));
    let metrics = format!("{}/metrics", node.metrics);
    let metrics = Command::new("curl").args(["-s", &metrics]).output().unwrap().stdout;
    assert!(metrics.len() > 1000 && !shows(&metrics));
    let check = cluster.run(&["server", "check", "--config", node.config.to_str().unwrap()]);
    assert!(!shows(&check.out) && !check.err.contains(key.trim()));
}

/// Checks that quotas throttle callers without failing their requests.
fn quotas_hold_for_the_whole_cluster(cluster: &Cluster) {
    let run = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());
    run("access quota set key:a --storage 1MB").fails(1, &["quota.storage_bytes", "only names of topics"]);
    run("access quota set orders --in 0").fails(2, &["--in", "the smallest limit is 1"]);
    run("topic create slow --partitions 3").ok();
    run("access quota set slow --in 300kB").ok();
    let seconds = 4;
    let bench = run(&format!("bench pub --topic slow --size 1000 --duration {seconds}s --warm-up 1s -o json"));
    let published = bench.ok().object();
    assert_eq!((&published["failed"], &published["unknown"]), (&0.into(), &0.into()), "{published}");
    let quota = run("access quota ls -o json").ok().object();
    assert_eq!((&quota["scope"], &quota["limits"]["in_bytes_per_second"]), (&"slow".into(), &300_000.into()));
    // Allow for each node's one-second burst, and for messages in flight at the end.
    let messages = run("read slow --exit -o raw").ok().text().lines().count();
    assert!((300..300 * (seconds + 5)).contains(&messages), "{messages} messages of 1 kB");

    run("access quota set slow --in unlimited --storage 1kB").ok();
    eventually("the topic takes no more messages", || {
        let refused = run("--timeout 2s pub slow 1");
        (refused.code == Some(1)).then(|| refused.fails(1, &["RATE_LIMITED", "the quota of slow is used up", "store"]))
    });
    run("topic create free").ok();
    run("pub free 1").ok();
    run("access quota rm slow").ok();
    run("access quota rm slow").fails(1, &["there is no quota of slow"]);
    eventually("the topic takes messages again", || (run("pub slow 1").code == Some(0)).then_some(()));
    run("topic delete slow").ok();
    run("topic delete free").ok();
}

/// A process outside the development cluster, killed on drop.
struct Running(Child);

impl Running {
    fn stop(mut self) {
        kill(Pid::from_raw(i32::try_from(self.0.id()).unwrap()), Signal::SIGTERM).unwrap();
        assert!(self.0.wait().unwrap().success());
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Both calls may fail if the process has exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A script that makes an identity provider's certificate, its public keys (JWKS), and a token in Keycloak's format.
const PROVIDER: &str = r#"set -e
url() { basenc --base64url -w0 | tr -d =; }
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=authority -keyout ca.key -out ca.pem
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=provider -CA ca.pem -CAkey ca.key -keyout provider.key -out provider.pem \
  -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE
n=$(openssl rsa -in provider.key -noout -modulus | cut -d= -f2 | basenc -d --base16 | url)
printf '{"keys":[{"kid":"e","kty":"RSA","alg":"RSA-OAEP","use":"enc","n":"%s","e":"AQAB"},
  {"kid":"s","kty":"RSA","alg":"RS256","use":"sig","n":"%s","e":"AQAB"}]}' $n $n > certs
signed=$(printf '{"alg":"RS256","typ":"JWT","kid":"s"}' | url).$(printf \
  '{"iss":"corp","aud":["quorate","account"],"sub":"4f1c","groups":["payments"],"exp":%s}' $(($(date +%s) + 600)) | url)
echo $signed.$(printf %s $signed | openssl dgst -sha256 -sign provider.key | url) > token.jwt
"#;

#[test]
fn tokens_are_checked_with_keys_from_a_url_and_the_access_log_names_their_caller() {
    let cluster = Cluster::start_with(1, &["--secure"]);
    let node = cluster.node(1);
    let directory = tempfile::tempdir().unwrap();
    let run = |commands: &str| shell(&cluster, directory.path(), commands);
    run(PROVIDER);
    let result = directory.path().join("provider.txt");
    let mut serve = Command::new("openssl");
    serve.args("s_server -WWW -accept 127.0.0.1:0 -cert provider.pem -key provider.key".split(' '));
    let _provider = Running(serve.current_dir(&directory).stdout(fs::File::create(&result).unwrap()).spawn().unwrap());
    let address = eventually("the provider listens", || {
        fs::read_to_string(&result).unwrap().lines().find_map(|line| Some(line.strip_prefix("ACCEPT ")?.to_owned()))
    });
    let jwt = format!("keys_url = 'https://{address}/certs'\nissuer = 'corp'\naudience = 'quorate'");
    let configuration = fs::read_to_string(&node.config).unwrap();
    fs::write(&node.config, format!("{configuration}\n[log]\nlevel = 'debug'\n[jwt]\n{jwt}\n")).unwrap();
    run("SSL_CERT_FILE=$PWD/ca.pem quorate dev restart 1");

    run("quorate access grant group:payments owner --on 'payments.*' && quorate node invite --file invitation");
    run("quorate --key-file token.jwt topic create payments.in");
    run(&format!("curl -s -H \"authorization: Bearer $(cat token.jwt)\" -X DELETE {}/v1/topics/orders", node.client));
    let log = || fs::read_to_string(&node.log).unwrap();
    for words in
        [["/quorate.v1.TopicService/CreateTopic", "POST", "OK"], ["/v1/topics/orders", "DELETE", "PERMISSION_DENIED"]]
    {
        let has_all =
            |line: &str| words.iter().chain(&["latency", "127.0.0.1", "jwt:4f1c"]).all(|word| line.contains(word));
        eventually(words[0], || log().lines().any(has_all).then_some(()));
    }
    let shown = log() + &run(&format!("curl -s {}/metrics; quorate read _audit --exit", node.metrics));
    let secrets = run("cat token.jwt invitation");
    let parts: Vec<&str> =
        secrets.split(['.', '\n']).filter_map(|part| part.get(part.len().checked_sub(32)?..)).collect();
    assert!(parts.len() > 3 && !parts.iter().any(|part| shown.contains(part)), "{parts:?}");
}

#[test]
fn a_new_key_can_get_several_roles_and_reader_with_operator_suffices_for_a_backup() {
    let cluster = Cluster::start_with(1, &["--secure"]);
    let home = cluster.user().home().display();
    let grants_of = |caller: &str| {
        let rows = cluster.line("access ls -o json").ok().objects();
        let own = rows.iter().filter(|row| row["caller"] == caller);
        let mut grants = Vec::from_iter(own.map(|row| format!("{} {}", row["role"], row["pattern"]).replace('"', "")));
        grants.sort();
        grants
    };

    cluster.line(&format!("access key create backup --role reader --role operator --on * --file {home}/key")).ok();
    assert_eq!(grants_of("key:backup"), ["operator *", "reader *"]);
    cluster.line("topic create orders --partitions 1").ok();
    cluster.line(&format!("backup create {home}/backup --key-file {home}/key")).ok();

    cluster.line("access key create billing --role subscriber --on billing --role publisher --on invoices").ok();
    assert_eq!(grants_of("key:billing"), ["publisher invoices", "subscriber billing"]);

    cluster.line("access key create unclear --role reader --on a --on b").fails(2, &["2 times for 1 role"]);
    assert!(!cluster.line("access key ls").ok().text().contains("unclear"));
}
