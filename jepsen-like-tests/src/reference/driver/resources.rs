//! The calls that create, change and delete topics, subscriptions, schedules, groups and grants.

use std::collections::BTreeMap;
use std::time::Duration;

use prost_types::FieldMask;
use quorate_proto::v1 as pb;
use tokio::time::sleep;

use super::connection::Refusal;
use super::publishing::{message_of, timestamp};
use super::push::url_of;
use super::{DONE, Driver, Reply};
use crate::reference::mismatch::Mismatch;
use crate::reference::model::{
    Answer, BACKOFF_MS, MINUTE_MS, Marker, Model, SCHEDULE_INTERVAL_MS, Subscription, TopicSettings,
};
use crate::reference::operations::{
    Caller, Consumer, Filter, IntervalStart, LogEnd, MessageOptions, Name, Resource, Role, SubscriptionChange,
    SubscriptionOptions, TopicChange, TopicName, Unhandled,
};
use crate::reference::run::NOTICE_TIME;

/// No lease expires during a sequence, unless a step shortens it.
pub(super) const ACK_DEADLINE_MS: u64 = 3_600_000;

pub(super) fn duration(ms: u64) -> prost_types::Duration {
    Duration::from_millis(ms).try_into().unwrap_or_default()
}

fn labels(marker: &Marker) -> BTreeMap<String, String> {
    BTreeMap::from([("marker".to_owned(), marker.0.clone())])
}

/// The mask of the fields that are paired with `true`.
fn mask(fields: &[(&str, bool)]) -> Option<FieldMask> {
    let changed = fields.iter().filter(|(_, is_changed)| *is_changed);
    Some(FieldMask { paths: changed.map(|(field, _)| (*field).to_owned()).collect() })
}

fn position(end: LogEnd) -> pb::Position {
    let position = match end {
        LogEnd::Earliest => pb::position::Position::Earliest(pb::position::Earliest {}),
        LogEnd::Latest => pb::position::Position::Latest(pb::position::Latest {}),
    };
    pb::Position { position: Some(position) }
}

/// A topic as the API shows it.
pub(crate) fn expected_topic(name: TopicName, settings: TopicSettings, partitions: u32, label: &Marker) -> pb::Topic {
    pb::Topic {
        name: name.to_string(),
        partitions: Some(partitions),
        labels: labels(label),
        keyed: settings.is_keyed,
        queue: settings.is_queue,
        unhandled: if settings.unhandled == Unhandled::Drop { "drop" } else { "keep" }.to_owned(),
        retention: Some(pb::Retention {
            age: settings.age_ms.map(duration),
            bytes: None,
            messages: settings.max_messages,
        }),
        acknowledged_retention: settings.acknowledged_ms.map(duration),
        compaction: settings.is_compacted.then(pb::Compaction::default),
        local_retention: settings.is_tiered.then(|| pb::LocalRetention { age: Some(duration(600_000)), bytes: None }),
        ..Default::default()
    }
}

/// A topic with only the fields that a change sets, so that the broker's defaults are compared too.
fn changed_topic(name: TopicName, settings: TopicSettings, change: TopicChange, label: &Marker) -> pb::Topic {
    let whole = expected_topic(name, settings, 1, label);
    pb::Topic {
        partitions: change.partitions,
        retention: whole.retention.filter(|_| change.age_minutes.or(change.max_messages).is_some()),
        acknowledged_retention: whole
            .acknowledged_retention
            .filter(|_| change.acknowledged_minutes.is_some_and(|it| it > 0)),
        unhandled: change.unhandled.map(|unhandled| unhandled.to_string()).unwrap_or_default(),
        ..whole
    }
}

fn filter_text(filter: Filter) -> String {
    let text = match filter {
        Filter::None => "",
        Filter::IsA => r#"attributes.kind == "a""#,
        Filter::IsB => r#"attributes.kind == "b""#,
        Filter::HasA => r#""kind" in attributes && attributes.kind == "a""#,
        Filter::HasKind => r#""kind" in attributes"#,
        Filter::FailsForB => r#"attributes.kind == "a" || int(attributes.kind) > 0"#,
    };
    text.to_owned()
}

