//! Causes in applications: backlogs, duplicates and undecided transactions.

use std::time::Duration;

use super::{Facts, Finding, Rule, Subject, SubscriptionFacts};
use crate::forecast::BacklogForecast;
use crate::names::{SAGAS_SUFFIX, is_managed_subscription};
use crate::partition::subscription::deliver::DeliveryLimit;

/// A delivery that is younger than this never counts as running long.
const LONG_RUNNING_MIN: Duration = Duration::from_secs(1);

/// The finding for a stopped subscription or route. `why` is the subscription's field `stopped` in the API. The finding
/// belongs to the symptom `backlog`.
#[must_use]
pub fn stopped(name: &str, why: &str) -> Finding {
    let remedy = if why.starts_with("its push URL") {
        "change the URL, or allow it in the nodes' setting push.allowed_urls".to_owned()
    } else {
        format!("grant the permission again, `quorate subscription adopt {name}` as a caller who has it, or delete it")
    };
    Subject::subscription(name).found(Rule::Stopped, format!("subscription {name} is stopped: {why}"), remedy)
}

pub(super) fn backlog(facts: &Facts) -> Vec<Finding> {
    let mut causes = Vec::new();
    for (topic, behind) in &facts.copies {
        if let Some(behind) = behind.filter(|behind| *behind >= facts.stuck_after) {
            let cause = format!("the mirror of {topic} was last synced {} s ago", behind.as_secs());
            let remedy = "start `quorate mirror run`, or read its warnings";
            causes.push(Subject::Topic(topic.clone()).found(Rule::MirrorBehind, cause, remedy));
        }
    }
    for it in facts.consumed() {
        let count = it.backlog.saturating_sub(it.scheduled);
        let is_unattended = !it.is_active && !it.accuracy.may_be_less && count > it.in_flight + it.delayed;
        if let Some(message) = &it.filter_failed_message {
            causes.push(failed_filter(&it.name, message));
        } else if it.open_breakers > 0 && !it.is_paused {
            causes.push(open_breaker(it));
        } else if count > 0 && it.oldest.map_or(is_unattended, |age| age >= facts.stuck_after) {
            let (rule, why, remedy) = why_stuck(it, facts.stuck_after);
            let age = it.oldest.map(|age| format!(", up to {} s old", age.as_secs())).unwrap_or_default();
            let sign = it.accuracy.sign();
            let forecast = catching_up(&it.forecast);
            let cause = format!("subscription {} has a backlog of {sign}{count}{age}: {why}{forecast}", it.name);
            causes.push(Subject::subscription(&it.name).found(rule, cause, remedy));
        }
    }
    causes
}

fn failed_filter(name: &str, message: &str) -> Finding {
    let cause = format!("the filter of subscription {name} fails for message {message}, which holds up the later ones");
    let remedy = format!(
        "`quorate subscription get {name}` shows the error. Change the filter, add a dead-letter topic, or skip the \
         message with `quorate message cancel {message} --subscription {name}`"
    );
    Subject::subscription(name).found(Rule::FilterFailed, cause, remedy)
}

fn open_breaker(SubscriptionFacts { name, backlog, open_breakers, .. }: &SubscriptionFacts) -> Finding {
    let cause = format!(
        "the circuit breaker of subscription {name} is open (partitions: {open_breakers}, backlog: {backlog}): most \
         of its deliveries failed"
    );
    let remedy = format!(
        "repair what its handlers depend on; `quorate subscription get {name}` shows the last error. The next \
         successful probe closes the breaker"
    );
    Subject::subscription(name).found(Rule::BreakerOpen, cause, remedy)
}

/// The text that is appended to a finding's cause if the backlog is forecast to be gone. Otherwise it is empty.
pub(super) fn catching_up(forecast: &BacklogForecast) -> String {
    let expected = forecast.caught_up_in.filter(|it| it.time.is_some_and(|time| !time.is_zero()));
    expected.map(|forecast| format!("; caught up {forecast}")).unwrap_or_default()
}

/// The remedy for messages that keep failing.
fn end_retries(SubscriptionFacts { name, topic, .. }: &SubscriptionFacts) -> String {
    if is_managed_subscription(name, topic) {
        return "`quorate trace ID` shows the error".to_owned();
    }
    format!(
        "`quorate trace ID` shows the error; `quorate subscription update {name} --dead-letter-topic TOPIC` sets \
         them aside"
    )
}

