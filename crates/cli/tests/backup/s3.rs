//! Backups to a strict and unreliable stand-in for S3, on loopback.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use parking_lot::Mutex;

use crate::support::{Cluster, Running, typed};

#[derive(Default)]
struct Bucket {
    objects: BTreeMap<String, Bytes>,
    /// The number of further uploads that fail with 503.
    outage: u32,
    /// The next request with each of these methods gets no answer.
    unanswered: Vec<Method>,
    /// The number of further conditional uploads that fail with 409 Conflict.
    conflicts: u32,
    /// Whether the bucket refuses uploads with a checksum. Otherwise it requires one, like a bucket with Object Lock.
    lacks_checksums: bool,
    /// The conditional headers that the bucket accepts but ignores.
    ignored: Vec<&'static str>,
    /// Whether the bucket's policy denies uploads of the object with which a signer tests conditions.
    denies_write_test: bool,
}

/// Serves a request to the bucket. `DeleteObjects` and `If-Match` are not implemented.
async fn serve(
    State(bucket): State<Arc<Mutex<Bucket>>>,
    method: Method,
    uri: Uri,
    mut headers: HeaderMap,
    body: Bytes,
) -> Response {
    if bucket.lock().unanswered.extract_if(.., |it| *it == method).next().is_some() {
        std::future::pending::<()>().await;
    }
    for name in &bucket.lock().ignored {
        headers.remove(*name);
    }

    let is_creation = headers.contains_key("if-none-match");
    let mut bucket = bucket.lock();
    let key = uri.path().trim_start_matches("/backups/").to_owned();
    let tags = [("etag", "\"1\""), ("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT")];
    let prefix = uri.query().unwrap_or_default().split('&').find_map(|pair| pair.strip_prefix("prefix="));

    match (method, prefix.map(|prefix| prefix.replace("%2F", "/"))) {
        (Method::PUT, _) if bucket.denies_write_test && key.ends_with("/write-test") => {
            StatusCode::FORBIDDEN.into_response()
        }
        (Method::PUT, _) if headers.contains_key("x-amz-checksum-sha256") == bucket.lacks_checksums => {
            StatusCode::BAD_REQUEST.into_response()
        }
        (Method::PUT, _) if headers.contains_key("if-match") => StatusCode::NOT_IMPLEMENTED.into_response(),
        (Method::PUT, _) if is_creation && bucket.objects.contains_key(&key) => {
            StatusCode::PRECONDITION_FAILED.into_response()
        }
        (Method::PUT, _) if is_creation && bucket.conflicts > 0 => {
            bucket.conflicts -= 1;
            StatusCode::CONFLICT.into_response()
        }
        (Method::PUT, _) if bucket.outage > 0 => {
            bucket.outage -= 1;
            StatusCode::SERVICE_UNAVAILABLE.into_response()
        }
        (Method::PUT, _) => {
            bucket.objects.insert(key, body);
            tags.into_response()
        }
        (Method::DELETE, _) => {
            bucket.objects.remove(&key);
            StatusCode::NO_CONTENT.into_response()
        }
        (Method::GET, Some(prefix)) => list_objects(&bucket, &prefix),
        (Method::GET, None) => match bucket.objects.get(&key) {
            Some(body) => (tags, body.clone()).into_response(),
            None => StatusCode::NOT_FOUND.into_response(),
        },
        _ => StatusCode::BAD_REQUEST.into_response(),
    }
}

/// Answers a request for the list of the objects whose keys begin with `prefix`.
fn list_objects(bucket: &Bucket, prefix: &str) -> Response {
    let rows = bucket.objects.iter().filter(|(key, _)| key.starts_with(prefix)).map(|(key, body)| {
        let size = body.len();
        let time = jiff::Timestamp::now();
        format!("<Contents><Key>{key}</Key><Size>{size}</Size><LastModified>{time}</LastModified></Contents>")
    });
    format!("<ListBucketResult>{}</ListBucketResult>", rows.collect::<String>()).into_response()
}

/// Shell commands that make the stand-in the only store that a command can reach.
fn variables(address: SocketAddr) -> String {
    format!(
        "unset $(env | grep -o '^AWS_[A-Z0-9_]*') AWS_PROFILE
export AWS_ACCESS_KEY_ID=dummy AWS_SECRET_ACCESS_KEY=dummy AWS_REGION=us-east-1
export AWS_ALLOW_HTTP=true AWS_ENDPOINT_URL=http://{address}"
    )
}