/// A subscription with the fields of a change. The others have the values of a new subscription.
fn changed_subscription(name: Name, change: SubscriptionChange) -> pb::Subscription {
    let backoff = match change.backoff {
        Some(true) => pb::retry_policy::Backoff::Fixed(pb::retry_policy::Fixed { pause: Some(duration(BACKOFF_MS)) }),
        _ => pb::retry_policy::Backoff::Immediate(pb::retry_policy::Immediate {}),
    };
    let route = change.route_to.map(|to| pb::Route {
        to: vec![pb::RouteDestination { topic: to.to_string(), weight: 1 }],
        strategy: pb::RouteStrategy::First.into(),
        set_attributes: change
            .transforms
            .then(|| ("copy".to_owned(), "attributes.kind".to_owned()))
            .into_iter()
            .collect(),
        ..Default::default()
    });
    let policy =
        |topic: TopicName| pb::DeadLetterPolicy { topic: topic.to_string(), max_delivery_attempts: change.attempts };
    pb::Subscription {
        name: name.to_string(),
        filter: filter_text(change.filter.unwrap_or(Filter::None)),
        retry_policy: Some(pb::RetryPolicy { backoff: Some(backoff) }),
        dead_letter_policy: change.attempts.and(change.dead_letters).map(policy),
        route,
        ..Default::default()
    }
}

/// The settings of a subscription as the API shows them.
pub(crate) fn expected_subscription(subscription: &Subscription) -> pb::Subscription {
    let change = SubscriptionChange {
        filter: Some(subscription.filter),
        backoff: Some(subscription.has_backoff),
        attempts: subscription.dead_letters.map(|policy| policy.attempts),
        dead_letters: subscription.dead_letters.map(|policy| policy.topic),
        route_to: subscription.route.map(|route| route.to),
        transforms: subscription.route.is_some_and(|route| route.transforms),
    };
    pb::Subscription {
        topic: subscription.topic.to_string(),
        labels: labels(&subscription.label),
        paused: subscription.is_paused,
        ..changed_subscription(subscription.name, change)
    }
}

impl Driver {
    async fn done(&self, rpc: &str, request: impl prost::Message) -> Result<Reply, Refusal> {
        self.connection.send(rpc, request).await.map(|()| DONE)
    }

    pub(super) async fn create_topic(
        &self,
        name: TopicName,
        is_keyed: bool,
        change: TopicChange,
        model: &Model,
    ) -> Result<Reply, Refusal> {
        let settings = TopicSettings::initial(is_keyed).changed(change);
        let topic = Some(changed_topic(name, settings, change, &model.next_marker(0)));
        self.done("TopicService/CreateTopic", pb::CreateTopicRequest { topic, ..Default::default() }).await
    }

    pub(super) async fn update_topic(
        &self,
        name: TopicName,
        change: TopicChange,
        model: &Model,
    ) -> Result<Reply, Refusal> {
        let old = model.topics.get(&name).map_or(TopicSettings::initial(false), |topic| topic.settings);
        let topic = pb::Topic {
            labels: BTreeMap::new(),
            ..changed_topic(name, old.changed(change), change, &Marker::default())
        };
        let update_mask = mask(&[
            ("partitions", change.partitions.is_some()),
            ("queue", change.queue.is_some()),
            ("compaction", change.compact.is_some()),
            ("local_retention", change.tiered.is_some()),
            ("unhandled", change.unhandled.is_some()),
            ("retention", change.age_minutes.or(change.max_messages).is_some()),
            ("acknowledged_retention", change.acknowledged_minutes.is_some()),
        ]);
        let request = pb::UpdateTopicRequest { topic: Some(topic), update_mask, force: true, ..Default::default() };
        self.done("TopicService/UpdateTopic", request).await
    }

    pub(super) async fn compact(&self, topic: TopicName) -> Result<Reply, Refusal> {
        self.done("TopicService/CompactTopic", pb::CompactTopicRequest { name: topic.to_string() }).await
    }

