//! Methods, statuses and headers of RFC 9110 and RFC 6750.

use serde_json::json;
use tokio::net::TcpStream;

use super::{get, post, send};
use crate::access::close;
use crate::nodes::{Cluster, create};

#[tokio::test(flavor = "multi_thread")]
async fn head_has_the_status_and_headers_of_get_and_no_body() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "books", 1).await;
    let (mut http2, connection) = h2::client::handshake(TcpStream::connect(&address).await.unwrap()).await.unwrap();
    tokio::spawn(connection);
    for path in ["/", "/v1/access/caller", "/v1/topics/nowhere", "/v1/topics/books:send"] {
        let whole = get(&address, path).await;
        let head = send(&address, &format!("HEAD {path}"), &[], b"").await;
        assert_eq!((head.status, head.body.as_str()), (whole.status, ""), "{path}");
        assert!(head.head.contains(&format!("content-length: {}", whole.body.len())), "{}", head.head);

        let request = ::http::Request::head(format!("http://{address}{path}")).body(()).unwrap();
        let head = http2.send_request(request, true).unwrap().0.await.unwrap();
        assert_eq!((head.status().as_u16(), head.body().is_end_stream()), (whole.status, true), "{path}");
    }
    let stream = send(&address, "HEAD /v1/topics/books:read", &[], b"").await;
    assert!(stream.status == 200 && stream.body.is_empty() && !stream.head.contains("length"), "{}", stream.head);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_body_of_the_wrong_type_gets_415_and_one_that_is_too_large_gets_413() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let create = async |header: &str, body: &str| send(&address, "POST /v1/topics", &[header], body.as_bytes()).await;
    let xml = create("content-type: application/xml", "<topic/>").await;
    assert!(xml.status == 415 && xml.head.contains("accept: application/json"), "{}", xml.head);
    assert_eq!(create("content-type: application/x-www-form-urlencoded", "name=books").await.status, 415);
    let compressed = create("content-encoding: gzip", "{}").await;
    assert!(compressed.status == 415 && compressed.head.contains("accept-encoding: identity"), "{}", compressed.head);
    // JSON is recognised whatever its declared type.
    assert_eq!(create("content-type: text/plain", r#"{"name":"books"}"#).await.status, 200);
    assert_eq!(create("content-type: application/x-www-form-urlencoded", r#"{"name":"#).await.status, 400);
    assert_eq!(create("content-type: application/json", "name=books").await.status, 400);
    // This body is below the limit of HTTP requests, but above that of the topic service.
    assert_eq!(post(&address, "/v1/topics", &json!({"name": "x".repeat(300_000)})).await.status, 413);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_or_wrong_key_gets_401_with_a_www_authenticate_header() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let admin = format!("authorization: Bearer {}", close(&address).await);
    for path in ["/v1/topics", "/v1/projects/shop/topics"] {
        let missing = get(&address, path).await;
        assert!(missing.head.lines().any(|line| line == r#"www-authenticate: bearer realm="quorate""#), "{path}");
        let wrong = send(&address, &format!("GET {path}"), &["authorization: Bearer wrong"], b"").await;
        assert!(wrong.head.contains(r#"realm="quorate", error="invalid_token""#), "{}", wrong.head);
        let right = send(&address, &format!("GET {path}"), &[&admin], b"").await;
        assert_eq!([missing.status, wrong.status, right.status], [401, 401, 200], "{path}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_is_refused_if_one_of_its_delays_exceeds_the_retention() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "jobs", 1).await;
    let now = json!({"topic": "jobs", "message": {"data": "bm93"}});
    let late = json!({"topic": "jobs", "message": {"data": "bGF0ZQ==", "deliver_at": "2200-01-01T00:00:00Z"}});

    let messages = json!([now, late]);
    let with_field = |value: bool| json!({"messages": messages, "refuse_long_delays": value});
    for request in [json!({"messages": messages}), with_field(false), with_field(true)] {
        let refused = post(&address, "/v1/transactions:commit", &request).await;
        assert_eq!(refused.status, 400, "{request}: {}", refused.body);
        assert!(refused.body.contains("is longer than the topic's retention"), "{}", refused.body);
    }

    let first = crate::nodes::publish(&address, "jobs", None, &["first"]).await;
    assert_eq!(first[0].offset, 0, "no message of a refused transaction is stored");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publish_that_stores_nothing_has_an_error_status_and_keeps_its_results() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    assert_eq!(post(&address, "/v1/topics", &json!({"name": "books", "max_message_bytes": 100})).await.status, 200);
    let small = json!({"data": "x"});
    let large = json!({"data": "x".repeat(200)});

    let lost = post(&address, "/v1/topics/books:publish", &json!({"messages": [large, large]})).await;
    assert_eq!(lost.status, 413, "{}", lost.body);
    assert_eq!(lost.reason(), "MESSAGE_TOO_LARGE");
    assert_eq!(lost.json()["results"][1]["error"]["reason"], "MESSAGE_TOO_LARGE");
    let partial = post(&address, "/v1/topics/books:publish", &json!({"messages": [large, small]})).await;
    assert_eq!(partial.status, 200, "{}", partial.body);

    let to = |topic: &str| json!({"messages": [{"topic": topic, "message": small}]});
    for (topics, status) in [(["nowhere", "nowhere"], 404), (["nowhere", "books"], 200)] {
        let batch = post(&address, "/v1/transactions:batchCommit", &json!({"transactions": topics.map(to)})).await;
        assert_eq!(batch.status, status, "{}", batch.body);
        assert_eq!(batch.body.matches(r#""index""#).count(), 2, "{}", batch.body);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_subscription_is_ordered_unless_its_request_says_otherwise() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "books", 1).await;
    for (name, ordered) in [("absent", json!(null)), ("no", json!(false)), ("yes", json!(true))] {
        let created =
            post(&address, "/v1/subscriptions", &json!({"name": name, "topic": "books", "ordered": ordered})).await;
        assert_eq!(created.json()["subscription"]["ordered"], name != "no", "{}", created.body);
    }
    cluster.stop().await;
}
