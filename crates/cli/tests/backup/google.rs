//! Writes to a stand-in for the XML API of Google's Cloud Storage, on loopback.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use parking_lot::Mutex;

use super::by_host_name::decoded;
use crate::support::{Cluster, typed};

/// With this key file, the client asks no other server for a token.
const ACCOUNT: &str = r#"{"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": true}"#;

#[derive(Default)]
struct Bucket {
    /// The generation and the content of each object, by the object's name.
    objects: BTreeMap<String, (u64, Bytes)>,
    last_generation: u64,
    /// The number of uploads that replaced an object, on the condition that it still had a given generation.
    conditional_replacements: u32,
}

fn object_headers(generation: u64) -> [(&'static str, String); 3] {
    let modified = "Thu, 01 Jan 2026 00:00:00 GMT".to_owned();
    [("etag", "\"1\"".to_owned()), ("last-modified", modified), ("x-goog-generation", generation.to_string())]
}

async fn serve(
    State(bucket): State<Arc<Mutex<Bucket>>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let mut bucket = bucket.lock();
    let name = decoded(uri.path().trim_start_matches("/backups/"));
    let prefix = uri.query().unwrap_or_default().split('&').find_map(|pair| pair.strip_prefix("prefix="));

    match (method, prefix.map(decoded)) {
        (Method::PUT, _) => {
            // A missing object has the generation 0.
            let present = bucket.objects.get(&name).map_or(0, |(generation, _)| *generation);
            let condition = headers.get("x-goog-if-generation-match");
            if condition.is_some_and(|wanted| wanted.to_str().unwrap().parse::<u64>().unwrap() != present) {
                return StatusCode::PRECONDITION_FAILED.into_response();
            }
            bucket.conditional_replacements += u32::from(condition.is_some() && present > 0);
            bucket.last_generation += 1;
            let generation = bucket.last_generation;
            bucket.objects.insert(name, (generation, body));
            object_headers(generation).into_response()
        }
        (Method::DELETE, _) => match bucket.objects.remove(&name) {
            Some(_) => StatusCode::NO_CONTENT.into_response(),
            None => StatusCode::NOT_FOUND.into_response(),
        },
        (Method::GET, Some(prefix)) => {
            let rows = bucket.objects.iter().filter(|(key, _)| key.starts_with(&prefix)).map(|(key, (_, body))| {
                let size = body.len();
                let time = jiff::Timestamp::now();
                format!("<Contents><Key>{key}</Key><Size>{size}</Size><LastModified>{time}</LastModified></Contents>")
            });
            format!("<ListBucketResult>{}</ListBucketResult>", rows.collect::<String>()).into_response()
        }
        (Method::GET, None) => match bucket.objects.get(&name) {
            Some((generation, body)) => (object_headers(*generation), body.clone()).into_response(),
            None => StatusCode::NOT_FOUND.into_response(),
        },
        _ => StatusCode::BAD_REQUEST.into_response(),
    }
}

#[test]
fn a_google_bucket_holds_a_backup_and_a_ledger() {
    let cluster = Cluster::start(1);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap();
    let bucket = Arc::new(Mutex::new(Bucket::default()));
    let app = Router::new().fallback(serve).with_state(Arc::clone(&bucket));
    runtime.spawn(async { axum::serve(listener, app).await });
    std::fs::write(cluster.user().home().join("account.json"), ACCOUNT).unwrap();
    let run = |commands: &str| {
        let variables = format!(
            "unset $(env | grep -o '^GOOGLE_[A-Z0-9_]*') GOOGLE_SERVICE_ACCOUNT
export GOOGLE_SERVICE_ACCOUNT=account.json GOOGLE_ALLOW_HTTP=true GOOGLE_BASE_URL=http://{address}"
        );
        typed(&cluster, cluster.user().home(), &format!("{variables}\n{commands}")).ok()
    };
    run("quorate topic create orders --partitions 1; quorate pub orders a; quorate backup create gs://backups/eu");
    run("quorate pub orders b; quorate backup create gs://backups/eu; quorate backup prune gs://backups/eu --keep 0s");
    assert_eq!(bucket.lock().objects.keys().filter(|name| name.starts_with("eu/runs/")).count(), 1);
    run("quorate backup verify gs://backups/eu; quorate restore gs://backups/eu --topic orders --as copy");
    assert_eq!(run("quorate read copy --exit -o raw").text(), "a\nb\n");

    let sign = "quorate ledger run orders --store gs://backups/ledger --key k.key --once";
    run(&format!("quorate ledger keygen example.com/test --file k.key; {sign}; quorate pub orders c; {sign}"));
    assert_eq!(bucket.lock().conditional_replacements, 2, "each round advances the checkpoint");
    let audit = run("quorate ledger audit orders --store gs://backups/ledger --key k.audit -o json").object();
    assert_eq!(audit["intact"], 3, "{audit}");
}