    pub(super) async fn delete_topic(&self, topic: TopicName) -> Result<Reply, Refusal> {
        self.done("TopicService/DeleteTopic", pb::DeleteTopicRequest { name: topic.to_string(), ..Default::default() })
            .await
    }

    pub(super) async fn create_subscription(
        &mut self,
        name: Name,
        topic: TopicName,
        options: SubscriptionOptions,
        change: SubscriptionChange,
        model: &Model,
    ) -> Result<Reply, Refusal> {
        let push = pb::PushConfig {
            url: url_of(name),
            format: pb::PushFormat::RawWithHeaders.into(),
            max_concurrency: Some(256),
            ..Default::default()
        };
        let subscription = pb::Subscription {
            topic: topic.to_string(),
            ack_deadline: Some(duration(ACK_DEADLINE_MS)),
            ordered: options.ordered,
            paused: options.paused,
            labels: labels(&model.next_marker(0)),
            push: (options.consumer == Some(Consumer::Push)).then_some(push),
            ..changed_subscription(name, change)
        };
        let start = options.start.map(position);
        let request = pb::CreateSubscriptionRequest { subscription: Some(subscription), start, ..Default::default() };
        let caller = options.by.unwrap_or(Caller::Admin);
        self.connection.call_as::<()>(caller, "SubscriptionService/CreateSubscription", request).await?;

        if options.consumer == Some(Consumer::ShareGroup) {
            self.join_and_leave_share_group(name, topic).await?;
        }
        Ok(DONE)
    }

    pub(super) async fn update_subscription(&self, name: Name, change: SubscriptionChange) -> Result<Reply, Refusal> {
        let update_mask = mask(&[
            ("filter", change.filter.is_some()),
            ("retry_policy", change.backoff.is_some()),
            ("dead_letter_policy", change.attempts.is_some()),
            ("route", change.route_to.is_some()),
        ]);
        let subscription = Some(changed_subscription(name, change));
        let request = pb::UpdateSubscriptionRequest { subscription, update_mask, ..Default::default() };
        self.done("SubscriptionService/UpdateSubscription", request).await
    }

    pub(super) async fn adopt(&self, name: Name) -> Result<Reply, Refusal> {
        let subscription = Some(pb::Subscription { name: name.to_string(), ..Default::default() });
        let request = pb::UpdateSubscriptionRequest { subscription, adopt: true, ..Default::default() };
        self.done("SubscriptionService/UpdateSubscription", request).await
    }

    pub(super) async fn pause(&self, name: Name) -> Result<Reply, Refusal> {
        let request = pb::PauseSubscriptionRequest { name: name.to_string(), ..Default::default() };
        self.done("SubscriptionService/PauseSubscription", request).await
    }

    pub(super) async fn resume(&self, name: Name) -> Result<Reply, Refusal> {
        let request = pb::ResumeSubscriptionRequest { name: name.to_string(), ..Default::default() };
        self.done("SubscriptionService/ResumeSubscription", request).await
    }

    async fn seek(&self, name: Name, request: pb::SeekSubscriptionRequest) -> Result<Reply, Refusal> {
        self.done(
            "SubscriptionService/SeekSubscription",
            pb::SeekSubscriptionRequest { name: name.to_string(), ..request },
        )
        .await
    }

    pub(super) async fn seek_to_end(&self, name: Name, end: LogEnd) -> Result<Reply, Refusal> {
        self.seek(name, pb::SeekSubscriptionRequest { position: Some(position(end)), ..Default::default() }).await
    }

    pub(super) async fn seek_to_time(&self, name: Name, minutes_ago: u64, force: bool) -> Result<Reply, Refusal> {
        let time = pb::position::Position::Time(timestamp(self.now_ms() - minutes_ago * MINUTE_MS));
        let position = Some(pb::Position { position: Some(time) });
        self.seek(name, pb::SeekSubscriptionRequest { position, force, ..Default::default() }).await
    }

    pub(super) async fn seek_to_message(&self, name: Name, message: usize, model: &Model) -> Result<Reply, Refusal> {
        let partitions = model.place_for(name, message).into_iter().map(|place| {
            let start = pb::Position { position: Some(pb::position::Position::Offset(place.offset)) };
            pb::PartitionPosition { partition: place.partition, start: Some(start) }
        });
        self.seek(name, pb::SeekSubscriptionRequest { partitions: partitions.collect(), ..Default::default() }).await
    }

