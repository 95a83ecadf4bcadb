//! Parses the section `kafka`, and checks the addresses for Kafka clients.

use quorate_broker::settings::KafkaLimits;
use quorate_model::limits::ADDRESS_BYTES_MAX;

use super::Reading;
use crate::config::{KafkaConfig, ListenConfig, NodeConfig};

impl Reading {
    pub(super) fn kafka(&mut self, node: &NodeConfig, listen: &ListenConfig) -> KafkaConfig {
        let enabled = self.choice("kafka.enabled") != "false";
        if !enabled && listen.kafka.is_some() {
            self.contradiction("listen.kafka", "can't be combined with kafka.enabled=false: remove one of them");
        }
        if node.kafka_address.is_some() && listen.kafka.is_none() {
            let why = "needs listen.kafka; Kafka clients of listen.client are given node.client_address";
            self.contradiction("node.kafka_address", why);
        }
        self.short_text("node.kafka_address", ADDRESS_BYTES_MAX);
        let auto_create_topics = self.choice("kafka.auto_create_topics") == "true";
        let offsets_retention_ms = self.integer("kafka.offsets_retention_ms");
        let mut number = |name| u32::try_from(self.integer(name)).unwrap_or(u32::MAX);
        KafkaConfig {
            enabled,
            auto_create_topics,
            default_partitions: number("kafka.default_partitions"),
            initial_rebalance_delay_ms: number("kafka.initial_rebalance_delay_ms"),
            consumer_session_timeout_ms: number("kafka.consumer_session_timeout_ms"),
            limits: KafkaLimits {
                transaction_timeout_ms: number("kafka.transaction_max_timeout_ms"),
                transactional_ids: number("kafka.max_transactional_ids"),
                offsets_retention_ms,
            },
        }
    }
}
