//! Sends the independent steps of a plan concurrently. Each change waits for the disks of a quorum, and a new topic
//! also for an election, so sending many steps one by one would be slow.

use std::collections::BTreeMap;

use futures::future::join_all;

use super::plan::{Operation, Step};

/// The most requests that are in flight together.
pub(super) const REQUESTS_AT_ONCE: usize = 32;

/// The most partitions that are created together. A node checks `limits.partitions_per_node` against the topics that
/// exist, so concurrent creations can exceed that limit by this many.
const PARTITIONS_AT_ONCE: u32 = 256;

/// The name that a step shares with the steps of its kind that it must not overtake. `None`: the step runs alone,
/// because it may remove messages, or depend on any earlier step. So no such step follows a failed one.
fn sequence_of(step: &Step) -> Option<&str> {
    match &step.operation {
        Operation::CreateTopic { .. }
        | Operation::SetTopicSchema(_)
        | Operation::PutSchedule { .. }
        | Operation::DeleteSchedule => Some(&step.name),
        // The older subscriptions of a queue decide which messages a new one gets.
        Operation::CreateSubscription(spec, _) => Some(&spec.topic),
        Operation::PutSchema(_)
        | Operation::UpdateTopic(..)
        | Operation::DeleteTopic
        | Operation::UpdateSubscription { .. }
        | Operation::DeleteSubscription
        | Operation::CreateRoute(..)
        | Operation::UpdateRoute(_) => None,
    }
}

/// Cuts the steps into batches for [`execute`]. A batch may begin only after the one before it has succeeded.
pub(super) fn cut(steps: &[Step]) -> Vec<&[Step]> {
    let is_deletion = |step: &Step| matches!(step.operation, Operation::DeleteSchedule);
    let runs = steps.chunk_by(|one, next| {
        let are_alike = one.kind == next.kind && is_deletion(one) == is_deletion(next);
        are_alike && sequence_of(one).is_some() && sequence_of(next).is_some()
    });
    let mut batches = Vec::new();
    for run in runs {
        let most_partitions = run.iter().map(new_partitions).max().unwrap_or_default();
        let fitting = PARTITIONS_AT_ONCE / most_partitions.max(1);
        batches.extend(run.chunks((fitting as usize).clamp(1, REQUESTS_AT_ONCE)));
    }
    batches
}

fn new_partitions(step: &Step) -> u32 {
    if let Operation::CreateTopic { spec, .. } = &step.operation { spec.partitions.unwrap_or(1) } else { 0 }
}

/// Runs the sequences of a batch concurrently, each up to its first failure. Returns the results of the steps that ran,
/// in the order of the batch.
pub(super) async fn execute<'a, E, F: Future<Output = Result<(), E>>>(
    batch: &'a [Step],
    send: impl Fn(&'a Step) -> F,
) -> Vec<(&'a Step, Result<(), E>)> {
    let mut sequences: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for (position, step) in batch.iter().enumerate() {
        sequences.entry(sequence_of(step)).or_default().push(position);
    }
    let mut sequences = Vec::from_iter(sequences.into_values());
    sequences.sort();

    let send = &send;
    let run = |sequence: Vec<usize>| async move {
        let mut results = Vec::new();
        for position in sequence {
            let result = send(&batch[position]).await;
            let has_failed = result.is_err();
            results.push((position, result));
            if has_failed {
                break;
            }
        }
        results
    };
    let results = BTreeMap::from_iter(join_all(sequences.into_iter().map(run)).await.into_iter().flatten());
    results.into_iter().map(|(position, result)| (&batch[position], result)).collect()
}

#[cfg(test)]
mod tests {
    use quorate_client::{DeliveryControls, SubscriptionSpec, TopicOptions, TopicSpec};

    use super::*;

    fn subscription(name: &str, topic: &str) -> Step {
        let spec = SubscriptionSpec::named(name, topic);
        Step::create("subscription", name, Operation::CreateSubscription(spec, DeliveryControls::default()))
    }

    #[test]
    fn a_batch_has_steps_of_one_kind_and_a_step_that_may_remove_messages_runs_alone() {
        let mut steps = vec![Step::create("topic", "orders", Operation::SetTopicSchema(None))];
        steps.extend((0..=REQUESTS_AT_ONCE).map(|_| subscription("billing", "orders")));
        steps.extend([(); 2].map(|()| Step::create("subscription", "old", Operation::DeleteSubscription)));
        steps.extend([(); 2].map(|()| Step::create("schedule", "old", Operation::DeleteSchedule)));
        steps.extend([(); 2].map(|()| Step::create("topic", "old", Operation::DeleteTopic)));
        let sizes = Vec::from_iter(cut(&steps).into_iter().map(<[Step]>::len));
        assert_eq!(sizes, [1, REQUESTS_AT_ONCE, 1, 1, 1, 2, 1, 1]);
    }

    #[test]
    fn large_topics_are_created_few_at_a_time() {
        for (partitions, expected) in [(1, vec![3]), (100, vec![2, 1]), (1_000, vec![1, 1, 1])] {
            let steps = ["a", "b", "c"].map(|name| {
                let spec = TopicSpec { partitions: Some(partitions), ..TopicSpec::named(name) };
                let options = TopicOptions::default();
                Step::create("topic", name, Operation::CreateTopic { spec, keyed: false, options })
            });
            assert_eq!(Vec::from_iter(cut(&steps).into_iter().map(<[Step]>::len)), expected);
        }
    }

    #[tokio::test]
    async fn a_failure_stops_the_later_subscriptions_of_its_topic_and_results_keep_their_order() {
        let steps = [("a", "orders"), ("fails", "invoices"), ("c", "orders"), ("d", "invoices"), ("e", "returns")];
        let steps = steps.map(|(name, topic)| subscription(name, topic));
        let results = execute(&steps, |step| async move { if step.name == "fails" { Err(()) } else { Ok(()) } }).await;
        let results = Vec::from_iter(results.iter().map(|(step, result)| (step.name.as_str(), result.is_ok())));
        assert_eq!(results, [("a", true), ("fails", false), ("c", true), ("e", true)]);
    }
}