/// Returns the rule, the explanation and the remedy for a backlog that a limit on deliveries holds back.
fn at_limit(subscription: &SubscriptionFacts, limit: DeliveryLimit, value: u64) -> (Rule, String, String) {
    const SHARED: &str = "A topic's subscriptions share this limit in each partition, so more partitions help too";
    let SubscriptionFacts { in_flight, failing, .. } = subscription;
    let settle = if *failing > 0 && (limit == DeliveryLimit::Gaps || failing >= in_flight) {
        format!("fix the failing messages: {}. {SHARED}", end_retries(subscription))
    } else {
        format!("look for a handler that hangs or doesn't acknowledge. {SHARED}")
    };
    match limit {
        DeliveryLimit::Unsettled => {
            let counts = format!("in flight ({in_flight}) or being retried ({failing})");
            (Rule::UnsettledLimit, format!("a partition has reached its limit of {value} messages {counts}"), settle)
        }
        DeliveryLimit::Gaps => (
            Rule::GapLimit,
            format!("a partition has reached its limit of {value} unsettled messages between settled ones"),
            settle,
        ),
        DeliveryLimit::DeadLetters => (
            Rule::DeadLetterLimit,
            format!("a partition has reached its limit of {value} dead letters that wait for their topic"),
            "give the dead-letter topic a leader and room: `quorate diagnose publishing`".to_owned(),
        ),
        DeliveryLimit::Memory => (
            Rule::MemoryLimit,
            "deliveries that clients haven't read have reached their limit of memory".to_owned(),
            "restart subscribers that are frozen, or lower their credit (prefetch)".to_owned(),
        ),
    }
}

/// Returns the rule, the explanation and the remedy of a backlog.
fn why_stuck(subscription: &SubscriptionFacts, stuck_after: Duration) -> (Rule, String, String) {
    let SubscriptionFacts { name, backlog, in_flight, failing, subscribers, is_active, .. } = subscription;
    let is_idle = *subscribers == 0 && *in_flight == 0;
    let has_blocked_keys = subscription.waiting_for_key > 0;
    let runs_long = subscription.longest_in_flight >= (stuck_after / 2).max(LONG_RUNNING_MIN);

    // The first cause that applies is reported.
    if subscription.is_paused {
        (Rule::Paused, "it is paused".to_owned(), format!("`quorate subscription resume {name}`"))
    } else if is_idle && !is_active && !subscription.is_push {
        let remedy = if is_managed_subscription(name, &subscription.topic) {
            "start a service that has a handler for this step of sagas".to_owned()
        } else {
            format!("start one; if nobody needs it, `quorate subscription delete {name}`")
        };
        (Rule::NoSubscriber, "no subscriber is connected".to_owned(), remedy)
    } else if let Some((limit, value)) = subscription.reached_limit {
        at_limit(subscription, limit, value)
    } else if runs_long && !subscription.is_push && (has_blocked_keys || undelivered(subscription) == 0) {
        long_running(subscription)
    } else if *failing > 0 && (has_blocked_keys || 2 * failing >= *backlog) {
        let keys = if has_blocked_keys { ", and hold up their ordering keys" } else { "" };
        (Rule::Retrying, format!("messages are being retried ({failing}){keys}"), end_retries(subscription))
    } else if subscription.is_throttled {
        let remedy = "find the quota with `quorate access quota ls`, and raise it";
        (Rule::QuotaLimit, "its subscribers have used up a quota for reading".to_owned(), remedy.to_owned())
    } else if let Some(limit) = subscription.rate_limit {
        let remedy = format!(
            "if `quorate subscription get {name}` shows that rate, raise --max-deliveries-per-second; otherwise add \
             workers"
        );
        (Rule::RateLimited, format!("it is limited to {limit} deliveries per second"), remedy)
    } else if subscription.is_push {
        let remedy = "make the endpoint answer faster, or raise the subscription's push concurrency";
        (Rule::SlowEndpoint, format!("its push endpoint doesn't keep up ({in_flight} in flight)"), remedy.to_owned())
    } else if is_idle {
        let remedy = "add workers, or pull more messages at a time";
        (Rule::SlowSubscribers, "its workers pull too slowly, or have just stopped".to_owned(), remedy.to_owned())
    } else {
        slow_subscribers(subscription)
    }
}

/// The number of due messages that are neither in flight nor wait for a retry.
fn undelivered(SubscriptionFacts { backlog, scheduled, in_flight, delayed, .. }: &SubscriptionFacts) -> u64 {
    backlog.saturating_sub(scheduled + in_flight + delayed)
}