#[test]
fn a_bucket_with_object_lock_outages_and_no_bulk_delete_holds_a_backup_and_a_ledger() {
    let cluster = Cluster::start(1);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap();
    // The outage has more failures in a row than the S3 client retries by default.
    let bucket = Arc::new(Mutex::new(Bucket { outage: 11, ..Bucket::default() }));
    let app = Router::new().fallback(serve).with_state(Arc::clone(&bucket));
    runtime.spawn(async { axum::serve(listener, app).await });
    let run = |commands: &str| typed(&cluster, cluster.user().home(), &format!("{}\n{commands}", variables(address)));
    run("quorate topic create orders; quorate pub orders a; quorate backup create s3://backups/eu").ok();
    assert_eq!(bucket.lock().outage, 0);
    run("quorate pub orders b; quorate backup create s3://backups/eu; quorate backup prune s3://backups/eu --keep 0s")
        .ok();
    assert_eq!(bucket.lock().objects.keys().filter(|key| key.contains("/runs/")).count(), 1);
    run("quorate backup verify s3://backups/eu; quorate restore s3://backups/eu --topic orders --as copy").ok();
    assert_eq!(run("quorate read copy --exit -o raw").ok().text(), "a\nb\n");
    run("AWS_CHECKSUM_ALGORITHM=none quorate backup create s3://backups/us").fails(1, &["400"]);

    // The ledger's first upload is conditional, so it runs into the two conflicts.
    *bucket.lock() = Bucket { unanswered: vec![Method::GET, Method::PUT], conflicts: 2, ..Bucket::default() };
    let signed = run("quorate ledger keygen example.com/test --file k.key; export AWS_READ_TIMEOUT=2s
quorate ledger run orders --store s3://backups/ledger --key k.key --once
quorate pub orders c; quorate ledger run orders --store s3://backups/ledger --key k.key --once
quorate ledger audit orders --store s3://backups/ledger --key k.audit")
    .ok();
    assert_eq!(bucket.lock().conflicts, 0);
    assert!(signed.err.contains("neither a lock nor a conditional write"), "{}", signed.err);
}

#[test]
fn a_store_that_ignores_conditions_gets_no_new_ledger_and_keeps_an_existing_one_with_a_warning() {
    let cluster = Cluster::start(1);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap();
    let bucket = Arc::new(Mutex::new(Bucket::default()));
    let app = Router::new().fallback(serve).with_state(Arc::clone(&bucket));
    runtime.spawn(async { axum::serve(listener, app).await });

    let run = |commands: &str| typed(&cluster, cluster.user().home(), &format!("{}\n{commands}", variables(address)));
    let sign_ignoring = |ignored: &[&'static str]| {
        bucket.lock().ignored = ignored.to_vec();
        run("quorate pub orders a; quorate ledger run orders --store s3://backups/ledger --key k.key --once")
    };
    run("quorate topic create orders --partitions 2; quorate ledger keygen example.com/test --file k.key").ok();

    // The first attempt leaves the object `write-test` behind. The second must not take that for an existing ledger.
    for _ in 0..2 {
        sign_ignoring(&["if-none-match"]).fails(1, &["ignores the condition", "another store"]);
        assert_eq!(Vec::from_iter(bucket.lock().objects.keys().cloned()), ["ledger/orders/0/write-test"]);
    }

    let warnings = sign_ignoring(&["if-match"]).ok().err;
    assert!(warnings.contains("neither a lock") && !warnings.contains("ignores the condition"), "{warnings}");

    let warnings = sign_ignoring(&["if-none-match", "if-match"]).ok().err;
    assert_eq!(warnings.matches("warning: the store ignores the condition").count(), 1, "{warnings}");
    run("quorate ledger audit orders --store s3://backups/ledger --key k.audit").ok();
}

#[test]
fn a_new_ledger_begins_with_a_warning_if_the_test_of_conditions_is_denied() {
    let cluster = Cluster::start(1);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap();
    let bucket = Arc::new(Mutex::new(Bucket { denies_write_test: true, ..Bucket::default() }));
    let app = Router::new().fallback(serve).with_state(bucket);
    runtime.spawn(async { axum::serve(listener, app).await });

    let run = |commands: &str| typed(&cluster, cluster.user().home(), &format!("{}\n{commands}", variables(address)));
    run("quorate topic create orders; quorate pub orders a; quorate ledger keygen example.com/test --file k.key").ok();

    let warnings = run("quorate ledger run orders --store s3://backups/ledger --key k.key --once").ok().err;
    assert_eq!(warnings.matches("may not write orders/0/write-test").count(), 1, "{warnings}");
    run("quorate ledger audit orders --store s3://backups/ledger --key k.audit").ok();
}

#[test]
fn a_bucket_serves_as_the_blob_store() {
    let cluster = Cluster::start(1);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap();
    let bucket = Arc::new(Mutex::new(Bucket::default()));
    let app = Router::new().fallback(serve).with_state(Arc::clone(&bucket));
    runtime.spawn(async { axum::serve(listener, app).await });
    let run = |commands: &str| typed(&cluster, cluster.user().home(), commands);
    run("quorate topic create scans; echo content > scan; quorate dev kill 1").ok();
    let config = cluster.node(1).config.to_str().unwrap();
    let mut node = cluster.user().command(&["server", "--config", config, "--set", "blobs.store=s3://backups/eu"]);
    let inherited = std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("AWS_"));
    inherited.for_each(|(name, _)| _ = node.env_remove(name));
    node.envs([("AWS_ACCESS_KEY_ID", "dummy"), ("AWS_SECRET_ACCESS_KEY", "dummy"), ("AWS_REGION", "us-east-1")]);
    node.env("AWS_ALLOW_HTTP", "true");
    let _node = Running(node.env("AWS_ENDPOINT_URL", format!("http://{address}")).spawn().unwrap());
    cluster.wait_healthy();
    bucket.lock().outage = 2;
    let sent = run("quorate pub scans --blob scan -o json").ok().object();
    assert_eq!(run("quorate pub scans --blob scan -o json").ok().object()["uploaded"], false);
    assert_eq!(run(&format!("quorate blob get {}", sent["message_id"])).ok().text(), "content\n");
    assert!(bucket.lock().objects.iter().any(|(key, body)| key.starts_with("eu/") && body == "content\n"));
    bucket.lock().lacks_checksums = true;
    run("echo other > scan; quorate pub scans --blob scan").ok();
}
