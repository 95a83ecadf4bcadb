//! The permissions that each operation needs, and how it counts against quotas.

use quorate_model::access::Permission as P;
use quorate_model::bus::BusTopic;
use quorate_model::partition::commit::Handle;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::saga::{sagas_topic, step_subscription};
use quorate_proto::v1;
use quorate_proto::v1::preview_removal_request::Target;
use quorate_proto::v1::test_filter_request::Source;

use super::Governed;
use crate::access::needs::Needs;
use crate::features::bus::engine::BusNames;
use crate::features::sagas::engine::token::Token;
use crate::log::convert::mask::is_meant;

macro_rules! governed {
    ($($message:ident $(($flag:ident))* |$request:ident, $needs:ident| $ask:expr;)*) => {
        $(impl Governed for v1::$message {

            $(const $flag: bool = true;)*

            fn ask(&self, $needs: &mut Needs<'_>) {
                let $request = self;
                $ask
            }
        })*

    };
}

governed! {
    ReadRequest (READS) (LASTS) |it, needs| needs.on(P::TopicsRead, &it.topic);
    GetMessageRequest (READS) |it, needs| needs.on_messages(P::TopicsRead, [&it.message_id]);
    TraceMessageRequest |it, needs| needs.on_messages(P::TopicsRead, [&it.message_id]);
    ListMessagesRequest (READS) |it, needs| match it.subscription.as_str() {
        "" => needs.on(P::TopicsRead, &it.topic),
        subscription => needs.on_topic_of(P::TopicsRead, subscription),
    };
    GetMessageStatusRequest |it, needs| needs.on_delivery(P::SubscriptionsGet, &it.subscription, &it.message_id);
    CancelMessageRequest |it, needs| needs.on_delivery(P::SubscriptionsConsume, &it.subscription, &it.message_id);
    PutScheduleRequest |it, needs| if let Some(schedule) = &it.schedule {
        needs.on(needs.for_schedule(P::SubscriptionsCreate, &schedule.name, Some(&schedule.topic)), &schedule.name);
        needs.on(P::TopicsPublish, &schedule.topic);
    } else {
        needs.on(P::SubscriptionsCreate, "");
    };
    GetScheduleRequest |it, needs| needs.on_schedule(P::SubscriptionsGet, &it.name);
    ListSchedulesRequest |it, needs| if !it.topic.is_empty() {
        needs.on(P::TopicsGet, &it.topic);
    };
    PauseScheduleRequest (EXEMPT) |it, needs| update_schedule(needs, &it.name);
    ResumeScheduleRequest |it, needs| update_schedule(needs, &it.name);
    // The handler publishes as the caller.
    RunScheduleRequest |it, needs| update_schedule(needs, &it.name);
    DeleteScheduleRequest |it, needs| {
        needs.on_schedule(needs.for_schedule(P::SubscriptionsDelete, &it.name, None), &it.name);
    };
    DeleteMessagesRequest |it, needs| needs.on_messages(P::TopicsErase, &it.message_ids);
    PurgeMessagesRequest |it, needs| if !is_planted(Bug::CallUnguarded) {
        needs.on(P::TopicsErase, &it.topic);
    };
    CreateTopicRequest |it, needs| needs.on(P::TopicsCreate, name(&it.topic));
    GetTopicRequest |it, needs| needs.on(P::TopicsGet, &it.name);
    ListTopicsRequest |_it, _needs| ();
    UpdateTopicRequest |it, needs| {
        needs.on(P::TopicsUpdate, name(&it.topic));
        // A shorter retention deletes messages.
        let mut fields = removing_fields(it.topic.as_ref()).into_iter();
        if fields.any(|(field, is_set)| is_meant(it.update_mask.as_ref(), field, is_set)) {
            needs.on(P::TopicsErase, name(&it.topic));
        }
    };
    CompactTopicRequest |it, needs| needs.on(P::TopicsErase, &it.name);
    FinishUpgradeRequest |_it, needs| needs.cluster(P::ClusterOperate);
    UpdateZonesRequest |_it, needs| needs.cluster(P::ClusterOperate);
    EraseClusterRequest |_it, needs| needs.cluster(P::ClusterOperate);
    GetErasureRequest |_it, needs| needs.cluster(P::ClusterGet);
    PutSchemaRequest |it, needs| needs.on(if it.validate_only { P::TopicsGet } else { P::TopicsUpdate }, &it.name);
    GetSchemaRequest |it, needs| needs.on(P::TopicsGet, &it.name);
    ListSchemasRequest |_it, _needs| ();
    DeleteSchemaRequest |it, needs| needs.on(P::TopicsDelete, &it.name);
    SetTopicSchemaRequest |it, needs| {
        needs.on(P::TopicsUpdate, &it.topic);
        it.schema.iter().for_each(|schema| needs.on(P::TopicsGet, &schema.name));
    };
    GetValueRequest (READS) |it, needs| needs.on(P::TopicsRead, &it.store);
    PutValueRequest (PUBLISHES) |it, needs| needs.on(P::TopicsPublish, &it.store);
    DeleteValueRequest (PUBLISHES) (FREES) |it, needs| needs.on(P::TopicsPublish, &it.store);
    // Each of its operations is admitted as a single call.
    BatchValuesRequest (EXEMPT) |_it, _needs| ();
    ListValuesRequest (READS) |it, needs| needs.on(P::TopicsRead, &it.store);
    WatchValuesRequest (READS) (LASTS) |it, needs| needs.on(P::TopicsRead, &it.store);
    DeleteTopicRequest |it, needs| needs.on(P::TopicsDelete, &it.name);
    CreateSubscriptionRequest |it, needs| {
        let subscription = it.subscription.clone().unwrap_or_default();
        needs.on(P::SubscriptionsCreate, &subscription.name);
        needs.on(P::TopicsRead, &subscription.topic);
        dead_letters(needs, &subscription);
        destinations(needs, &subscription);
    };
    GetSubscriptionRequest |it, needs| needs.on_attached(P::SubscriptionsGet, &it.name);
    ListSubscriptionsRequest |it, needs| if !it.topic.is_empty() {
        needs.on(P::TopicsGet, &it.topic);
    };
    UpdateSubscriptionRequest |it, needs| {
        let subscription = it.subscription.clone().unwrap_or_default();
        needs.on(P::SubscriptionsUpdate, &subscription.name);
        if it.adopt {
            needs.on_uses_of(&subscription.name);
        }
        // A caller who sets a filter can learn the content of messages by watching which of them match. So that needs
        // the permission to read the topic.
        if is_meant(it.update_mask.as_ref(), "filter", !subscription.filter.is_empty()) {
            needs.on_topic_of(P::TopicsRead, &subscription.name);
        }
        if is_meant(it.update_mask.as_ref(), "dead_letter_policy", true) {
            dead_letters(needs, &subscription);
        }
        if subscription.route.is_some() {
            needs.on_topic_of(P::TopicsRead, &subscription.name);
            destinations(needs, &subscription);
        }
    };
    DeleteSubscriptionRequest |it, needs| needs.on_attached(P::SubscriptionsDelete, &it.name);
    PauseSubscriptionRequest (EXEMPT) |it, needs| needs.on(P::SubscriptionsUpdate, &it.name);
    ResumeSubscriptionRequest |it, needs| needs.on(P::SubscriptionsUpdate, &it.name);
    // The handler also requires the permission to read the dead-letter topic.
    RedriveDeadLettersRequest |it, needs| needs.on_unless_member(P::SubscriptionsSeek, &it.name);
    SeekSubscriptionRequest |it, needs| needs.on(P::SubscriptionsSeek, &it.name);
    SnapshotSubscriptionRequest |it, needs| needs.on(P::SubscriptionsGet, &it.name);
    PreviewRemovalRequest |it, needs| match &it.target {
        Some(Target::Subscription(name)) => needs.on_attached(P::SubscriptionsGet, name),
        Some(Target::Topic(name)) => needs.on(P::TopicsGet, name),
        None => needs.on(P::TopicsGet, ""),
    };
    TestFilterRequest |it, needs| match &it.source {
        Some(Source::Subscription(name)) => needs.on_topic_of(P::TopicsRead, name),
        Some(Source::Topic(name)) => needs.on(P::TopicsRead, name),
        None => {}
    };
    TestRouteRequest (READS) |it, needs| {
        needs.on(P::TopicsRead, &it.topic);
        it.route.iter().flat_map(|route| &route.to).for_each(|to| needs.on(P::TopicsGet, &to.topic));
    };
    // The handler charges each topic for its own messages.
    CommitTransactionRequest |it, needs| {
        it.messages.iter().for_each(|message| needs.on(P::TopicsPublish, &message.topic));
        if !it.ack_ids.is_empty() {
            needs.on(P::SubscriptionsConsume, &it.subscription);
        }
        if let Some(hold) = it.hold.as_ref().filter(|hold| !hold.check_topic.is_empty()) {
            needs.on(P::TopicsPublish, &hold.check_topic);
        }
    };
    // Each of its transactions is admitted as a CommitTransaction.
    BatchCommitTransactionsRequest (EXEMPT) |_it, _needs| ();
    // Each of its requests is admitted as a SendRequest.
    BatchSendRequestsRequest (EXEMPT) |_it, _needs| ();
    DecideTransactionRequest |it, needs| if let Some(handle) = Handle::parse(&it.handle) {
        handle.topics.iter().for_each(|topic| needs.on(P::TopicsPublish, topic.as_str()));
    };
    ListTransactionsRequest |it, needs| match it.topic.as_str() {
        "" => needs.cluster(P::ClusterGet),
        topic => needs.on(P::TopicsUpdate, topic),
    };
    AppendToStreamRequest (PUBLISHES) |it, needs| needs.on(P::TopicsPublish, &it.topic);
    ReadStreamRequest (READS) |it, needs| needs.on(P::TopicsRead, &it.topic);
    // The handler requires the permissions for what it creates or changes.
    JoinBusRequest |it, needs| on_bus(needs, it);
    StartSagaRequest (PUBLISHES) |it, needs| on_sagas(needs, &[P::TopicsPublish], &it.bus);
    // The handlers charge the deliveries and the claims.
    PollSagaStepsRequest |it, needs| on_step(needs, &it.bus, &it.step);
    TakeSagaStepRequest |it, needs| on_token(needs, &it.bus, &it.token);
    // Quotas don't apply, because a refused report would turn a success into a failed attempt.
    ReportSagaStepRequest (EXEMPT) |it, needs| on_token(needs, &it.bus, &it.token);
    GetSagaRequest (READS) |it, needs| on_sagas(needs, &[P::TopicsRead], &it.bus);
    ListSagasRequest (READS) |it, needs| on_sagas(needs, &[P::TopicsRead], &it.bus);
    RetrySagaRequest (READS) |it, needs| on_sagas(needs, &[P::TopicsRead, P::TopicsPublish], &it.bus);
    SkipSagaStepRequest (READS) |it, needs| on_sagas(needs, &[P::TopicsRead, P::TopicsPublish], &it.bus);
    DeleteStreamRequest |it, needs| needs.on(P::TopicsErase, &it.topic);
    ReadBlobRequest (READS) (LASTS) |it, needs| match it.subscription.as_str() {
        "" => needs.on_messages(P::TopicsRead, [&it.message_id]),
        subscription => needs.on(P::SubscriptionsConsume, subscription),
    };
    GatherRepliesRequest (SENDS) (READS) |it, needs| needs.on(P::TopicsPublish, &it.name);
    SendRequestRequest (SENDS) (READS) |it, needs| needs.on(P::TopicsPublish, &it.name);
    GetClusterRequest (WHILE_DRAINING) |_it, _needs| ();
    WatchClusterRequest |_it, _needs| ();
    GetStatusRequest (WHILE_DRAINING) |_it, needs| needs.cluster(P::ClusterGet);
    GetMetricsRequest (WHILE_DRAINING) |_it, needs| needs.cluster(P::ClusterGet);
    // These four responses only include what the caller may see.
    ListTopicSummariesRequest |_it, _needs| ();
    ListSubscriptionSummariesRequest |_it, _needs| ();
    GetHistoryRequest |it, needs| match &it.scope {
        Some(v1::get_history_request::Scope::Topic(name)) => needs.on(P::TopicsGet, name),
        Some(v1::get_history_request::Scope::Subscription(name)) => needs.on_attached(P::SubscriptionsGet, name),
        None => {}
    };
    DiagnoseRequest |it, needs| if !it.subscription.is_empty() {
        needs.on_attached(P::SubscriptionsGet, &it.subscription);
    };
    DecodeMessagesRequest (READS) |it, needs| needs.on(P::TopicsRead, &it.topic);
    ExportMetadataRequest |it, needs| {
        export(needs);
        if it.with_access {
            needs.cluster(P::AccessChange);
        }
    };
    ExportPartitionRequest (READS) |_it, needs| export(needs);
    ImportMetadataRequest |_it, needs| needs.cluster(P::ClusterImport);
    ImportPartitionRequest |_it, needs| needs.cluster(P::ClusterImport);
    ExportGroupOffsetsRequest (READS) |_it, needs| export(needs);
    ImportGroupOffsetsRequest |_it, needs| needs.cluster(P::ClusterImport);
    ExportBlobRequest (READS) |_it, needs| export(needs);
    ImportBlobRequest |_it, needs| needs.cluster(P::ClusterImport);
    // The response only includes what the caller may see.
    ListConsumerGroupsRequest |_it, _needs| ();
    GetConsumerGroupRequest |it, needs| needs.on(P::SubscriptionsGet, &it.name);
    SetConsumerGroupOffsetsRequest |it, needs| {
        needs.on(P::SubscriptionsSeek, &it.name);
        let topics: std::collections::BTreeSet<_> = it.positions.iter().map(|position| &position.topic).collect();
        topics.into_iter().for_each(|topic| needs.on(P::TopicsRead, topic));
    };
    DeleteConsumerGroupRequest |it, needs| needs.on(P::SubscriptionsDelete, &it.name);
    RecordBackupRequest |_it, needs| needs.cluster(P::ClusterOperate);
    PlanMovesRequest (WHILE_DRAINING) |_it, needs| needs.cluster(P::ClusterGet);
    TransferLeaderRequest |_it, needs| needs.cluster(P::ClusterOperate);
    VerifyClusterRequest |_it, needs| needs.cluster(P::ClusterOperate);
    DeleteDivergedCopiesRequest |_it, needs| needs.cluster(P::ClusterOperate);
    MoveReplicaRequest |_it, needs| needs.cluster(P::ClusterOperate);
    DrainNodeRequest |_it, needs| needs.cluster(P::ClusterOperate);
    RemoveNodeRequest |_it, needs| needs.cluster(P::ClusterOperate);
    // The response only includes what the caller may change.
    GetAccessRequest |_it, _needs| ();
    SetAccessModeRequest (EXEMPT) |_it, needs| needs.cluster(P::AccessChange);
    CreateKeyRequest |it, needs| needs.on(P::AccessGrant, &it.name);
    SetPasswordRequest |it, needs| {
        needs.on(P::AccessGrant, &it.name);
        if !it.user.is_empty() {
            needs.on(P::AccessGrant, &it.user);
        }
    };
    CreateInvitationRequest |_it, needs| needs.cluster(P::AccessChange);
    RotateAuthorityRequest |_it, needs| needs.cluster(P::AccessChange);
    RevokeKeyRequest (EXEMPT) |it, needs| needs.on(P::AccessGrant, &it.name);
    // The metadata group authorizes changes of grants itself.
    GrantRoleRequest |it, needs| {
        needs.on(P::AccessGrant, it.grant.as_ref().map(|grant| grant.pattern.as_str()).unwrap_or_default());
    };
    RevokeRoleRequest |_it, _needs| ();
    WhoAmIRequest |_it, _needs| ();
    TestPermissionRequest |it, needs| if !it.caller.is_empty() {
        needs.on(P::AccessGrant, &it.name);
    };
    SetQuotaRequest (EXEMPT) |_it, needs| needs.cluster(P::AccessChange);
    ListRefusalsRequest |_it, needs| needs.cluster(P::AccessGet);
}

