//! Pauses and resumes subscriptions. Also checks changes of a subscription's controls (its pause, circuit breaker and
//! push destination), and of its numbered [`Setting`]s.

use quorate_model::access::Permission;
use quorate_model::controls::ControlsChange;
use quorate_model::meta::details::SubscriptionCommand;
use quorate_model::meta::numbered::{Setting, SettingsChange};
use quorate_model::saga::bus_of;
use quorate_model::{
    ClusterMap, MetaRejected, MetaReply, Reason, RetryPolicy, SubscriptionChange, SubscriptionInfo, SubscriptionName,
    TopicId,
};
use quorate_proto::v1;

use crate::delivery::convert::controls;
use crate::features::subscriptions;
use crate::log::convert;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::session::Session;
use crate::session::operations::unary_operations;

unary_operations! {
    /// Stops the deliveries of a subscription.
    pause_subscription(PauseSubscriptionRequest) -> PauseSubscriptionResponse = handle_pause_subscription;
    /// Ends the pause of a subscription.
    resume_subscription(ResumeSubscriptionRequest) -> ResumeSubscriptionResponse = handle_resume_subscription;
}

impl Session {
    async fn handle_pause_subscription(
        &self,
        v1::PauseSubscriptionRequest { name, request_id }: v1::PauseSubscriptionRequest,
        deadline: Deadline,
    ) -> Result<v1::PauseSubscriptionResponse, ApiError> {
        let subscription = self.set_paused(&name, request_id, true, deadline).await?;
        // Wait until all nodes know of the pause, because a leader with an older cluster map would go on delivering.
        self.cluster.wait_for_all_maps(deadline).await;
        Ok(v1::PauseSubscriptionResponse { subscription: Some(subscription) })
    }

    async fn handle_resume_subscription(
        &self,
        v1::ResumeSubscriptionRequest { name, request_id }: v1::ResumeSubscriptionRequest,
        deadline: Deadline,
    ) -> Result<v1::ResumeSubscriptionResponse, ApiError> {
        let subscription = self.set_paused(&name, request_id, false, deadline).await?;
        Ok(v1::ResumeSubscriptionResponse { subscription: Some(subscription) })
    }

    async fn set_paused(
        &self,
        name: &str,
        request_id: String,
        paused: bool,
        deadline: Deadline,
    ) -> Result<v1::Subscription, ApiError> {
        let change = SubscriptionChange {
            request_id,
            name: SubscriptionName::parse(name)?,
            etag: None,
            ack_deadline_ms: None,
            retry: None,
            dead_letter: None,
            filter: None,
            labels: None,
        };
        let controls = ControlsChange { paused: Some(paused), ..ControlsChange::default() };
        let controls = self.checked_controls(name, None, controls).await?;
        let command = SubscriptionCommand::Update(change).with_controls(controls);
        let MetaReply::SubscriptionUpdated { subscription } = self.change(&command, deadline).await? else {
            return Err(ApiError::unexpected_reply());
        };
        self.shown_subscription(&subscription, deadline).await
    }

    /// Checks a change of a subscription's controls. `new_topic` is set for a creation. Returns `None` if the change
    /// has no effect.
    pub(crate) async fn checked_controls(
        &self,
        name: &str,
        new_topic: Option<TopicId>,
        change: ControlsChange,
    ) -> Result<Option<ControlsChange>, ApiError> {
        if change == ControlsChange::default() || (!change.sets_any() && new_topic.is_some()) {
            return Ok(None);
        }
        change.applied_to(&Default::default()).check(false).map_err(MetaRejected::from)?;
        if let Some(Some(push)) = &change.push {
            // The URL will receive the messages, so setting it needs the permissions of a consumer.
            self.require(&|needs| {
                needs.on(Permission::SubscriptionsConsume, name);
                if new_topic.is_none() {
                    needs.on_topic_of(Permission::TopicsRead, name);
                }
            })
            .await?;
            self.broker.push.policy.check_url(&push.url).map_err(|refusal| {
                let text = format!("push.url: {:?} {refusal}", push.url_without_query());
                ApiError::new(Reason::InvalidArgument, text).with("field", &"push.url")
            })?;
        }
        Ok(Some(change))
    }

