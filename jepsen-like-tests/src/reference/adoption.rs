//! Applies what the driver has seen to the model: a step's reply, and the new and removed messages of the logs.

use std::collections::BTreeMap;

use super::driver::{Driver, Log, Reply};
use super::mismatch::Mismatch;
use super::model::{Answer, Delivery, Model, Outcome, Place, Rejection};
use super::operations::{Consumer, Name, Step, TopicName};
use super::unseen::{adopt_unseen, revise_guess};

/// The number of offsets that the driver tells each restore or promotion to skip. With the default estimate, an offset
/// after a gap wouldn't show how many messages precede it.
pub(super) const GAP_OFFSETS: u64 = 100_000;

/// Applies a step to a model, and checks the broker's reply.
pub(super) fn apply_with_reply(model: &mut Model, step: Step, reply: &Reply) -> Result<(), Mismatch> {
    let topic = step.topic(model);
    let expected = model.apply(step);
    let actual = match reply {
        Reply::Answer(answer) => Ok(*answer),
        Reply::Copied { .. } => Ok(Answer::Done),
        Reply::Deliveries(deliveries) => Ok(Answer::Delivered(deliveries.len())),
        Reply::Refused { reason, .. } => Err(reason.as_str()),
    };
    if let (Reply::Deliveries(deliveries), Step::Pull { name, .. }, Ok(_)) = (reply, step, expected) {
        deliveries.iter().try_for_each(|delivery| model.adopt_delivery(name, delivery))?;
        if Ok(Answer::Delivered(deliveries.len())) == expected {
            return model.check_priorities(name, deliveries);
        }
    }

    let difference = match (expected, actual) {
        (Ok(expected), Ok(actual)) if expected == actual => return Ok(()),
        (Err(Rejection::Refused(expected)), Err(actual)) if expected == actual => return Ok(()),
        (Ok(Answer::Delivered(expected)), Ok(Answer::Delivered(actual))) if actual < expected => {
            "too few messages".to_owned()
        }
        (Ok(_), Ok(_)) | (Err(Rejection::Unspecified), _) => "another answer".to_owned(),
        (Ok(_), Err(actual)) => format!("{actual} instead of success"),
        (Err(Rejection::Refused(expected)), actual) => {
            format!("{} instead of {expected}", actual.err().unwrap_or("success"))
        }
    };
    let text = step.to_string();
    let kind = format!("{} gets {difference}", text.split(' ').next().unwrap_or_default());
    let detail = format!("expected {expected:?}, got {reply:?}");
    Err(topic.map_or_else(
        || Mismatch::in_cluster(&kind, detail.clone()),
        |topic| Mismatch::new(&kind, topic, detail.clone()),
    ))
}

/// The model's messages that a log lacks.
pub(super) fn missing_in(model: &Model, topic: TopicName, log: &Log) -> Vec<Place> {
    let places = model.topics.get(&topic).into_iter().flat_map(|topic| topic.messages.keys());
    places.filter(|place| !log.contains_key(place)).copied().collect()
}

/// Adopts the new messages of the logs, as far as the model expects them. Returns the first one that it doesn't.
fn adopt_appended(model: &mut Model, logs: &BTreeMap<TopicName, Log>) -> Result<(), Mismatch> {
    // A message in one log can be the cause of a message in another, so the logs are tried until none makes progress.
    loop {
        let mut result = Ok(());
        let mut has_progress = false;
        for (name, log) in logs {
            for (place, content) in log {
                let Some(topic) = model.topics.get(name) else { break };
                let is_old =
                    topic.partitions.get(place.partition as usize).is_some_and(|it| place.offset < it.end_offset);
                let mismatch = |kind| Err(Mismatch::new(kind, *name, format!("{place} is {content:?}")));
                let adopted = match topic.messages.get(place) {
                    Some(message) if message.content == *content => continue,
                    Some(_) => mismatch("a changed message"),
                    None if is_old => mismatch("a removed message that has returned"),
                    None => {
                        revise_guess(model, *name, content);
                        adopt_unseen(model, *name, *place, logs)
                            .and_then(|()| model.adopt_appended(*name, *place, content))
                    }
                };
                if adopted.is_err() {
                    result = result.and(adopted);
                    break;
                }
                has_progress = true;
            }
        }
        if result.is_ok() || !has_progress {
            return result;
        }
    }
}

pub(super) fn adopt_logs(model: &mut Model, logs: &BTreeMap<TopicName, Log>) -> Result<(), Mismatch> {
    adopt_appended(model, logs)?;
    logs.iter().try_for_each(|(topic, log)| model.adopt_removed(*topic, &missing_in(model, *topic, log)))
}