/// An export needs permissions for the whole cluster, because it shows deleted messages, and pending transactions for
/// any topic.
fn export(needs: &mut Needs<'_>) {
    needs.cluster(P::ClusterGet);
    needs.cluster(P::TopicsRead);
}

fn update_schedule(needs: &mut Needs<'_>, schedule: &str) {
    needs.on(needs.for_schedule(P::SubscriptionsUpdate, schedule, None), schedule);
}

fn name(topic: &Option<v1::Topic>) -> &str {
    topic.as_ref().map(|topic| topic.name.as_str()).unwrap_or_default()
}

/// The broker publishes dead letters on the caller's behalf, so the caller needs permission to publish to that topic.
fn dead_letters(needs: &mut Needs<'_>, subscription: &v1::Subscription) {
    if let Some(policy) = &subscription.dead_letter_policy {
        needs.on(P::TopicsPublish, &policy.topic);
    }
}

/// The broker publishes routed messages on the caller's behalf, so the caller needs permission to publish to the
/// destinations.
fn destinations(needs: &mut Needs<'_>, subscription: &v1::Subscription) {
    let to = subscription.route.iter().flat_map(|route| &route.to);
    to.for_each(|to| needs.on(P::TopicsPublish, &to.topic));
}

/// Asks for the permissions of one use of a bus. The handler rejects invalid names.
fn on_bus(needs: &mut Needs<'_>, request: &v1::JoinBusRequest) {
    let Ok(names) = BusNames::of(request) else { return };
    match &names.subscription {
        Some(subscription) if !names.is_sender() => needs.on(P::SubscriptionsConsume, subscription.name.as_str()),
        _ => needs.on(P::TopicsPublish, &names.topic.name_in(&request.bus)),
    }
    if request.has_result {
        let store = BusTopic::Results.name_in(&request.bus);
        needs.on(P::TopicsPublish, &store);
        needs.on(P::TopicsRead, &store);
    }
}