    /// Converts a subscription to protobuf. Also reports a push URL that this node doesn't allow.
    pub(crate) fn wire_subscription(&self, info: &SubscriptionInfo, map: &ClusterMap) -> Option<v1::Subscription> {
        let mut subscription = subscriptions::convert::subscription(info, map)?;
        if let Some((shown, push)) = subscription.push.as_mut().zip(map.controls(info.id).push.as_ref()) {
            shown.url = self.push_url(info.name.as_str(), push);
        }
        if let Some(push) = &map.controls(info.id).push
            && let Err(refusal) = self.broker.push.policy.check_url(&push.url)
        {
            subscription.stopped = format!("its push URL {refusal}");
        }
        Some(subscription)
    }
}

/// Parses the circuit breaker and the push destination, as far as `is_meant` selects them.
pub(super) fn change_of(
    given: &v1::Subscription,
    is_meant: impl Fn(&'static str) -> bool,
) -> Result<ControlsChange, ApiError> {
    let breaker = is_meant("circuit_breaker").then(|| given.circuit_breaker.map(controls::breaker).transpose());
    let push = is_meant("push").then(|| given.push.clone().map(controls::push).transpose());
    let keeps_key = is_meant("push") && given.push.as_ref().is_some_and(|push| push.secret.is_none());
    Ok(ControlsChange { paused: None, breaker: breaker.transpose()?, push: push.transpose()?, keeps_key })
}

/// Parses the numbered settings that `is_meant` selects.
pub(super) fn settings_of(
    given: &v1::Subscription,
    is_meant: impl Fn(&'static str) -> bool,
) -> Result<SettingsChange, ApiError> {
    let mut change = SettingsChange::new();
    if is_meant("max_deliveries_per_second") {
        let limit = u64::from(given.max_deliveries_per_second);
        change.insert(Setting::MaxDeliveriesPerSecond, (limit > 0).then_some(limit));
    }

    if let Some(route) = given.route.as_ref().filter(|_| is_meant("route")) {
        let skip = route.skip_unhealthy;
        let strategy = route.strategy();
        if skip.is_some() && !matches!(strategy, v1::RouteStrategy::Unspecified | v1::RouteStrategy::First) {
            let expected = "ROUTE_STRATEGY_FIRST, because route.skip_unhealthy is set";
            return Err(ApiError::invalid(Reason::InvalidArgument, "route.strategy", strategy.as_str_name(), expected));
        }
        let age = |age| convert::duration_ms(age, "route.skip_unhealthy.max_backlog_age", 0..=u64::MAX);
        change.insert(Setting::MaxBacklogAgeMs, skip.and_then(|it| it.max_backlog_age).map(age).transpose()?);
        change.insert(Setting::SkipUnhealthy, skip.map(|_| 1));
    }

    Ok(change)
}

impl Session {
    /// The settings that go with an update of a subscription's retry policy; `policy` is `None` if it is removed.
    ///
    /// The subscription of a saga's step can have a retry policy that nobody meant for the step's attempts: earlier SDK
    /// releases store the policy of their bus's tasks there, and a client may send it back with other settings. So a
    /// policy begins to apply to the attempts only if the update changes it, or if it `is_alone` in the update.
    pub(super) async fn step_retries(
        &self,
        name: &SubscriptionName,
        policy: Option<&RetryPolicy>,
        is_alone: bool,
    ) -> Result<SettingsChange, ApiError> {
        let found = self.cluster.find(|map| map.subscription(name.as_str()).cloned()).await?;
        let map = self.cluster.map.current();
        let of_step = found.filter(|it| {
            let bus =
                map.topic_by_id(it.topic).filter(|topic| topic.id.is_keyed()).and_then(|it| bus_of(it.name.as_str()));
            let rest = bus.and_then(|bus| name.as_str().strip_prefix(bus));
            rest.is_some_and(|rest| rest.starts_with(".do.") || rest.starts_with(".undo."))
        });
        let is_meant = of_step.is_some_and(|it| is_alone || policy != Some(&it.retry));
        let change = (Setting::RetriesSteps, policy.map(|_| 1));
        Ok(is_meant.then_some(change).into_iter().collect())
    }
}