    pub(super) async fn take_snapshot(&mut self, name: Name) -> Result<Reply, Refusal> {
        let request = pb::SnapshotSubscriptionRequest { name: name.to_string() };
        let response: pb::SnapshotSubscriptionResponse =
            self.connection.call("SubscriptionService/SnapshotSubscription", request).await?;
        self.snapshots.insert(name, response.snapshot);
        Ok(DONE)
    }

    pub(super) async fn seek_to_snapshot(&self, name: Name) -> Result<Reply, Refusal> {
        let snapshot = self.snapshots.get(&name).cloned().unwrap_or_default();
        self.seek(name, pb::SeekSubscriptionRequest { snapshot, ..Default::default() }).await
    }

    pub(super) async fn redrive(&self, name: Name) -> Result<Reply, Refusal> {
        let mut request = pb::RedriveDeadLettersRequest { name: name.to_string(), ..Default::default() };
        let mut redriven = 0;
        let mut unavailable = 0;
        loop {
            let page: pb::RedriveDeadLettersResponse =
                self.connection.call("SubscriptionService/RedriveDeadLetters", request.clone()).await?;
            redriven += page.redriven;
            unavailable += page.unavailable;
            if page.next_page_token.is_empty() {
                return Ok(Reply::Answer(Answer::Redriven { redriven, unavailable }));
            }
            request.page_token = page.next_page_token;
        }
    }

    pub(super) async fn delete_subscription(&self, name: Name, force: bool) -> Result<Reply, Refusal> {
        let request = pb::DeleteSubscriptionRequest { name: name.to_string(), force, ..Default::default() };
        self.done("SubscriptionService/DeleteSubscription", request).await
    }

    pub(super) async fn put_schedule(
        &self,
        name: Name,
        topic: TopicName,
        by: Option<Caller>,
        start: Option<IntervalStart>,
        model: &Model,
    ) -> Result<Reply, Refusal> {
        let schedule = pb::Schedule {
            name: name.to_string(),
            topic: topic.to_string(),
            interval: Some(duration(SCHEDULE_INTERVAL_MS)),
            start_time: start.map(|start| timestamp(model.interval_start_ms(start))),
            message: Some(message_of(&model.next_content(MessageOptions::PLAIN, 0))),
            missed: pb::MissedPolicy::Latest.into(),
            ..Default::default()
        };
        let request = pb::PutScheduleRequest { schedule: Some(schedule), ..Default::default() };
        self.connection
            .call_as(by.unwrap_or(Caller::Admin), "ScheduleService/PutSchedule", request)
            .await
            .map(|()| DONE)
    }

    pub(super) async fn pause_schedule(&self, name: Name) -> Result<Reply, Refusal> {
        self.done("ScheduleService/PauseSchedule", pb::PauseScheduleRequest { name: name.to_string() }).await
    }

    pub(super) async fn resume_schedule(&self, name: Name) -> Result<Reply, Refusal> {
        let request = pb::ResumeScheduleRequest { name: name.to_string(), catch_up: false };
        self.done("ScheduleService/ResumeSchedule", request).await
    }

    pub(super) async fn delete_schedule(&self, name: Name) -> Result<Reply, Refusal> {
        self.done("ScheduleService/DeleteSchedule", pb::DeleteScheduleRequest { name: name.to_string() }).await
    }

    pub(super) async fn set_group_offsets(&self, name: Name, topic: TopicName) -> Result<Reply, Refusal> {
        let position = Some(position(LogEnd::Latest));
        let positions = vec![pb::ConsumerGroupPosition { topic: topic.to_string(), partition: None, position }];
        let request = pb::SetConsumerGroupOffsetsRequest { name: name.to_string(), positions, dry_run: false };
        self.done("ConsumerGroupService/SetConsumerGroupOffsets", request).await
    }

