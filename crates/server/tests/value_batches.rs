//! `BatchValues`: several gets, puts and deletes in one call.

#![allow(clippy::unwrap_used)]

use futures::TryStreamExt as _;
use quorate_proto::v1;
use quorate_proto::v1::key_value_service_client::KeyValueServiceClient;
use quorate_proto::v1::topic_service_client::TopicServiceClient;
use quorate_proto::v1::value_operation::Request;
use quorate_proto::v1::value_result::Outcome;
use tonic::Status;

use crate::access::{close, grant, key, with_key};
use crate::nodes::{self, Cluster, refusal};

fn get(store: &str, key: &str) -> Option<Request> {
    Some(Request::Get(v1::GetValueRequest { store: store.to_owned(), key: key.to_owned() }))
}

fn put_first(store: &str, key: &str, request_id: &str) -> Option<Request> {
    Some(Request::Put(v1::PutValueRequest {
        store: store.to_owned(),
        key: key.to_owned(),
        value: vec![0; 10_000].into(),
        expected_revision: "none".to_owned(),
        request_id: request_id.to_owned(),
    }))
}

#[tokio::test(flavor = "multi_thread")]
async fn each_operation_of_a_batch_is_checked_and_answered_on_its_own() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let channel = nodes::channel(&address).await;
    for name in ["carts", "salaries"] {
        let compaction = Some(v1::Compaction::default());
        let topic = Some(v1::Topic { name: name.to_owned(), keyed: true, compaction, ..Default::default() });
        let request = v1::CreateTopicRequest { topic, ..Default::default() };
        TopicServiceClient::new(channel.clone()).create_topic(request).await.unwrap();
    }
    let admin = close(&address).await;
    let clerk = key(&address, &admin, "clerk").await;
    grant(&address, &admin, "key:clerk", "owner", "carts").await.unwrap();
    let client = KeyValueServiceClient::new(channel);
    let batch = async |requests: Vec<Option<Request>>| {
        let operations = requests.into_iter().map(|request| v1::ValueOperation { request }).collect();
        let request = with_key(&clerk, v1::BatchValuesRequest { operations });
        let responses: Vec<_> = client.clone().batch_values(request).await?.into_inner().try_collect().await?;
        let mut results: Vec<_> = responses.into_iter().flat_map(|response| response.results).collect();
        results.sort_by_key(|result| result.index);
        let told = results.into_iter().map(|result| match result.outcome.unwrap() {
            Outcome::Get(found) => format!("{} bytes", found.entry.unwrap().value.len()),
            Outcome::Put(_) => "put".to_owned(),
            Outcome::Delete(_) => "deleted".to_owned(),
            Outcome::Error(error) => error.reason,
        });
        Ok::<Vec<String>, Status>(told.collect())
    };

    let told = batch(vec![put_first("carts", "a", "1"), put_first("salaries", "a", "1"), get("salaries", "a"), None]);
    assert_eq!(told.await.unwrap(), ["put", "PERMISSION_DENIED", "PERMISSION_DENIED", "INVALID_ARGUMENT"]);
    let told = batch(vec![put_first("carts", "a", "2"), put_first("carts", "a", "1"), get("carts", "b")]);
    assert_eq!(told.await.unwrap(), ["VERSION_MISMATCH", "put", "VALUE_NOT_FOUND"], "the second is a retry");

    assert_eq!(batch(vec![get("carts", "a"); 100]).await.unwrap(), ["10000 bytes"; 100]);
    for count in [0, 101] {
        let (_, reason, facts) = refusal(&batch(vec![get("carts", "a"); count]).await.unwrap_err());
        assert_eq!((reason.as_str(), facts["limit"].as_str()), ("INVALID_ARGUMENT", "100"));
    }
    let delete = v1::DeleteValueRequest { store: "carts".to_owned(), key: "a".to_owned(), ..Default::default() };
    assert_eq!(batch(vec![Some(Request::Delete(delete))]).await.unwrap(), ["deleted"]);
    assert_eq!(batch(vec![get("carts", "a")]).await.unwrap(), ["VALUE_NOT_FOUND"]);
    cluster.stop().await;
}