fn long_running(subscription: &SubscriptionFacts) -> (Rule, String, String) {
    let SubscriptionFacts { name, in_flight, longest_in_flight, waiting_for_key, .. } = subscription;
    let seconds = longest_in_flight.as_secs();
    let keys = if *waiting_for_key > 0 { ", and later messages wait for their ordering keys" } else { "" };
    let why = format!("a worker has had a message for {seconds} s ({in_flight} in flight){keys}");
    let remedy = format!(
        "nothing, if the handler is meant to take that long. Otherwise find the message with `quorate message ls \
         --subscription {name} --state running`, and restart the worker that `quorate trace ID` names"
    );
    (Rule::LongRunning, why, remedy)
}

/// Returns the rule, the explanation and the remedy for connected subscribers that don't keep up.
fn slow_subscribers(subscription: &SubscriptionFacts) -> (Rule, String, String) {
    let SubscriptionFacts { subscribers, in_flight, waiting_for_key, .. } = subscription;
    let (rest, remedy) = if undelivered(subscription) == 0 {
        (", and no other message is ready", "raise the workers' concurrency; if some are idle, lower their prefetch")
    } else if *waiting_for_key > 0 {
        (
            ", and other messages wait for their ordering keys",
            "add workers if all are busy; otherwise make the handler faster, or use more ordering keys",
        )
    } else {
        (" and take no more", "add workers, raise their concurrency, or look for a handler that hangs")
    };
    let why = format!("its subscribers ({subscribers}) have {in_flight} in flight{rest}");
    (Rule::SlowSubscribers, why, remedy.to_owned())
}

pub(super) fn duplicates(facts: &Facts) -> Vec<Finding> {
    let mut causes = Vec::new();
    for (name, count) in facts.grown("quorate_leases_lost_total{cause=\"expired\",subscription=") {
        causes.push(Subject::subscription(name).found(
            Rule::LeasesExpired,
            format!("{count} leases of subscription {name} expired before their ack"),
            format!("extend leases while working, or `quorate subscription update {name} --ack-deadline LONGER`"),
        ));
    }
    for (name, count) in facts.grown("quorate_leases_lost_total{cause=\"disconnected\",subscription=") {
        causes.push(Subject::subscription(name).found(
            Rule::SubscribersDisconnected,
            format!("subscribers of {name} disconnected with {count} messages in flight"),
            "look for crashes, and close subscribers before their process ends",
        ));
    }
    if let Some(count) = facts.grown("quorate_published_total{outcome=").get("COMMIT_UNKNOWN") {
        let cause = format!("{count} messages got COMMIT_UNKNOWN; publishers without the SDK may have sent them twice");
        causes.push(Subject::Cluster.found(Rule::CommitUnknown, cause, "give messages a deduplication id"));
    }
    causes
}

/// Reports transactions that have waited long. They take no locks, so none waits for another: each waits either for its
/// decision or for a destination partition.
pub(super) fn transactions(facts: &Facts) -> Vec<Finding> {
    let stuck = facts.pending.iter().filter(|it| it.age >= facts.stuck_after).map(|it| {
        let to = it.to.join(", ");
        let seconds = it.age.as_secs();
        match &it.handle {
            Some(handle) => Subject::Cluster.found(
                Rule::Undecided,
                format!("a half message for {to} has waited {seconds} s for its decision"),
                format!("`quorate transaction publish {handle}`, or `discard`"),
            ),
            None => Subject::Cluster.found(
                Rule::DestinationUnavailable,
                format!("{} committed messages have waited {seconds} s for {to}", it.messages),
                "give that partition a leader and room: `quorate diagnose publishing`",
            ),
        }
    });
    stuck.collect()
}

pub(super) fn dead_letters(facts: &Facts) -> Vec<Finding> {
    let finding = |(topic, count): (&String, &u64)| {
        Subject::Topic(topic.clone()).found(
            Rule::DeadLetters,
            format!("{count} dead letter{} in {topic}", if *count == 1 { "" } else { "s" }),
            format!(
                "read their errors with `quorate dlq peek {topic}`, fix the cause, and run `quorate subscription \
                 redrive NAME`"
            ),
        )
    };
    facts.dead_letters.iter().filter(|(_, count)| **count > 0).map(finding).collect()
}

pub(super) fn sagas(facts: &Facts) -> Vec<Finding> {
    let finding = |(topic, count): (&String, &u64)| {
        let bus = topic.strip_suffix(SAGAS_SUFFIX).unwrap_or(topic);
        Subject::Topic(topic.clone()).found(
            Rule::StuckSagas,
            format!(
                "{count} stuck saga{} on bus {bus}: a compensation keeps failing",
                if *count == 1 { "" } else { "s" }
            ),
            format!("`quorate saga ls {bus} --stuck` shows the errors. Fix their cause, or use `quorate saga skip`"),
        )
    };
    facts.stuck_sagas.iter().filter(|(_, count)| **count > 0).map(finding).collect()
}
