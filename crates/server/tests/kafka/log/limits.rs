//! Topics that limit records as Kafka does.

use quorate_model::batch::kafka::Compression;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn only_with_record_limits_kafka_does_a_topic_limit_timestamps_and_measure_batches_by_their_compressed_size() {
    let (cluster, _, mut client) = one_node(1).await;
    let large = batch(&[&"x".repeat(2_000_000)]);
    let compressed = KafkaBatch { compression: Compression::Zstd, ..large.clone() };
    let future = KafkaBatch::of([KafkaRecord { timestamp_ms: 9_000_000_000_000, ..KafkaRecord::of("v") }]);
    let too_large = Err(ErrorCode::MESSAGE_TOO_LARGE);
    for (name, expected) in
        [("native", [too_large, too_large, Ok(0)]), ("kafka", [too_large, Ok(0), Err(ErrorCode::INVALID_TIMESTAMP)])]
    {
        let config =
            |(name, value): (&str, &str)| CreatableTopicConfig { name: name.to_owned(), value: Some(value.to_owned()) };
        let configs = [("record.limits", name), ("message.timestamp.after.max.ms", "1000")].map(config).into();
        let topic = CreatableTopic {
            name: name.to_owned(),
            num_partitions: 1,
            replication_factor: -1,
            configs,
            ..Default::default()
        };
        let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 30_000, ..Default::default() };
        assert_eq!(client.call(0, &request).await.unwrap().topics[0].error_code, ErrorCode::NONE);
        led_topic(&cluster, name).await;
        for (batch, expected) in [&large, &compressed, &future].into_iter().zip(expected) {
            assert_eq!(produce(&mut client, name, batch).await, expected, "{name}");
        }
    }
    cluster.stop().await;
}
