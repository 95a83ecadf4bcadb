//! Causes in applications: backlogs, duplicates and undecided transactions.

use super::Causes;
use super::facts::Facts;
use quorate_client::{Subscription, SubscriptionNumbers};

pub(super) fn backlog(facts: &Facts) -> Causes {
    let mut causes = Causes::new();
    for (topic, behind) in &facts.copies {
        if let Some(behind) = behind.filter(|behind| *behind >= facts.stuck_after) {
            let cause = format!("the mirror of {topic} was last synced {} s ago", behind.as_secs());
            causes.push((cause, "start `quorate mirror run`, or read its warnings".to_owned()));
        }
    }
    for subscription in facts.subscriptions.iter().filter(|it| !facts.copies.contains_key(&it.topic)) {
        let numbers = subscription.numbers();
        let scheduled: u64 = numbers.depths.values().map(|(_, waiting)| waiting).sum();
        let count = numbers.backlog_messages.saturating_sub(scheduled);
        // Messages with a priority or a delay have no known age.
        let age = numbers.oldest_unacknowledged_age;
        if count > 0
            && age.map_or(count > numbers.in_flight_messages + numbers.delayed_messages, |age| age >= facts.stuck_after)
        {
            let (why, remedy) = why_stuck(subscription, &numbers);
            let age = age.map(|age| format!(", up to {} s old", age.as_secs())).unwrap_or_default();
            causes.push((format!("subscription {} has a backlog of {count}{age}: {why}", subscription.name), remedy));
        }
    }
    for (name, count) in facts.grown("quorate_filtered_messages_total{outcome=\"failed\",subscription=") {
        let cause = format!("the filter of subscription {name} failed for {count} messages, which were skipped");
        causes.push((cause, format!("`quorate subscription test-filter --subscription {name}` shows why")));
    }
    causes
}

fn why_stuck(subscription: &Subscription, numbers: &SubscriptionNumbers) -> (String, String) {
    let (name, failing) = (&subscription.name, numbers.attempts.values().sum::<u64>());
    if numbers.subscribers == 0 && numbers.in_flight_messages == 0 {
        (
            "no subscriber is connected".to_owned(),
            format!("start one; if nobody needs it, `quorate subscription delete {name}`"),
        )
    } else if failing > 0 && (subscription.ordered || 2 * failing >= numbers.backlog_messages) {
        let keys = if subscription.ordered { ", and hold up their ordering keys" } else { "" };
        let remedy = format!(
            "`quorate trace ID` shows the error; `quorate subscription update {name} --dead-letter-topic TOPIC` sets them aside"
        );
        (format!("messages are being retried ({failing}){keys}"), remedy)
    } else {
        let why = format!(
            "its subscribers ({}) have {} in flight and take no more",
            numbers.subscribers, numbers.in_flight_messages
        );
        (why, "add subscribers, raise their credit (prefetch), or look for a handler that hangs".to_owned())
    }
}

pub(super) fn duplicates(facts: &Facts) -> Causes {
    let mut causes = Causes::new();
    for (name, count) in facts.grown("quorate_leases_lost_total{cause=\"expired\",subscription=") {
        let remedy =
            format!("extend leases while working, or `quorate subscription update {name} --ack-deadline LONGER`");
        causes.push((format!("{count} leases of subscription {name} expired before their ack"), remedy));
    }
    for (name, count) in facts.grown("quorate_leases_lost_total{cause=\"disconnected\",subscription=") {
        let cause = format!("subscribers of {name} disconnected with {count} messages in flight");
        causes.push((cause, "look for crashes, and close subscribers before their process ends".to_owned()));
    }
    if let Some(count) = facts.grown("quorate_published_total{outcome=").get("COMMIT_UNKNOWN") {
        let cause = format!("{count} messages got COMMIT_UNKNOWN; publishers without the SDK may have sent them twice");
        causes.push((cause, "give messages a deduplication id".to_owned()));
    }
    causes
}

/// Transactions take no locks, so none waits for another. They wait for a decision or a destination.
pub(super) fn transactions(facts: &Facts) -> Causes {
    let stuck = facts.pending.iter().filter(|it| it.age >= facts.stuck_after).map(|it| {
        let (to, seconds) = (it.to.join(", "), it.age.as_secs());
        match &it.handle {
            Some(handle) => (
                format!("a half message for {to} has waited {seconds} s for its decision"),
                format!("`quorate transaction publish {handle}`, or `discard`"),
            ),
            None => (
                format!("{} committed messages have waited {seconds} s for {to}", it.messages),
                "give that partition a leader and room: `quorate diagnose publishing`".to_owned(),
            ),
        }
    });
    stuck.collect()
}
