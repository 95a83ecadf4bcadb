//! The operations that take and return messages of `quorate.v1`. Each is admitted by its row in `permissions` before
//! its handler runs; an operation without a row doesn't compile.

use futures::future::BoxFuture;
use prost::Message as _;
use quorate_model::access::Resource;
use quorate_proto::v1::{self};

use super::Governed;
use super::{Responses, Session};
use crate::error::ApiError;

// The futures are boxed, so that front ends don't compile the broker's code again.
macro_rules! unary_operations {
    ($($(#[$doc:meta])* $name:ident($request:ident) -> $response:ident = $handler:ident;)*) => {
        impl Session {$(
            $(#[$doc])*
            pub fn $name(&self, request: v1::$request) -> BoxFuture<'_, Result<v1::$response, ApiError>> {
                Box::pin(async move {
                    let meters = self.admit_metered(&request).await?;
                    let response = self.$handler(request, self.deadline).await?;
                    if stringify!($name).starts_with("list_") {
                        self.confirm_caller().await?;
                    }
                    if v1::$request::READS && !meters.is_empty() {
                        meters.charge(Resource::Out, response.encoded_len());
                    }
                    Ok(response)
                })
            }
        )*}
    };
}

macro_rules! streaming_operations {
    ($($(#[$doc:meta])* $name:ident($request:ident) -> $response:ident = $handler:ident;)*) => {
        impl Session {$(
            $(#[$doc])*
            pub fn $name(&self, request: v1::$request) -> BoxFuture<'_, Result<Responses<v1::$response>, ApiError>> {
                Box::pin(async move {
                    self.admit(&request).await?;
                    Ok(self.guard(v1::$request::READS, self.$handler(request, self.deadline).await?))
                })
            }
        )*}
    };
}

streaming_operations! {
    /// Reads a topic. The stream ends if the caller loses the permission.
    read(ReadRequest) -> ReadResponse = handle_read;
    /// Reads the blob of a message. The stream ends if the caller loses the permission.
    read_blob(ReadBlobRequest) -> ReadBlobResponse = handle_read_blob;
    /// Commits independent transactions, and returns each result when it is known.
    batch_commit_transactions(BatchCommitTransactionsRequest) -> BatchCommitTransactionsResponse =
        handle_batch_commit_transactions;
    /// Sends independent requests, and returns each result when it is known.
    batch_send_requests(BatchSendRequestsRequest) -> BatchSendRequestsResponse = handle_batch_send_requests;
    /// Streams the changes of a key-value store. The stream ends if the caller loses the permission.
    watch_values(WatchValuesRequest) -> WatchValuesResponse = handle_watch_values;
    /// Like [`Session::get_cluster`], now and after every change.
    watch_cluster(WatchClusterRequest) -> WatchClusterResponse = handle_watch_cluster;
}

unary_operations! {
    /// Returns one message by its id.
    get_message(GetMessageRequest) -> GetMessageResponse = handle_get_message;
    /// Reports what has happened to a message, in the subscriptions that the caller may see.
    trace_message(TraceMessageRequest) -> TraceMessageResponse = handle_trace_message;
    /// Returns a page of a topic's messages.
    list_messages(ListMessagesRequest) -> ListMessagesResponse = handle_list_messages;
    /// Deletes messages by their ids.
    delete_messages(DeleteMessagesRequest) -> DeleteMessagesResponse = handle_delete_messages;
    /// Deletes a topic's messages before a position.
    purge_messages(PurgeMessagesRequest) -> PurgeMessagesResponse = handle_purge_messages;
    /// Returns the state of a message in a subscription.
    get_message_status(GetMessageStatusRequest) -> GetMessageStatusResponse = handle_get_message_status;
    /// Settles a message that isn't in flight, in one subscription.
    cancel_message(CancelMessageRequest) -> CancelMessageResponse = handle_cancel_message;
    /// Creates or replaces a schedule.
    put_schedule(PutScheduleRequest) -> PutScheduleResponse = handle_put_schedule;
    /// Returns a schedule with its status.
    get_schedule(GetScheduleRequest) -> GetScheduleResponse = handle_get_schedule;
    /// Returns a page of the schedules that the caller may see.
    list_schedules(ListSchedulesRequest) -> ListSchedulesResponse = handle_list_schedules;
    /// Pauses a schedule.
    pause_schedule(PauseScheduleRequest) -> PauseScheduleResponse = handle_pause_schedule;
    /// Ends the pause of a schedule.
    resume_schedule(ResumeScheduleRequest) -> ResumeScheduleResponse = handle_resume_schedule;
    /// Publishes the message of a schedule now.
    run_schedule(RunScheduleRequest) -> RunScheduleResponse = handle_run_schedule;
    /// Deletes a schedule.
    delete_schedule(DeleteScheduleRequest) -> DeleteScheduleResponse = handle_delete_schedule;
    /// Creates a topic, and waits for its leaders.
    create_topic(CreateTopicRequest) -> CreateTopicResponse = handle_create_topic;
    /// Returns a topic with the status of its partitions.
    get_topic(GetTopicRequest) -> GetTopicResponse = handle_get_topic;
    /// Returns a page of the topics that the caller may see.
    list_topics(ListTopicsRequest) -> ListTopicsResponse = handle_list_topics;
    /// Changes a topic.
    update_topic(UpdateTopicRequest) -> UpdateTopicResponse = handle_update_topic;
    /// Deletes a topic.
    delete_topic(DeleteTopicRequest) -> DeleteTopicResponse = handle_delete_topic;
    /// Asks the partitions of a compacted topic to compact now.
    compact_topic(CompactTopicRequest) -> CompactTopicResponse = handle_compact_topic;
    /// Starts an erasure of all deleted messages.
    erase_cluster(EraseClusterRequest) -> EraseClusterResponse = handle_erase_cluster;
    /// Raises the feature level of a cluster whose upgrade is held.
    finish_upgrade(FinishUpgradeRequest) -> FinishUpgradeResponse = handle_finish_upgrade;
    /// Changes how the cluster uses its zones.
    update_zones(UpdateZonesRequest) -> UpdateZonesResponse = handle_update_zones;
    /// Returns the last erasure, and how far each node is.
    get_erasure(GetErasureRequest) -> GetErasureResponse = handle_get_erasure;
    /// Creates a schema, or adds a revision.
    put_schema(PutSchemaRequest) -> PutSchemaResponse = handle_put_schema;
    /// Returns a schema with its revisions.
    get_schema(GetSchemaRequest) -> GetSchemaResponse = handle_get_schema;
    /// Returns a page of the schemas that the caller may see.
    list_schemas(ListSchemasRequest) -> ListSchemasResponse = handle_list_schemas;
    /// Deletes a schema or a revision.
    delete_schema(DeleteSchemaRequest) -> DeleteSchemaResponse = handle_delete_schema;
    /// Sets or removes a topic's schema.
    set_topic_schema(SetTopicSchemaRequest) -> SetTopicSchemaResponse = handle_set_topic_schema;
    /// Returns the value of a key.
    get_value(GetValueRequest) -> GetValueResponse = handle_get_value;
    /// Sets the value of a key.
    put_value(PutValueRequest) -> PutValueResponse = handle_put_value;
    /// Deletes the value of a key.
    delete_value(DeleteValueRequest) -> DeleteValueResponse = handle_delete_value;
    /// Returns a page of a store's values.
    list_values(ListValuesRequest) -> ListValuesResponse = handle_list_values;
    /// Creates a subscription or a route.
    create_subscription(CreateSubscriptionRequest) -> CreateSubscriptionResponse = handle_create_subscription;
    /// Returns a subscription with the status of its partitions.
    get_subscription(GetSubscriptionRequest) -> GetSubscriptionResponse = handle_get_subscription;
    /// Returns a page of the subscriptions that the caller may see.
    list_subscriptions(ListSubscriptionsRequest) -> ListSubscriptionsResponse = handle_list_subscriptions;
    /// Changes a subscription.
    update_subscription(UpdateSubscriptionRequest) -> UpdateSubscriptionResponse = handle_update_subscription;
    /// Deletes a subscription.
    delete_subscription(DeleteSubscriptionRequest) -> DeleteSubscriptionResponse = handle_delete_subscription;
    /// Stops the deliveries of a subscription.
    pause_subscription(PauseSubscriptionRequest) -> PauseSubscriptionResponse = handle_pause_subscription;
    /// Ends the pause of a subscription.
    resume_subscription(ResumeSubscriptionRequest) -> ResumeSubscriptionResponse = handle_resume_subscription;
    /// Delivers a subscription's dead-lettered messages to it again.
    redrive_dead_letters(RedriveDeadLettersRequest) -> RedriveDeadLettersResponse = handle_redrive_dead_letters;
    /// Moves a subscription to a position or a snapshot.
    seek_subscription(SeekSubscriptionRequest) -> SeekSubscriptionResponse = handle_seek_subscription;
    /// Returns which messages a subscription has settled.
    snapshot_subscription(SnapshotSubscriptionRequest) -> SnapshotSubscriptionResponse = handle_snapshot_subscription;
    /// Tests a filter on a topic's newest messages.
    test_filter(TestFilterRequest) -> TestFilterResponse = handle_test_filter;
    /// Tests a route on a topic's newest messages.
    test_route(TestRouteRequest) -> TestRouteResponse = handle_test_route;
    /// Commits a transaction, or stores a half message.
    commit_transaction(CommitTransactionRequest) -> CommitTransactionResponse = handle_commit_transaction;
    /// Publishes or discards a half message.
    decide_transaction(DecideTransactionRequest) -> DecideTransactionResponse = handle_decide_transaction;
    /// Lists half messages, and committed messages that aren't in their topics yet.
    list_transactions(ListTransactionsRequest) -> ListTransactionsResponse = handle_list_transactions;
    /// Starts a saga, unless one with its id exists.
    start_saga(StartSagaRequest) -> StartSagaResponse = handle_start_saga;
    /// Returns tokens of the sagas that wait for an action or compensation.
    poll_saga_steps(PollSagaStepsRequest) -> PollSagaStepsResponse = handle_poll_saga_steps;
    /// Claims an attempt of an action or compensation.
    take_saga_step(TakeSagaStepRequest) -> TakeSagaStepResponse = handle_take_saga_step;
    /// Stores the outcome of an attempt.
    report_saga_step(ReportSagaStepRequest) -> ReportSagaStepResponse = handle_report_saga_step;
    /// Returns the state of a saga.
    get_saga(GetSagaRequest) -> GetSagaResponse = handle_get_saga;
    /// Returns a page of the sagas of a bus.
    list_sagas(ListSagasRequest) -> ListSagasResponse = handle_list_sagas;
    /// Makes the current step of a saga available now.
    retry_saga(RetrySagaRequest) -> RetrySagaResponse = handle_retry_saga;
    /// Skips the current compensation of a saga.
    skip_saga_step(SkipSagaStepRequest) -> SkipSagaStepResponse = handle_skip_saga_step;
    /// Appends events to a stream, if it has the expected version.
    append_to_stream(AppendToStreamRequest) -> AppendToStreamResponse = handle_append_to_stream;
    /// Returns a page of a stream's events.
    read_stream(ReadStreamRequest) -> ReadStreamResponse = handle_read_stream;
    /// Deletes the events of a stream.
    delete_stream(DeleteStreamRequest) -> DeleteStreamResponse = handle_delete_stream;
    /// Sends a request to one replier, and returns its reply.
    send_request(SendRequestRequest) -> SendRequestResponse = handle_send_request;
    /// Sends a request to all repliers, and returns their replies.
    gather_replies(GatherRepliesRequest) -> GatherRepliesResponse = handle_gather_replies;
    /// Returns the nodes, and the leaders of the topics that the caller may see.
    get_cluster(GetClusterRequest) -> GetClusterResponse = handle_get_cluster;
    /// Reports the health of nodes and partitions.
    get_status(GetStatusRequest) -> GetStatusResponse = handle_get_status;
    /// Returns the metrics and settings of a node.
    get_metrics(GetMetricsRequest) -> GetMetricsResponse = handle_get_metrics;
    /// Returns a page of the sizes and rates of the topics that the caller may see.
    list_topic_summaries(ListTopicSummariesRequest) -> ListTopicSummariesResponse = handle_list_topic_summaries;
    /// Returns a page of the backlogs and rates of the subscriptions that the caller may see.
    list_subscription_summaries(ListSubscriptionSummariesRequest) -> ListSubscriptionSummariesResponse =
        handle_list_subscription_summaries;
    /// Returns rates, backlog and latency for up to the last hour.
    get_history(GetHistoryRequest) -> GetHistoryResponse = handle_get_history;
    /// Finds the causes of problems in what the caller may see.
    diagnose(DiagnoseRequest) -> DiagnoseResponse = handle_diagnose;
    /// Lists the moves that would balance the cluster.
    plan_moves(PlanMovesRequest) -> PlanMovesResponse = handle_plan_moves;
    /// Compares the replicas of partitions.
    verify_cluster(VerifyClusterRequest) -> VerifyClusterResponse = handle_verify_cluster;
    /// Deletes a node's diverged copies.
    delete_diverged_copies(DeleteDivergedCopiesRequest) -> DeleteDivergedCopiesResponse = handle_delete_diverged_copies;
    /// Moves the leadership of a partition.
    transfer_leader(TransferLeaderRequest) -> TransferLeaderResponse = handle_transfer_leader;
    /// Begins or cancels the move of a replica.
    move_replica(MoveReplicaRequest) -> MoveReplicaResponse = handle_move_replica;
    /// Begins or cancels moving all replicas off a node.
    drain_node(DrainNodeRequest) -> DrainNodeResponse = handle_drain_node;
    /// Removes a node that holds no replicas.
    remove_node(RemoveNodeRequest) -> RemoveNodeResponse = handle_remove_node;
    /// Returns the cluster map for a backup or a mirror.
    export_metadata(ExportMetadataRequest) -> ExportMetadataResponse = handle_export_metadata;
    /// Returns a page of a partition for a backup or a mirror.
    export_partition(ExportPartitionRequest) -> ExportPartitionResponse = handle_export_partition;
    /// Begins, updates or ends the import of a topic.
    import_metadata(ImportMetadataRequest) -> ImportMetadataResponse = handle_import_metadata;
    /// Appends exported batches to a partition that is being imported.
    import_partition(ImportPartitionRequest) -> ImportPartitionResponse = handle_import_partition;
    /// Returns a page of the committed offsets of consumer groups, for a backup or a mirror.
    export_group_offsets(ExportGroupOffsetsRequest) -> ExportGroupOffsetsResponse = handle_export_group_offsets;
    /// Sets a consumer group's offsets in topics that are being imported.
    import_group_offsets(ImportGroupOffsetsRequest) -> ImportGroupOffsetsResponse = handle_import_group_offsets;
    /// Returns the parts of a blob, for a backup or a mirror.
    export_blob(ExportBlobRequest) -> ExportBlobResponse = handle_export_blob;
    /// Stores a blob of a topic that is being imported.
    import_blob(ImportBlobRequest) -> ImportBlobResponse = handle_import_blob;
    /// Returns a page of the consumer groups that the caller may see.
    list_consumer_groups(ListConsumerGroupsRequest) -> ListConsumerGroupsResponse = handle_list_consumer_groups;
    /// Returns a consumer group with its members, offsets and lag.
    get_consumer_group(GetConsumerGroupRequest) -> GetConsumerGroupResponse = handle_get_consumer_group;
    /// Sets the offsets of a consumer group that has no members.
    set_consumer_group_offsets(SetConsumerGroupOffsetsRequest) -> SetConsumerGroupOffsetsResponse =
        handle_set_consumer_group_offsets;
    /// Deletes a consumer group that has no members.
    delete_consumer_group(DeleteConsumerGroupRequest) -> DeleteConsumerGroupResponse = handle_delete_consumer_group;
    /// Notes that a backup has added a run.
    record_backup(RecordBackupRequest) -> RecordBackupResponse = handle_record_backup;
    /// Returns the keys, grants and quotas that the caller may see.
    get_access(GetAccessRequest) -> GetAccessResponse = handle_get_access;
    /// Sets the access mode: open, observed or closed.
    set_access_mode(SetAccessModeRequest) -> SetAccessModeResponse = handle_set_access_mode;
    /// Creates an API key, and returns its secret.
    create_key(CreateKeyRequest) -> CreateKeyResponse = handle_create_key;
    /// Sets a key's user name and password for SCRAM.
    set_password(SetPasswordRequest) -> SetPasswordResponse = handle_set_password;
    /// Revokes an API key.
    revoke_key(RevokeKeyRequest) -> RevokeKeyResponse = handle_revoke_key;
    /// Grants a role.
    grant_role(GrantRoleRequest) -> GrantRoleResponse = handle_grant_role;
    /// Revokes a role.
    revoke_role(RevokeRoleRequest) -> RevokeRoleResponse = handle_revoke_role;
    /// Sets or removes the limits of a quota.
    set_quota(SetQuotaRequest) -> SetQuotaResponse = handle_set_quota;
    /// Returns the caller's name and grants.
    who_am_i(WhoAmIRequest) -> WhoAmIResponse = handle_who_am_i;
    /// Returns the grant that gives a caller a permission, if there is one.
    test_permission(TestPermissionRequest) -> TestPermissionResponse = handle_test_permission;
    /// Lists the requests that nodes have recently refused.
    list_refusals(ListRefusalsRequest) -> ListRefusalsResponse = handle_list_refusals;
    /// Creates an invitation for a new node.
    create_invitation(CreateInvitationRequest) -> CreateInvitationResponse = handle_create_invitation;
    /// Begins or finishes the change of the nodes' certificate authority.
    rotate_authority(RotateAuthorityRequest) -> RotateAuthorityResponse = handle_rotate_authority;
    /// Hides push secrets in the exports of callers who may not change them.
    restrict_push_secrets(RestrictPushSecretsRequest) -> RestrictPushSecretsResponse = handle_restrict_push_secrets;
}