/// Adopts the dead letters that have preceded a step which was sent while they were being published. `ends` are those
/// of their topic, and tell of letters that are already removed. The next look at the logs judges the rest.
pub(super) fn adopt_earlier_letters(model: &mut Model, logs: &BTreeMap<TopicName, Log>, ends: &[(TopicName, Place)]) {
    let _ = adopt_appended(model, logs);
    for (name, end) in ends {
        let _ = adopt_unseen(model, *name, *end, logs);
    }
}

/// Adopts the removals that the logs show, and that were allowed before a step. The next look judges the rest.
pub(super) fn adopt_earlier_removals(model: &mut Model, logs: &BTreeMap<TopicName, Log>) {
    for (topic, log) in logs {
        let mut removed = model.removable(*topic);
        removed.retain(|place| !log.contains_key(place));
        let adopted = model.adopt_removed(*topic, &removed);
        debug_assert_eq!(adopted, Ok(()), "the model refuses a removal that it allows");
    }
}

/// Lets each lost total have the value of either order of a step and the removals that were seen just after it. For
/// example, a message beyond a limit is lost if it is removed before a seek skips it, but not if it is removed later.
///
/// `model` has adopted the removals before the step. `followed` has applied only the step.
pub(super) fn allow_later_removals(model: &mut Model, mut followed: Model) {
    for (name, topic) in &model.topics {
        let stored = followed.topics.get(name).into_iter().flat_map(|it| it.messages.keys());
        let removed = Vec::from_iter(stored.filter(|place| !topic.messages.contains_key(place)).copied());
        // If the step protects one of the messages, the removals must have preceded it.
        if removed.is_empty() || followed.adopt_removed(*name, &removed).is_err() {
            continue;
        }

        for subscription in model.subscriptions.values_mut().filter(|it| it.topic == *name) {
            let Some(other) = followed.subscriptions.get(&subscription.name) else { continue };
            let most_lost = subscription.most_lost().max(other.most_lost());
            subscription.totals.lost = subscription.totals.lost.min(other.totals.lost);
            subscription.removed_unwanted = most_lost - subscription.totals.lost;
        }
    }
}

/// The cleanup may remove some of the removable messages just before a purge. The log is empty afterwards, so only the
/// purge's `deleted_count` shows how many. A count that removable messages can't explain stays a mismatch.
pub(super) fn adopt_removals_before_purge(
    model: &mut Model,
    name: TopicName,
    deleted_count: u64,
) -> Result<(), Mismatch> {
    let stored_count = model.topics.get(&name).map_or(0, |topic| topic.messages.len());
    let mut removed = model.removable(name);
    removed.truncate(stored_count.saturating_sub(usize::try_from(deleted_count).unwrap_or(usize::MAX)));
    model.adopt_removed(name, &removed)
}

/// Adopts the messages that have arrived during a pull, up to the last one that the pull has got in each partition.
/// Later ones may have followed the pull, so they are left to the next look at the logs.
pub(super) async fn adopt_late_arrivals(
    model: &mut Model,
    driver: &mut Driver,
    name: Name,
    deliveries: &[Delivery],
) -> Result<(), Mismatch> {
    if !deliveries.iter().any(|delivery| model.may_be_late_arrival(name, delivery.place)) {
        return Ok(());
    }

    let mut logs = driver.read_logs(&Vec::from_iter(model.topics.keys().copied())).await?;
    if let Some(log) = logs.get_mut(&model.subscriptions[&name].topic) {
        log.retain(|place, _| {
            deliveries.iter().any(|it| it.place.partition == place.partition && it.place.offset >= place.offset)
        });
    }
    // A delivery of a message that this can't adopt is a mismatch, and the next look at the logs judges the rest.
    let _ = adopt_appended(model, &logs);
    Ok(())
}

/// The step as the driver has sent it. A stream gets credit only for the messages that the model has expected.
pub(super) fn as_sent(model: &Model, step: Step, expected: Outcome) -> Step {
    let is_stream = |name: Name| model.subscriptions.get(&name).is_some_and(|it| it.consumer == Consumer::Stream);
    match (step, expected) {
        (Step::Pull { name, count }, Ok(Answer::Delivered(credit))) if credit > 0 && is_stream(name) => {
            Step::Pull { name, count: u32::try_from(credit).unwrap_or(count) }
        }
        _ => step,
    }
}
