//! The `[[subscription]]` tables in the file of `quorate apply`, and the steps that create or update their
//! subscriptions.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::path::PathBuf;

use quorate_client::{
    DeadLetterPolicy, DeliveryControls, RetryPolicy, Subscription, SubscriptionSpec, SubscriptionUpdate,
};
use quorate_model::period::duration_text;
use serde::Deserialize;

use super::plan::{Operation, Settings, Step, changed, unchangeable};
use super::values::{Format, Period, Position, Retry, pairs, unless_empty};
use crate::commands::subscription::controls::{ControlOptions, breaker_text, push_text};
use crate::commands::subscription::{dead_letters, retry};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DeclaredSubscription {
    pub(super) name: String,
    topic: String,
    /// The position at which a new subscription starts. It is ignored for an existing subscription.
    from: Option<Position>,
    ordered: Option<bool>,
    ack_deadline: Option<Period>,
    retry: Option<Retry>,
    dead_letter_topic: Option<String>,
    max_attempts: Option<NonZeroU32>,
    filter: Option<String>,
    labels: Option<BTreeMap<String, String>>,
    paused: Option<bool>,
    breaker: Option<bool>,
    breaker_failure_percent: Option<u32>,
    breaker_window: Option<u32>,
    breaker_min_failures: Option<u32>,
    breaker_probe_interval: Option<Period>,
    /// The limit on the rate of deliveries. 0 removes the limit.
    max_deliveries_per_second: Option<u32>,
    /// The URL to which messages are pushed. An empty text ends pushing.
    push: Option<String>,
    push_format: Option<Format>,
    push_concurrency: Option<u32>,
    push_secret_file: Option<PathBuf>,
}

impl DeclaredSubscription {
    /// Returns the subscription's topic, and the dead-letter topic that it will have once the file's keys are applied
    /// to the `old` subscription.
    pub(super) fn topics(&self, old: Option<&Subscription>) -> Vec<String> {
        let policy = self.dead_letters_over(old.and_then(|old| old.dead_letter_policy.as_ref())).ok().flatten();
        [self.topic.clone()].into_iter().chain(policy.map(|policy| policy.topic)).collect()
    }

    pub(super) fn create(&self) -> Result<Step, String> {
        let spec = SubscriptionSpec {
            start: self.from.as_ref().map(|from| from.0),
            ack_deadline: self.ack_deadline.as_ref().map(|deadline| deadline.0),
            retry_policy: self.retry.clone().map(|retry| retry.0),
            dead_letter_policy: self.dead_letters_over(None)?,
            ordered: self.ordered.unwrap_or(true),
            filter: self.filter.clone().unwrap_or_default(),
            labels: self.labels.clone().unwrap_or_default(),
            ..SubscriptionSpec::named(&self.name, &self.topic)
        };
        let controls = self.controls_over(&DeliveryControls::default())?;
        Ok(Step::create("subscription", &self.name, Operation::CreateSubscription(spec, controls)))
    }

    pub(super) fn update(&self, old: &Subscription, old_controls: DeliveryControls) -> Result<Option<Step>, String> {
        unchangeable("topic", &old.topic, &self.topic)?;
        unchangeable("ordered", &old.ordered, &self.ordered.unwrap_or(old.ordered))?;
        let mut new = old.clone();
        let dead_letters = self.dead_letters_over(old.dead_letter_policy.as_ref())?;
        let update = SubscriptionUpdate {
            ack_deadline: changed(&mut new.ack_deadline, self.ack_deadline.as_ref().map(|deadline| deadline.0)),
            retry_policy: changed(&mut new.retry_policy, Some(self.retry_over(old.retry_policy.as_ref()))).flatten(),
            dead_letter_policy: changed(&mut new.dead_letter_policy, Some(dead_letters)),
            filter: changed(&mut new.filter, self.filter.clone()),
            labels: changed(&mut new.labels, self.labels.clone()),
            etag: Some(old.etag.clone()),
        };
        let controls = self.controls_over(&old_controls)?;
        let before = settings(old, &old_controls);
        let after = settings(&new, &controls);
        let operation = Operation::UpdateSubscription { update, old: old_controls, new: controls };
        Ok(Step::update("subscription", &self.name, before, after, operation))
    }

    fn controls_over(&self, old: &DeliveryControls) -> Result<DeliveryControls, String> {
        let options = ControlOptions {
            breaker: self.breaker == Some(true),
            breaker_failure_percent: self.breaker_failure_percent,
            breaker_window: self.breaker_window,
            breaker_min_failures: self.breaker_min_failures,
            breaker_probe_interval: self.breaker_probe_interval.as_ref().map(|interval| interval.0),
            max_deliveries_per_second: self.max_deliveries_per_second,
            push: self.push.as_deref().and_then(unless_empty),
            push_format: self.push_format.as_ref().map(|format| format.0),
            push_concurrency: self.push_concurrency,
            push_secret_file: self.push_secret_file.clone(),
        };
        let no_breaker = self.breaker == Some(false);
        let no_push = self.push.as_deref() == Some("");
        if (no_breaker && options.names_breaker()) || (no_push && options.names_push()) {
            return Err("breaker = false and push = \"\" can't be combined with the keys that they remove".to_owned());
        }
        let mut controls = options.over(old)?;
        controls.circuit_breaker.take_if(|_| no_breaker);
        controls.push.take_if(|_| no_push);
        controls.paused = self.paused.unwrap_or(old.paused);
        Ok(controls)
    }

    fn retry_over(&self, old: Option<&RetryPolicy>) -> Option<RetryPolicy> {
        let mut new = self.retry.as_ref().map(|retry| &retry.0).or(old).cloned();
        // The broker fills in a jitter that was left out. Keep that value, or every run would see a change.
        if let Some(RetryPolicy::Exponential { jitter_percent: jitter @ None, .. }) = &mut new
            && let Some(RetryPolicy::Exponential { jitter_percent, .. }) = old
        {
            *jitter = *jitter_percent;
        }
        new
    }

    fn dead_letters_over(&self, old: Option<&DeadLetterPolicy>) -> Result<Option<DeadLetterPolicy>, String> {
        let policy =
            dead_letters::merged(self.dead_letter_topic.as_deref(), self.max_attempts.map(NonZeroU32::get), old);
        // An empty `dead_letter_topic` removes the policy.
        match policy.filter(|policy| !policy.topic.is_empty()) {
            None if self.max_attempts.is_some() => Err("max_attempts needs a dead_letter_topic".to_owned()),
            policy => Ok(policy),
        }
    }
}

fn settings(subscription: &Subscription, controls: &DeliveryControls) -> Settings {
    let policy = subscription.dead_letter_policy.as_ref();
    let attempts = policy.and_then(|policy| policy.max_delivery_attempts);
    vec![
        ("ack_deadline", duration_text(subscription.ack_deadline)),
        ("retry", subscription.retry_policy.as_ref().map(retry::text).unwrap_or_default()),
        ("dead_letter_topic", policy.map(|policy| policy.topic.clone()).unwrap_or_default()),
        ("max_attempts", attempts.map(|attempts| attempts.to_string()).unwrap_or_default()),
        ("filter", subscription.filter.clone()),
        ("labels", pairs(&subscription.labels)),
        ("paused", controls.paused.to_string()),
        ("breaker", breaker_text(controls)),
        ("max_deliveries_per_second", controls.max_deliveries_per_second.map(|it| it.to_string()).unwrap_or_default()),
        ("push", push_text(controls)),
    ]
}
