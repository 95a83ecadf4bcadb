//! The handlers of requests: one function for each API, with the API's name in snake case.

mod api_versions;
mod describe_cluster;
mod metadata;
pub(crate) use self::api_versions::api_versions;
pub(crate) use self::describe_cluster::describe_cluster;
pub(crate) use self::metadata::metadata;
mod admin;
pub(crate) use admin::{
    alter_client_quotas, alter_configs, alter_partition_reassignments, alter_replica_log_dirs,
    alter_user_scram_credentials, create_acls, create_missing_topic, create_partitions, create_topics, delete_acls,
    delete_topics, describe_acls, describe_client_quotas, describe_configs, describe_log_dirs,
    describe_user_scram_credentials, elect_leaders, incremental_alter_configs, list_partition_reassignments,
};

mod fetch;
mod init_producer_id;
mod logs;
mod offsets;
mod produce;

pub(crate) use fetch::fetch;
pub(crate) use init_producer_id::init_producer_id;
pub(crate) use offsets::{delete_records, list_offsets, offset_for_leader_epoch};
pub(crate) use produce::{FIRST_VERSION as FIRST_PRODUCE_VERSION, ProduceState, produce};
mod consumer_protocol;
pub(crate) use self::consumer_protocol::{consumer_group_describe, consumer_group_heartbeat};
mod classic_groups;
mod find_coordinator;
mod group_admin;
pub(crate) mod group_errors;
mod group_offsets;
pub(crate) use classic_groups::{heartbeat, join_group, leave_group, sync_group};
pub(crate) use find_coordinator::find_coordinator;
pub(crate) use group_admin::{delete_groups, describe_groups, list_groups};
pub(crate) use group_offsets::{offset_commit, offset_delete, offset_fetch};

mod describe_transactions;
mod transaction_errors;
mod transactions;
pub(crate) use describe_transactions::{describe_producers, describe_transactions, list_transactions};
pub(crate) use transactions::{
    add_offsets_to_txn, add_partitions_to_txn, end_txn, init_transactional_id, txn_offset_commit,
};

mod share;
pub(crate) use share::{
    alter_share_group_offsets, delete_share_group_offsets, describe_share_group_offsets, share_acknowledge,
    share_fetch, share_group_describe, share_group_heartbeat,
};
