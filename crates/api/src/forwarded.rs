//! The RPCs that only call the method of [`Session`] with the same name.

use quorate_broker::grpc::{self, Responses};
use quorate_broker::{Session, service};
use quorate_proto::v1::access_service_server::AccessService;
use quorate_proto::v1::archive_service_server::ArchiveService;
use quorate_proto::v1::blob_service_server::BlobService;
use quorate_proto::v1::bus_service_server::BusService;
use quorate_proto::v1::cluster_service_server::ClusterService;
use quorate_proto::v1::consumer_group_service_server::ConsumerGroupService;
use quorate_proto::v1::diagnostics_service_server::DiagnosticsService;
use quorate_proto::v1::key_value_service_server::KeyValueService;
use quorate_proto::v1::message_service_server::MessageService;
use quorate_proto::v1::reader_service_server::ReaderService;
use quorate_proto::v1::request_service_server::RequestService;
use quorate_proto::v1::saga_service_server::SagaService;
use quorate_proto::v1::schedule_service_server::ScheduleService;
use quorate_proto::v1::schema_service_server::SchemaService;
use quorate_proto::v1::stream_service_server::StreamService;
use quorate_proto::v1::subscription_service_server::SubscriptionService;
use quorate_proto::v1::topic_service_server::TopicService;
use quorate_proto::v1::transaction_service_server::TransactionService;
use quorate_proto::v1::{self};
use tonic::{Request, Response, Status, Streaming};

use crate::Api;

/// Implements a gRPC service. Each line has the method, the RPC's name in metrics, and its request and response types.
/// `streaming` lists the RPCs whose response is a stream, and `others` holds methods that are written by hand.
macro_rules! forward {
    ($service:ident { $($method:ident $rpc:literal ($request:ident) -> $response:ident;)* }
     $(streaming { $($stream:ident $opener:ident $name:literal ($opening:ident) -> $item:ident;)* })?
     $(others { $($others:tt)* })?) => {
        service!(impl $service for Api {
            $($(type $stream = Responses<v1::$item>;)*)?
            $($($others)*)?

            $(async fn $method(&self, request: Request<v1::$request>) -> Result<Response<v1::$response>, Status> {
                let work = |session: Session, request| async move { session.$method(request).await };
                grpc::unary(&self.broker, $rpc, request, work).await
            })*

            $($(async fn $opener(
                &self,
                request: Request<v1::$opening>,
            ) -> Result<Response<Responses<v1::$item>>, Status> {
                let open = |session: Session, request| async move { session.$opener(request).await };
                grpc::streaming(&self.broker, $name, request, open).await
            })*)?
        });
    };
}

forward! {
    AccessService {
        get_access "GetAccess" (GetAccessRequest) -> GetAccessResponse;
        set_access_mode "SetAccessMode" (SetAccessModeRequest) -> SetAccessModeResponse;
        create_key "CreateKey" (CreateKeyRequest) -> CreateKeyResponse;
        set_password "SetPassword" (SetPasswordRequest) -> SetPasswordResponse;
        revoke_key "RevokeKey" (RevokeKeyRequest) -> RevokeKeyResponse;
        grant_role "GrantRole" (GrantRoleRequest) -> GrantRoleResponse;
        revoke_role "RevokeRole" (RevokeRoleRequest) -> RevokeRoleResponse;
        set_quota "SetQuota" (SetQuotaRequest) -> SetQuotaResponse;
        create_invitation "CreateInvitation" (CreateInvitationRequest) -> CreateInvitationResponse;
        rotate_authority "RotateAuthority" (RotateAuthorityRequest) -> RotateAuthorityResponse;
        who_am_i "WhoAmI" (WhoAmIRequest) -> WhoAmIResponse;
        test_permission "TestPermission" (TestPermissionRequest) -> TestPermissionResponse;
        list_refusals "ListRefusals" (ListRefusalsRequest) -> ListRefusalsResponse;
    }
}

