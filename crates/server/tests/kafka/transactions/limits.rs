//! The limits of Kafka's transactions that a node's settings can raise.

use super::*;
use crate::kafka::connections::produce;
use crate::kafka::{connect, led_topic};
use crate::nodes::{Cluster, create};

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_commits_with_a_raised_timeout_limit_and_refuses_non_transactional_batches() {
    let settings = ["kafka.transaction_max_timeout_ms=3600000", "kafka.max_transactional_ids=320000"];
    let cluster = Cluster::start_one_with(&settings).await;
    let address = cluster.place(1).client;
    create(&address, "t", 1).await;
    led_topic(&cluster, "t").await;
    let mut client = connect(&address).await;
    let mut writer = Writer::start(&mut client, "sink", 3_600_000, true).await;
    let transactional_id = Some("sink".to_owned());
    let transaction_timeout_ms = 3_600_001;
    let longer = InitProducerIdRequest { transactional_id, transaction_timeout_ms, ..Default::default() };
    assert_eq!(client.call(5, &longer).await.unwrap().error_code, ErrorCode::INVALID_TRANSACTION_TIMEOUT);

    assert_eq!(writer.write(&mut client, "t", "inside").await, Ok(0));
    let producer = Some(KafkaProducer { id: writer.id, epoch: writer.epoch, sequence: 1 });
    let plain = produce("t", -1, &KafkaBatch { producer, ..KafkaBatch::of([KafkaRecord::of("outside")]) });
    let refused = client.call(12, &plain).await.unwrap();
    assert_eq!(refused.responses[0].partition_responses[0].error_code, ErrorCode::INVALID_TXN_STATE);
    writer.end(&mut client, true).await.unwrap();
    await_read(&address, "t", &["0:inside"]).await;
    cluster.stop().await;
}
