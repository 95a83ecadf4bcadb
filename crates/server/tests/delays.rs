//! A message whose delay exceeds its topic's retention is refused. But older clients can't resend the other messages of
//! its batch or transaction, so for them the broker accepts the message and counts it.

#![allow(clippy::unwrap_used)]

use std::time::{Duration, SystemTime};

use quorate_model::{Codec, PartitionId, Record, RecordBatchBuilder, TopicId};
use quorate_proto::v1;
use quorate_proto::v1::diagnostics_service_client::DiagnosticsServiceClient;
use quorate_proto::v1::publish_stream_response::Outcome;
use quorate_proto::v1::transaction_service_client::TransactionServiceClient;
use tonic::Request;

use crate::nodes::{self, Cluster, create};

/// A time after the default retention.
fn next_year() -> SystemTime {
    SystemTime::now() + Duration::from_hours(365 * 24)
}

async fn accepted_delays(address: &str) -> String {
    let mut diagnostics = DiagnosticsServiceClient::new(nodes::channel(address).await);
    let metrics = diagnostics.get_metrics(v1::GetMetricsRequest { node_id: 1 }).await.unwrap().into_inner().metrics;
    metrics.lines().find_map(|line| line.strip_prefix("quorate_delays_beyond_retention_total ")).unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_in_which_only_some_delays_exceed_the_retention_is_refused_only_if_its_sdk_can_resend_the_others() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    let id = nodes::watch_until(&address, |map| !map.cluster_id.is_empty()).await.cluster_id;
    let topic_id = create(&address, "jobs", 1).await.topic_id;
    let is_stored = async |are_late: &[bool], names_cluster: bool| {
        let mut batch = RecordBatchBuilder::new(PartitionId::new(TopicId::new(topic_id), 0), Codec::None, None);
        for is_late in are_late {
            let mut record = Record::new(0, "", [], "job");
            let due = next_year().duration_since(SystemTime::UNIX_EPOCH).unwrap();
            record.options.deliver_at_ms = if *is_late { due.as_secs() * 1_000 } else { 0 };
            batch.push(record).unwrap();
        }
        let batch = batch.build().unwrap().bytes().clone();
        let request = v1::PublishStreamRequest { sequence: 1, topic_id, partition: 0, batch };
        let mut request = Request::new(futures::stream::iter([request]));
        if names_cluster {
            request.metadata_mut().insert("quorate-cluster-id", u64::from_str_radix(&id, 16).unwrap().into());
        }
        let mut responses = nodes::publisher(&address).await.publish_stream(request).await.unwrap().into_inner();
        matches!(responses.message().await.unwrap().unwrap().outcome.unwrap(), Outcome::Appended(_))
    };
    assert!(is_stored(&[false, true, false], false).await);
    assert!(!is_stored(&[false, true, false], true).await);
    assert!(!is_stored(&[true, true], false).await, "no valid message is lost");
    assert_eq!(accepted_delays(&address).await, "1");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_in_which_only_some_delays_exceed_the_retention_is_refused_only_with_refuse_long_delays() {
    let cluster = Cluster::start(1).await;
    let address = cluster.place(1).client;
    create(&address, "jobs", 1).await;
    let refusal = async |are_late: &[bool], refuse_long_delays: bool| {
        let messages = are_late.iter().map(|is_late| v1::TransactionMessage {
            topic: "jobs".to_owned(),
            partition: None,
            message: Some(v1::Message { deliver_at: is_late.then(|| next_year().into()), ..Default::default() }),
        });
        let request =
            v1::CommitTransactionRequest { messages: messages.collect(), refuse_long_delays, ..Default::default() };
        let mut transactions = TransactionServiceClient::new(nodes::channel(&address).await);
        transactions.commit_transaction(request).await.err().map(|status| status.message().to_owned())
    };
    assert_eq!(refusal(&[false, true, true], false).await, None);
    for (are_late, is_strict) in [([false, true], true), ([true, true], false)] {
        let message = refusal(&are_late, is_strict).await.unwrap();
        assert!(message.contains("is longer than the topic's retention"), "{message}");
    }
    assert_eq!(accepted_delays(&address).await, "2");
    cluster.stop().await;
}