forward! {
    ArchiveService {
        export_metadata "ExportMetadata" (ExportMetadataRequest) -> ExportMetadataResponse;
        export_partition "ExportPartition" (ExportPartitionRequest) -> ExportPartitionResponse;
        import_metadata "ImportMetadata" (ImportMetadataRequest) -> ImportMetadataResponse;
        import_partition "ImportPartition" (ImportPartitionRequest) -> ImportPartitionResponse;
        export_group_offsets "ExportGroupOffsets" (ExportGroupOffsetsRequest) -> ExportGroupOffsetsResponse;
        import_group_offsets "ImportGroupOffsets" (ImportGroupOffsetsRequest) -> ImportGroupOffsetsResponse;
        export_blob "ExportBlob" (ExportBlobRequest) -> ExportBlobResponse;
        import_blob "ImportBlob" (ImportBlobRequest) -> ImportBlobResponse;
        record_backup "RecordBackup" (RecordBackupRequest) -> RecordBackupResponse;
    }
}

forward! {
    BlobService {
    }
    streaming {
        ReadBlobStream read_blob "ReadBlob" (ReadBlobRequest) -> ReadBlobResponse;
    }
    others {
        type PublishBlobStream = Responses<v1::PublishBlobResponse>;

        async fn publish_blob(
            &self,
            request: Request<Streaming<v1::PublishBlobRequest>>,
        ) -> Result<Response<Responses<v1::PublishBlobResponse>>, Status> {
            let open = |session: Session, requests| async move { Ok(session.publish_blob(requests)) };
            grpc::duplex(&self.broker, "PublishBlob", request, open).await
        }
    }
}

forward! {
    ClusterService {
        get_cluster "GetCluster" (GetClusterRequest) -> GetClusterResponse;
        transfer_leader "TransferLeader" (TransferLeaderRequest) -> TransferLeaderResponse;
        get_status "GetStatus" (GetStatusRequest) -> GetStatusResponse;
        move_replica "MoveReplica" (MoveReplicaRequest) -> MoveReplicaResponse;
        plan_moves "PlanMoves" (PlanMovesRequest) -> PlanMovesResponse;
        verify_cluster "VerifyCluster" (VerifyClusterRequest) -> VerifyClusterResponse;
        delete_diverged_copies "DeleteDivergedCopies" (DeleteDivergedCopiesRequest) -> DeleteDivergedCopiesResponse;
        finish_upgrade "FinishUpgrade" (FinishUpgradeRequest) -> FinishUpgradeResponse;
        update_zones "UpdateZones" (UpdateZonesRequest) -> UpdateZonesResponse;
        erase_cluster "EraseCluster" (EraseClusterRequest) -> EraseClusterResponse;
        get_erasure "GetErasure" (GetErasureRequest) -> GetErasureResponse;
        drain_node "DrainNode" (DrainNodeRequest) -> DrainNodeResponse;
        remove_node "RemoveNode" (RemoveNodeRequest) -> RemoveNodeResponse;
    }
    streaming {
        WatchClusterStream watch_cluster "WatchCluster" (WatchClusterRequest) -> WatchClusterResponse;
    }
}

forward! {
    ConsumerGroupService {
        list_consumer_groups "ListConsumerGroups" (ListConsumerGroupsRequest) -> ListConsumerGroupsResponse;
        get_consumer_group "GetConsumerGroup" (GetConsumerGroupRequest) -> GetConsumerGroupResponse;
        set_consumer_group_offsets "SetConsumerGroupOffsets" (SetConsumerGroupOffsetsRequest)
            -> SetConsumerGroupOffsetsResponse;
        delete_consumer_group "DeleteConsumerGroup" (DeleteConsumerGroupRequest) -> DeleteConsumerGroupResponse;
    }
}

forward! {
    DiagnosticsService {
        get_metrics "GetMetrics" (GetMetricsRequest) -> GetMetricsResponse;
        list_topic_summaries "ListTopicSummaries" (ListTopicSummariesRequest) -> ListTopicSummariesResponse;
        list_subscription_summaries "ListSubscriptionSummaries" (ListSubscriptionSummariesRequest)
            -> ListSubscriptionSummariesResponse;
        get_history "GetHistory" (GetHistoryRequest) -> GetHistoryResponse;
        diagnose "Diagnose" (DiagnoseRequest) -> DiagnoseResponse;
    }
}

