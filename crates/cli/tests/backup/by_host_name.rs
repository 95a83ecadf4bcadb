//! A stand-in for Alibaba's OSS: it takes the bucket only from the host name, and has no conditional writes. It is
//! reached as a proxy on loopback, so no name is resolved.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::runtime::Runtime;

use crate::support::{Cluster, CommandOutput, Running, eventually, typed};

/// Objects by `BUCKET/KEY`.
type Objects = Arc<Mutex<BTreeMap<String, Bytes>>>;

pub(super) fn decoded(text: &str) -> String {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap().as_bytes().to_vec();
    for part in parts {
        bytes.push(u8::from_str_radix(&part[..2], 16).unwrap());
        bytes.extend(&part.as_bytes()[2..]);
    }
    String::from_utf8(bytes).unwrap()
}

async fn serve(State(objects): State<Objects>, method: Method, uri: Uri, headers: HeaderMap, body: Bytes) -> Response {
    let refusal = |status: StatusCode, code| (status, format!("<Error><Code>{code}</Code></Error>")).into_response();
    let host = headers["host"].to_str().unwrap();

    // Unlike OSS, MinIO answers a request without a bucket with its list of buckets.
    if host == "minio.invalid" {
        return "<ListAllMyBucketsResult><Buckets></Buckets></ListAllMyBucketsResult>".into_response();
    } else if host.ends_with(".minio.invalid") {
        return refusal(StatusCode::NOT_FOUND, "NoSuchBucket");
    }
    let Some(bucket @ ("backups" | "history")) = host.strip_suffix(".oss.invalid") else {
        return refusal(StatusCode::FORBIDDEN, "SecondLevelDomainForbidden");
    };

    let mut objects = objects.lock();
    let name = format!("{bucket}{}", decoded(uri.path()));
    let tags = [("etag", "\"1\""), ("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT")];
    let prefix = uri.query().unwrap_or_default().split('&').find_map(|pair| pair.strip_prefix("prefix="));

    match (method, prefix) {
        (Method::PUT, _) if headers.contains_key("if-none-match") || headers.contains_key("if-match") => {
            refusal(StatusCode::NOT_IMPLEMENTED, "NotImplemented")
        }
        (Method::PUT, _) => {
            objects.insert(name, body);
            tags.into_response()
        }
        (Method::DELETE, _) => {
            objects.remove(&name);
            StatusCode::NO_CONTENT.into_response()
        }
        (_, Some(prefix)) => {
            let prefix = format!("{bucket}/{}", decoded(prefix));
            let rows = objects.iter().filter(|(name, _)| name.starts_with(&prefix)).map(|(name, body)| {
                let key = &name[bucket.len() + 1..];
                let size = body.len();
                let time = "2026-01-01T00:00:00Z";
                format!("<Contents><Key>{key}</Key><Size>{size}</Size><LastModified>{time}</LastModified></Contents>")
            });
            format!("<ListBucketResult>{}</ListBucketResult>", rows.collect::<String>()).into_response()
        }
        (_, None) => {
            let Some(body) = objects.get(&name) else { return refusal(StatusCode::NOT_FOUND, "NoSuchKey") };
            let Some(range) = headers.get("range") else { return (tags, body.clone()).into_response() };
            let (first, last) = range.to_str().unwrap().trim_start_matches("bytes=").split_once('-').unwrap();
            let first = first.parse::<usize>().unwrap();
            let last = last.parse::<usize>().unwrap().min(body.len() - 1);
            let range = [("content-range", format!("bytes {first}-{last}/{}", body.len()))];
            (StatusCode::PARTIAL_CONTENT, tags, range, body.slice(first..=last)).into_response()
        }
    }
}

struct Store {
    objects: Objects,
    /// The environment variables that the manual gives for a store that is addressed by host name.
    variables: Vec<(&'static str, String)>,
    _runtime: Runtime,
}

impl Store {
    fn start() -> Self {
        let runtime = Runtime::new().unwrap();
        let objects = Objects::default();
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let proxy = format!("http://{}", listener.local_addr().unwrap());
        let app = Router::new().fallback(serve).with_state(Arc::clone(&objects));
        runtime.spawn(async { axum::serve(listener, app).await });
        let variables = [
            ("AWS_ACCESS_KEY_ID", "dummy"),
            ("AWS_SECRET_ACCESS_KEY", "dummy"),
            ("AWS_REGION", "cn-hangzhou"),
            ("AWS_ENDPOINT_URL", "http://oss.invalid"),
            ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true"),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_PROXY_URL", proxy.as_str()),
        ];
        Self { objects, variables: variables.map(|(name, value)| (name, value.to_owned())).into(), _runtime: runtime }
    }