    pub(super) async fn delete_group(&self, name: Name, model: &Model) -> Result<Reply, Refusal> {
        if model.subscriptions.get(&name).is_some_and(|it| it.consumer == Consumer::ShareGroup) {
            return self.delete_share_group(name).await.map(|()| DONE);
        }
        self.done("ConsumerGroupService/DeleteConsumerGroup", pb::DeleteConsumerGroupRequest { name: name.to_string() })
            .await
    }

    async fn create_key(&self, caller: Caller) -> Result<String, Refusal> {
        let request = pb::CreateKeyRequest { name: caller.to_string(), ..Default::default() };
        let created: pb::CreateKeyResponse = self.connection.call("AccessService/CreateKey", request).await?;
        Ok(created.secret)
    }

    /// Creates the administrator's key before the first pull. Only pulls and share sessions send it before the mode
    /// changes, so the resources that are created until then have no owner.
    pub(crate) async fn create_worker_key(&mut self) -> Result<(), Mismatch> {
        self.connection.worker_key = Some(self.create_key(Caller::Admin).await?);
        Ok(())
    }

    /// Creates the keys and the grants with which the model begins, unless the cluster has them already.
    async fn create_callers(&mut self) -> Result<(), Refusal> {
        if !self.connection.keys.is_empty() {
            return Ok(());
        }
        for caller in Caller::ALL.iter().copied() {
            let key = match &self.connection.worker_key {
                Some(key) if caller == Caller::Admin => key.clone(),
                _ => self.create_key(caller).await?,
            };
            self.connection.keys.insert(caller, key);
        }
        self.grant_role(Caller::Admin, "admin", "*").await?;
        self.grant_role(Caller::Team, "owner", "n-*").await?;
        for topic in TopicName::ALL {
            for role in Role::ALL {
                self.grant_role(Caller::Team, &role.to_string(), &topic.to_string()).await?;
            }
        }
        Ok(())
    }

    async fn grant_role(&self, caller: Caller, role: &str, pattern: &str) -> Result<Reply, Refusal> {
        let grant = pb::Grant { caller: format!("key:{caller}"), role: role.to_owned(), pattern: pattern.to_owned() };
        self.done("AccessService/GrantRole", pb::GrantRoleRequest { grant: Some(grant) }).await
    }

    pub(super) async fn set_mode(&mut self, is_closed: bool) -> Result<Reply, Refusal> {
        self.create_callers().await?;
        self.disconnect_consumers();
        let last = if is_closed { pb::AccessMode::Closed } else { pb::AccessMode::Open };
        for mode in [pb::AccessMode::Observed, last] {
            self.done("AccessService/SetAccessMode", pb::SetAccessModeRequest { mode: mode.into() }).await?;
        }
        Ok(DONE)
    }

    pub(super) async fn grant(&mut self, topic: TopicName, role: Role) -> Result<Reply, Refusal> {
        self.create_callers().await?;
        self.grant_role(Caller::Team, &role.to_string(), &topic.to_string()).await
    }

    pub(super) async fn revoke(&mut self, topic: TopicName, role: Role) -> Result<Reply, Refusal> {
        self.create_callers().await?;
        let caller = format!("key:{}", Caller::Team);
        let request = pb::RevokeRoleRequest { caller, role: role.to_string(), pattern: topic.to_string() };
        self.done("AccessService/RevokeRole", request).await
    }

    pub(super) async fn set_quota(&self, resource: Resource, limit: u32) -> Result<Reply, Refusal> {
        let limit = Some(limit.into());
        let of_topics = pb::Quota { scope: "t-*".to_owned(), ..Default::default() };
        let quota = match resource {
            Resource::Topics => pb::Quota { topics: limit, ..of_topics },
            Resource::Partitions => pb::Quota { partitions: limit, ..of_topics },
            Resource::Subscriptions => {
                pb::Quota { scope: "n-*".to_owned(), subscriptions: limit, ..Default::default() }
            }
        };
        self.done("AccessService/SetQuota", pb::SetQuotaRequest { quota: Some(quota) }).await?;
        // A quota applies about a second after it is set.
        sleep(NOTICE_TIME).await;
        Ok(DONE)
    }
}
