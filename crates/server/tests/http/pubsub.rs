//! Google's REST API for Pub/Sub. Google's own client is tested in `jepsen-like-tests/clients/test_rest.py`.

use std::time::Duration;

use prost_reflect::DescriptorPool;
use quorate_proto::v1;
use serde_json::{Value as Json, json};

use super::{Answer, send};
use crate::access::{close, grant, key};
use crate::nodes::{self, Cluster};

async fn call(address: &str, method: &str, path: &str, body: Json) -> Answer {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    send(address, &format!("{method} /v1/projects/shop/{path}"), &[], body.as_bytes()).await
}

#[test]
fn every_unary_pubsub_method_has_a_rest_path() {
    let pool = DescriptorPool::decode(quorate_pubsub::FILE_DESCRIPTOR_SET).unwrap();
    let http = pool.get_extension_by_name("google.api.http").unwrap();
    let methods = pool.services().flat_map(|service| service.methods().collect::<Vec<_>>());
    let without: Vec<_> = methods.filter(|method| !method.options().has_extension(&http)).collect();
    assert_eq!(without.iter().map(|method| method.name()).collect::<Vec<_>>(), ["StreamingPull"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_are_published_and_consumed_in_the_json_of_google() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let ok = async |method: &str, path: &str, body: Json| {
        let answer = call(&address, method, path, body).await;
        assert_eq!(answer.status, 200, "{method} {path}: {}", answer.body);
        answer.json()
    };
    let topic = "projects/shop/topics/orders";
    assert_eq!(ok("PUT", "topics/orders?alt=json&prettyPrint=false", Json::Null).await["name"], topic);
    let billing = json!({"topic": topic, "pushConfig": {"attributes": {}}, "bigqueryConfig": {}});
    assert_eq!(ok("PUT", "subscriptions/billing", billing).await["ackDeadlineSeconds"], 10);
    let update = json!({"subscription": {"ackDeadlineSeconds": 30}, "updateMask": "ackDeadlineSeconds"});
    assert_eq!(ok("PATCH", "subscriptions/billing", update).await["ackDeadlineSeconds"], 30);

    let published = ok("POST", "topics/orders:publish", json!({"messages": [{"data": "_w\r\nA\n"}]})).await;
    let pulled = ok("POST", "subscriptions/billing:pull", json!({"maxMessages": 1})).await;
    let received = &pulled["receivedMessages"][0];
    assert_eq!(received["message"]["data"], "/wA=");
    assert_eq!(received["message"]["messageId"], published["messageIds"][0]);
    ok("PUT", "subscriptions/other", json!({"topic": topic})).await;
    let foreign =
        call(&address, "POST", "subscriptions/other:acknowledge", json!({"ackIds": [received["ackId"]]})).await;
    assert!(foreign.status == 400 && foreign.body.contains("of this subscription"), "{}", foreign.body);
    assert_eq!(
        ok("POST", "subscriptions/billing:acknowledge", json!({"ackIds": [received["ackId"]]})).await,
        json!({})
    );
    ok("GET", "subscriptions/billing:getIamPolicy?options.requestedPolicyVersion=3", Json::Null).await;
    assert_eq!(ok("GET", "schemas?view=2&%24alt=json%3Benum-encoding%3Dint", Json::Null).await, json!({}));
    assert_eq!(ok("DELETE", "topics/orders", Json::Null).await, json!({}));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_expires_only_beyond_a_retention_that_its_subscription_has_chosen() {
    let mut cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    assert_eq!(call(&address, "PUT", "topics/orders", Json::Null).await.status, 200);
    let billing = json!({"topic": "projects/shop/topics/orders", "messageRetentionDuration": "600s"});
    assert_eq!(call(&address, "PUT", "subscriptions/billing", billing).await.status, 200);
    let plain = json!({"topic": "projects/shop/topics/orders"});
    assert_eq!(call(&address, "PUT", "subscriptions/plain", plain).await.status, 200);
    nodes::publish_with_retries(&address, "shop.orders", 0, "old").await;
    cluster.stop_node(1).await;
    cluster.start_node_ahead(1, Duration::from_hours(8 * 24)).await;
    nodes::ready(&address).await;
    nodes::publish_with_retries(&address, "shop.orders", 0, "new").await;

    let pull = async |name: &str| {
        let path = format!("subscriptions/{name}:pull");
        let pulled = call(&address, "POST", &path, json!({"maxMessages": 10})).await.json();
        pulled["receivedMessages"][0]["message"]["data"].as_str().map(str::to_owned)
    };
    // The data is "old" and "new" in Base64.
    for (name, first) in [("plain", "b2xk"), ("billing", "bmV3")] {
        assert_eq!(nodes::eventually("a message is delivered", async || pull(name).await).await, first, "{name}");
    }
    let request = v1::GetSubscriptionRequest { name: "shop.billing".to_owned(), without_status: false };
    let response = nodes::subscriptions(&address).await.get_subscription(request).await.unwrap().into_inner();
    let status = response.subscription.unwrap().partition_status.remove(0);
    assert_eq!((status.acknowledged_total, status.expired_total), (0, 1));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pubsub_errors_over_rest_have_googles_json_format() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    assert_eq!(call(&address, "PUT", "topics/orders", Json::Null).await.status, 200);
    let storage = json!({"messageStoragePolicy": {"allowedPersistenceRegions": ["europe-west1"]}});
    let publish = |data: String| json!({"messages": [{"data": data}]});
    for (method, path, body, code, status, named) in [
        ("GET", "topics/nowhere", Json::Null, 404, "NOT_FOUND", "nowhere"),
        ("GET", "queues/orders", Json::Null, 404, "NOT_FOUND", "queues"),
        ("PUT", "topics/orders", Json::Null, 409, "ALREADY_EXISTS", "orders"),
        ("PUT", "topics/other", storage, 501, "UNIMPLEMENTED", "message_storage_policy"),
        ("PUT", "topics/other", json!({"lables": {}}), 400, "INVALID_ARGUMENT", "lables"),
        ("GET", "topics?alt=proto", Json::Null, 400, "INVALID_ARGUMENT", "alt"),
        ("DELETE", "topics/other?topic=projects/shop/topics/orders", Json::Null, 400, "INVALID_ARGUMENT", "path sets"),
        ("POST", "topics/orders:publish", publish("not Base64!".into()), 400, "INVALID_ARGUMENT", "messages[0].data"),
        ("POST", "topics/orders:publish", publish("A".repeat(8 << 20)), 400, "INVALID_ARGUMENT", "8388608 bytes"),
    ] {
        let answer = call(&address, method, path, body).await;
        let error = &answer.json()["error"];
        assert_eq!((answer.status, &error["code"], &error["status"]), (code, &json!(code), &json!(status)), "{path}");
        assert!(error["message"].as_str().unwrap().contains(named), "{error}");
    }

    let admin = close(&address).await;
    let guest = format!("authorization: Bearer {}", key(&address, &admin, "guest").await);
    grant(&address, &admin, "key:guest", "owner", "guest.*").await.unwrap();
    let denied = send(&address, "DELETE /v1/projects/shop/topics/orders", &[&guest], b"").await.json();
    assert_eq!((&denied["error"]["code"], &denied["error"]["status"]), (&json!(403), &json!("PERMISSION_DENIED")));
    assert_eq!(denied["error"]["details"][0]["@type"], "type.googleapis.com/google.rpc.ErrorInfo");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_push_config_is_created_changed_and_removed() {
    let mut endpoint = crate::push::Endpoint::start().await;
    let cluster = Cluster::start_one_with(&[&endpoint.setting()]).await;
    let address = cluster.place(1).client;
    let url = format!("http://127.0.0.1:{}/hooks/a", endpoint.port);
    let ok = async |method: &str, path: &str, body: Json| {
        let answer = call(&address, method, path, body).await;
        assert_eq!(answer.status, 200, "{method} {path}: {}", answer.body);
        answer.json()
    };
    let publish = async || ok("POST", "topics/orders:publish", json!({"messages": [{"data": "aGk="}]})).await;
    ok("PUT", "topics/orders", Json::Null).await;
    let billing = json!({"topic": "projects/shop/topics/orders", "pushConfig": {"pushEndpoint": url}});
    assert_eq!(ok("PUT", "subscriptions/billing", billing).await["pushConfig"]["pushEndpoint"], url);
    let published = publish().await;
    let post = endpoint.next().await;
    assert_eq!(post.json()["message"]["messageId"], published["messageIds"][0]);
    assert_eq!(post.json()["subscription"], "projects/shop/subscriptions/billing");
    post.respond(204);

    let update = json!({"subscription": {"pushConfig": {"noWrapper": {}}}, "updateMask": "pushConfig.noWrapper"});
    assert_eq!(ok("PATCH", "subscriptions/billing", update).await["pushConfig"]["pushEndpoint"], url);
    publish().await;
    let post = endpoint.next().await;
    assert_eq!(post.body, "hi");
    post.respond(204);

    let modify = "subscriptions/billing:modifyPushConfig";
    let with_token = json!({"pushConfig": {"pushEndpoint": url, "oidcToken": {"audience": "shop"}}});
    assert_eq!(call(&address, "POST", modify, with_token).await.status, 501);
    ok("POST", modify, json!({"pushConfig": {}})).await;
    let published = publish().await;
    let pulled = ok("POST", "subscriptions/billing:pull", json!({"maxMessages": 5})).await;
    assert_eq!(pulled["receivedMessages"][0]["message"]["messageId"], published["messageIds"][0]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cycle_of_dead_letter_policies_is_refused_at_a_creation_and_at_an_update() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    for topic in ["topics/orders", "topics/failed"] {
        assert_eq!(call(&address, "PUT", topic, Json::Null).await.status, 200);
    }
    let orders = "projects/shop/topics/orders";
    let failed = "projects/shop/topics/failed";
    let billing = json!({"topic": orders, "deadLetterPolicy": {"deadLetterTopic": failed}});
    assert_eq!(call(&address, "PUT", "subscriptions/billing", billing).await.status, 200);

    let back = json!({"topic": failed, "deadLetterPolicy": {"deadLetterTopic": orders}});
    let created = call(&address, "PUT", "subscriptions/repair", back.clone()).await;
    assert_eq!(call(&address, "PUT", "subscriptions/repair", json!({"topic": failed})).await.status, 200);
    let update = json!({"subscription": back, "updateMask": "deadLetterPolicy"});
    let updated = call(&address, "PATCH", "subscriptions/repair", update).await;
    for refused in [created, updated] {
        assert!(refused.status == 400 && refused.body.contains("would close a cycle"), "{}", refused.body);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_holder_of_dead_letters_is_not_listed_and_keeps_no_deleted_topic() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let ok = async |method: &str, path: &str, body: Json| {
        let answer = call(&address, method, path, body).await;
        assert_eq!(answer.status, 200, "{method} {path}: {}", answer.body);
        answer.json()
    };
    for topic in ["topics/orders", "topics/failed"] {
        ok("PUT", topic, Json::Null).await;
    }
    let policy = json!({"deadLetterTopic": "projects/shop/topics/failed"});
    ok("PUT", "subscriptions/billing", json!({"topic": "projects/shop/topics/orders", "deadLetterPolicy": policy}))
        .await;
    ok("POST", "topics/failed:publish", json!({"messages": [{"data": "aGk="}]})).await;
    nodes::eventually("the topic gets a holder", async || {
        let listed =
            nodes::subscriptions(&address).await.list_subscriptions(v1::ListSubscriptionsRequest::default()).await;
        (listed.ok()?.into_inner().subscriptions.len() == 2).then_some(())
    })
    .await;
    assert_eq!(ok("GET", "subscriptions", Json::Null).await["subscriptions"].as_array().unwrap().len(), 1);
    let of_topic = ok("GET", "topics/failed/subscriptions", Json::Null).await;
    assert!(!of_topic.to_string().contains("redrive"), "{of_topic}");

    ok("DELETE", "subscriptions/billing", Json::Null).await;
    ok("DELETE", "topics/failed", Json::Null).await;
    nodes::eventually("the topic is gone", async || {
        let listed = nodes::topics(&address).await.list_topics(v1::ListTopicsRequest::default()).await;
        listed.ok()?.into_inner().topics.iter().all(|topic| !topic.name.contains("failed")).then_some(())
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_viewer_sees_resources_without_push_secrets_but_reads_and_changes_nothing() {
    let cluster = Cluster::start_one_with(&["push.allowed_urls=http://127.0.0.1:9/"]).await;
    let address = cluster.place(1).client;
    let topic = "projects/shop/topics/orders";
    let hook = json!({"topic": topic, "pushConfig": {"pushEndpoint": "http://127.0.0.1:9/hook?token=classified"}});
    let resources = ["topics/orders", "subscriptions/billing", "subscriptions/hook"];
    for (path, body) in resources.into_iter().zip([Json::Null, json!({"topic": topic}), hook]) {
        assert_eq!(call(&address, "PUT", path, body).await.status, 200);
    }
    let admin = close(&address).await;
    let viewer = key(&address, &admin, "screen").await;
    let by = async |key: &str, method: &str, path: &str, body: &str| {
        let line = format!("{method} /v1/projects/shop/{path}");
        send(&address, &line, &[&format!("authorization: Bearer {key}")], body.as_bytes()).await
    };

    let policy = r#"{"policy": {"bindings": [{"role": "roles/pubsub.viewer", "members": ["serviceAccount:screen"]}]}}"#;
    for path in resources {
        assert_eq!(by(&viewer, "GET", path, "").await.status, 403);
        assert_eq!(by(&admin, "POST", &format!("{path}:setIamPolicy"), policy).await.status, 200);
        let stored = by(&admin, "GET", &format!("{path}:getIamPolicy"), "").await.json();
        assert_eq!(stored["bindings"][0]["role"], "roles/pubsub.viewer");
    }
    for (path, shown) in [("topics", topic), ("subscriptions", "hook?hidden"), ("subscriptions/hook", "hook?hidden")] {
        let body = by(&viewer, "GET", path, "").await.body;
        assert!(body.contains(shown) && !body.contains("classified"), "{body}");
    }
    for (method, path, body) in [
        ("POST", "topics/orders:publish", r#"{"messages": [{"data": "AA=="}]}"#),
        ("POST", "topics/orders:setIamPolicy", policy),
        ("PATCH", "topics/orders", r#"{"topic": {}, "updateMask": "labels"}"#),
        ("DELETE", "topics/orders", ""),
        ("POST", "subscriptions/billing:pull", r#"{"maxMessages": 1}"#),
        ("POST", "subscriptions/billing:acknowledge", r#"{"ackIds": ["a"]}"#),
        ("POST", "subscriptions/billing:seek", r#"{"time": "2020-01-01T00:00:00Z"}"#),
        ("POST", "subscriptions/hook:modifyPushConfig", r#"{"pushConfig": {}}"#),
        ("PUT", "snapshots/billing", r#"{"subscription": "projects/shop/subscriptions/billing"}"#),
        ("DELETE", "subscriptions/billing", ""),
    ] {
        assert_eq!(by(&viewer, method, path, body).await.status, 403, "{method} {path}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schema_that_this_api_attaches_checks_every_publisher_and_can_still_be_deleted() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let ok = async |method: &str, path: &str, body: Json| {
        let answer = call(&address, method, path, body).await;
        assert_eq!(answer.status, 200, "{method} {path}: {}", answer.body);
    };
    ok("POST", "schemas?schemaId=number", json!({"type": "AVRO", "definition": "\"int\""})).await;
    let typed = json!({"schemaSettings": {"schema": "projects/shop/schemas/number", "encoding": "JSON"}});
    ok("PUT", "topics/created", typed.clone()).await;
    ok("PUT", "topics/updated", Json::Null).await;
    ok("PATCH", "topics/updated", json!({"topic": typed, "updateMask": "schemaSettings"})).await;

    let listed = nodes::topics(&address).await.list_topics(v1::ListTopicsRequest::default()).await.unwrap();
    let topics = listed.into_inner().topics;
    assert_eq!(topics.len(), 2);
    for topic in topics {
        let messages = vec![nodes::message("1"), nodes::message("text")];
        let request = v1::PublishRequest { topic: topic.name, partition: None, messages };
        let results = nodes::publisher(&address).await.publish(request).await.unwrap().into_inner().results;
        let refusals = Vec::from_iter(results.into_iter().map(|result| Some(nodes::published(result).err()?.reason)));
        assert_eq!(refusals, [None, Some("SCHEMA_VIOLATION".to_owned())]);
    }
    ok("DELETE", "schemas/number", Json::Null).await;
    cluster.stop().await;
}