forward! {
    SchemaService {
        put_schema "PutSchema" (PutSchemaRequest) -> PutSchemaResponse;
        get_schema "GetSchema" (GetSchemaRequest) -> GetSchemaResponse;
        list_schemas "ListSchemas" (ListSchemasRequest) -> ListSchemasResponse;
        delete_schema "DeleteSchema" (DeleteSchemaRequest) -> DeleteSchemaResponse;
        set_topic_schema "SetTopicSchema" (SetTopicSchemaRequest) -> SetTopicSchemaResponse;
    }
}

forward! {
    KeyValueService {
        get_value "GetValue" (GetValueRequest) -> GetValueResponse;
        put_value "PutValue" (PutValueRequest) -> PutValueResponse;
        delete_value "DeleteValue" (DeleteValueRequest) -> DeleteValueResponse;
        list_values "ListValues" (ListValuesRequest) -> ListValuesResponse;
    }
    streaming {
        BatchValuesStream batch_values "BatchValues" (BatchValuesRequest) -> BatchValuesResponse;
        WatchValuesStream watch_values "WatchValues" (WatchValuesRequest) -> WatchValuesResponse;
    }
}

forward! {
    MessageService {
        get_message "GetMessage" (GetMessageRequest) -> GetMessageResponse;
        trace_message "TraceMessage" (TraceMessageRequest) -> TraceMessageResponse;
        list_messages "ListMessages" (ListMessagesRequest) -> ListMessagesResponse;
        delete_messages "DeleteMessages" (DeleteMessagesRequest) -> DeleteMessagesResponse;
        purge_messages "PurgeMessages" (PurgeMessagesRequest) -> PurgeMessagesResponse;
        get_message_status "GetMessageStatus" (GetMessageStatusRequest) -> GetMessageStatusResponse;
        cancel_message "CancelMessage" (CancelMessageRequest) -> CancelMessageResponse;
    }
    others {
        type WatchMessagesStream = Responses<v1::WatchMessagesResponse>;

        async fn watch_messages(
            &self,
            request: Request<Streaming<v1::WatchMessagesRequest>>,
        ) -> Result<Response<Responses<v1::WatchMessagesResponse>>, Status> {
            let open = |session: Session, requests| async move { Ok(session.watch_messages(requests)) };
            grpc::duplex(&self.broker, "WatchMessages", request, open).await
        }
    }
}

forward! {
    ScheduleService {
        put_schedule "PutSchedule" (PutScheduleRequest) -> PutScheduleResponse;
        get_schedule "GetSchedule" (GetScheduleRequest) -> GetScheduleResponse;
        list_schedules "ListSchedules" (ListSchedulesRequest) -> ListSchedulesResponse;
        pause_schedule "PauseSchedule" (PauseScheduleRequest) -> PauseScheduleResponse;
        resume_schedule "ResumeSchedule" (ResumeScheduleRequest) -> ResumeScheduleResponse;
        run_schedule "RunSchedule" (RunScheduleRequest) -> RunScheduleResponse;
        delete_schedule "DeleteSchedule" (DeleteScheduleRequest) -> DeleteScheduleResponse;
    }
}

forward! {
    ReaderService {
    }
    streaming {
        ReadStream read "Read" (ReadRequest) -> ReadResponse;
    }
}

forward! {
    RequestService {
        send_request "SendRequest" (SendRequestRequest) -> SendRequestResponse;
        gather_replies "GatherReplies" (GatherRepliesRequest) -> GatherRepliesResponse;
    }
    streaming {
        BatchSendRequestsStream batch_send_requests "BatchSendRequests" (BatchSendRequestsRequest)
            -> BatchSendRequestsResponse;
    }
    others {
        type ReplyStream = Responses<v1::ReplyResponse>;

        async fn reply(
            &self,
            request: Request<Streaming<v1::ReplyRequest>>,
        ) -> Result<Response<Responses<v1::ReplyResponse>>, Status> {
            let open = |session: Session, requests| async move { session.reply(requests).await };
            grpc::duplex(&self.broker, "Reply", request, open).await
        }
    }
}