    fn run(&self, cluster: &Cluster, commands: &str) -> CommandOutput {
        let variables = String::from_iter(self.variables.iter().map(|(name, value)| format!(" {name}={value}")));
        let unset = "unset $(env | grep -o '^AWS_[A-Z0-9_]*') AWS_PROFILE";
        typed(cluster, cluster.user().home(), &format!("{unset}\nexport{variables}\n{commands}"))
    }

    fn count(&self, prefix: &str) -> usize {
        self.objects.lock().keys().filter(|name| name.starts_with(prefix)).count()
    }

    fn rename(&self, from: &str, to: &str) {
        let mut objects = self.objects.lock();
        *objects = objects.iter().map(|(name, body)| (name.replace(from, to), body.clone())).collect();
    }
}

#[test]
fn a_backup_uses_the_named_bucket_and_prefix_unless_it_exists_where_old_versions_put_it() {
    const ENCODED: &str = "backups/%E5%A4%87%E4%BB%BD/";
    const OF_HISTORY: &str = "AWS_ENDPOINT_URL=http://history.oss.invalid";
    let cluster = Cluster::start(1);
    let store = Store::start();
    let created = store
        .run(&cluster, "quorate topic create orders; quorate pub orders a; quorate backup create s3://backups/备份");
    assert!(!created.ok().err.contains("stays where"));
    assert!(store.count("backups/备份/runs/") == 1 && store.count("backups/备份/") == store.count(""));
    store.objects.lock().insert("history/eu/report.pdf".to_owned(), Bytes::new());
    store
        .run(&cluster, &format!("{OF_HISTORY} quorate backup create s3://backups/eu"))
        .fails(1, &["without a bucket's name"]);
    assert_eq!(store.count("history/"), 1);
    let mistyped = store.run(&cluster, "AWS_ENDPOINT_URL=http://minio.invalid quorate backup create s3://bakups/eu");
    assert!(!mistyped.fails(1, &["no bucket bakups"]).err.contains("without a bucket's name"));

    let again = "quorate backup create s3://backups/备份; quorate backup verify s3://backups/备份";
    store.rename("backups/备份/", ENCODED);
    let continued = store.run(&cluster, &format!("export AWS_ENDPOINT_URL=http://backups.oss.invalid; {again}")).ok();
    assert!(continued.err.contains("stays where versions before 0.4.0 have it: under the encoded prefix"));
    assert_eq!((store.count(&format!("{ENCODED}runs/")), store.count("backups/备份/")), (2, 0));

    store.rename(ENCODED, "history/eu/");
    let continued = store.run(&cluster, &format!("export {OF_HISTORY}; {}", again.replace("备份", "eu"))).ok();
    assert!(continued.err.contains("in the bucket that AWS_ENDPOINT_URL itself leads to"), "{}", continued.err);
    assert_eq!((store.count("history/eu/runs/"), store.count("backups/")), (3, 0));

    let signing = "quorate ledger keygen example.com/test --file k.key
quorate ledger run orders --store s3://backups/ledger --key k.key --once";
    store.run(&cluster, signing).fails(1, &["no conditional writes"]);
}

#[test]
fn blobs_and_the_tier_use_buckets_that_are_addressed_by_host_name() {
    let cluster = Cluster::start(1);
    let store = Store::start();
    let run = |commands: &str| store.run(&cluster, commands).ok();
    run("echo content > scan; quorate dev kill 1");
    let mut node = cluster.user().command(&["server", "--config", cluster.node(1).config.to_str().unwrap()]);
    node.args(["--set", "blobs.store=s3://backups/附件", "--set", "tier.store=s3://history/eu"]);
    let inherited = std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("AWS_"));
    inherited.for_each(|(name, _)| _ = node.env_remove(name));
    let _node = Running(node.envs(store.variables.clone()).spawn().unwrap());
    cluster.wait_healthy();
    let sent = run("quorate topic create scans > /dev/null; quorate pub scans --blob scan -o json").object();
    assert_eq!(run(&format!("quorate blob get {}", sent["message_id"])).text(), "content\n");
    run("quorate topic create orders --partitions 1 --local-retention 0s; quorate pub orders a");
    eventually("the tier has objects", || (cluster.metric("quorate_tier_stored_bytes") > 0).then_some(()));
    assert_eq!(run("quorate read orders --from earliest --exit -o raw").text(), "a\n");
    assert_eq!(store.count("backups/附件/") + store.count("history/eu/"), store.count(""));
}