/// Asks for permissions on the sagas of a bus.
fn on_sagas(needs: &mut Needs<'_>, permissions: &[P], bus: &str) {
    permissions.iter().for_each(|permission| needs.on(*permission, &sagas_topic(bus)));
}

/// Asks for the permissions of a worker. The handler rejects an invalid step.
fn on_step(needs: &mut Needs<'_>, bus: &str, step: &str) {
    if let Some(Ok(subscription)) = step_subscription(bus, step) {
        needs.on(P::SubscriptionsConsume, subscription.as_str());
    }
    on_sagas(needs, &[P::TopicsPublish], bus);
}

/// Asks for the permissions of the worker that takes or reports an attempt.
pub(crate) fn on_token(needs: &mut Needs<'_>, bus: &str, token: &str) {
    on_step(needs, bus, Token::parse(token).map_or("", |token| token.step));
}

/// The fields whose change may remove messages, and whether each is set.
pub(crate) fn removing_fields(topic: Option<&v1::Topic>) -> [(&'static str, bool); 5] {
    let has = |is_set: fn(&v1::Topic) -> bool| topic.is_some_and(is_set);
    [
        ("retention", has(|it| it.retention.is_some())),
        ("queue", has(|it| it.queue)),
        ("acknowledged_retention", has(|it| it.acknowledged_retention.is_some())),
        ("compaction", has(|it| it.compaction.is_some())),
        ("unhandled", has(|it| !it.unhandled.is_empty())),
    ]
}