forward! {
    BusService {
        join_bus "JoinBus" (JoinBusRequest) -> JoinBusResponse;
    }
}

forward! {
    SagaService {
        start_saga "StartSaga" (StartSagaRequest) -> StartSagaResponse;
        poll_saga_steps "PollSagaSteps" (PollSagaStepsRequest) -> PollSagaStepsResponse;
        take_saga_step "TakeSagaStep" (TakeSagaStepRequest) -> TakeSagaStepResponse;
        report_saga_step "ReportSagaStep" (ReportSagaStepRequest) -> ReportSagaStepResponse;
        get_saga "GetSaga" (GetSagaRequest) -> GetSagaResponse;
        list_sagas "ListSagas" (ListSagasRequest) -> ListSagasResponse;
        retry_saga "RetrySaga" (RetrySagaRequest) -> RetrySagaResponse;
        skip_saga_step "SkipSagaStep" (SkipSagaStepRequest) -> SkipSagaStepResponse;
    }
}

forward! {
    StreamService {
        append_to_stream "AppendToStream" (AppendToStreamRequest) -> AppendToStreamResponse;
        delete_stream "DeleteStream" (DeleteStreamRequest) -> DeleteStreamResponse;
        read_stream "ReadStream" (ReadStreamRequest) -> ReadStreamResponse;
    }
}

forward! {
    SubscriptionService {
        create_subscription "CreateSubscription" (CreateSubscriptionRequest) -> CreateSubscriptionResponse;
        get_subscription "GetSubscription" (GetSubscriptionRequest) -> GetSubscriptionResponse;
        list_subscriptions "ListSubscriptions" (ListSubscriptionsRequest) -> ListSubscriptionsResponse;
        update_subscription "UpdateSubscription" (UpdateSubscriptionRequest) -> UpdateSubscriptionResponse;
        delete_subscription "DeleteSubscription" (DeleteSubscriptionRequest) -> DeleteSubscriptionResponse;
        pause_subscription "PauseSubscription" (PauseSubscriptionRequest) -> PauseSubscriptionResponse;
        resume_subscription "ResumeSubscription" (ResumeSubscriptionRequest) -> ResumeSubscriptionResponse;
        redrive_dead_letters "RedriveDeadLetters" (RedriveDeadLettersRequest) -> RedriveDeadLettersResponse;
        seek_subscription "SeekSubscription" (SeekSubscriptionRequest) -> SeekSubscriptionResponse;
        preview_removal "PreviewRemoval" (PreviewRemovalRequest) -> PreviewRemovalResponse;
        snapshot_subscription "SnapshotSubscription" (SnapshotSubscriptionRequest) -> SnapshotSubscriptionResponse;
        test_filter "TestFilter" (TestFilterRequest) -> TestFilterResponse;
        test_route "TestRoute" (TestRouteRequest) -> TestRouteResponse;
    }
}

forward! {
    TopicService {
        create_topic "CreateTopic" (CreateTopicRequest) -> CreateTopicResponse;
        get_topic "GetTopic" (GetTopicRequest) -> GetTopicResponse;
        list_topics "ListTopics" (ListTopicsRequest) -> ListTopicsResponse;
        update_topic "UpdateTopic" (UpdateTopicRequest) -> UpdateTopicResponse;
        delete_topic "DeleteTopic" (DeleteTopicRequest) -> DeleteTopicResponse;
        compact_topic "CompactTopic" (CompactTopicRequest) -> CompactTopicResponse;
    }
}

forward! {
    TransactionService {
        commit_transaction "CommitTransaction" (CommitTransactionRequest) -> CommitTransactionResponse;
        decide_transaction "DecideTransaction" (DecideTransactionRequest) -> DecideTransactionResponse;
        list_transactions "ListTransactions" (ListTransactionsRequest) -> ListTransactionsResponse;
    }
    streaming {
        BatchCommitTransactionsStream batch_commit_transactions "BatchCommitTransactions" (BatchCommitTransactionsRequest)
            -> BatchCommitTransactionsResponse;
    }
}
