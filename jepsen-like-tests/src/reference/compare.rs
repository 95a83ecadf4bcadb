//! Compares what the cluster shows with the model: in an audit everything, and after a step one topic's subscriptions.

mod subscriptions;
mod topics;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use self::subscriptions::compare_subscription;
use self::topics::compare_topic;
use super::mismatch::Mismatch;
use super::model::{Marker, State, Subscription, TextKind};
use super::operations::{Consumer, Name, TopicName};
use super::run::{AGREEMENT_TIME, NOTICE_TIME, Run};

/// Collects the mismatches of one resource.
struct Comparison<'a> {
    run: &'a Run,
    topic: Option<TopicName>,
    subject: String,
    mismatches: &'a mut Vec<Mismatch>,
}

impl Comparison<'_> {
    /// The comparison of one of the resource's partitions.
    fn of_partition(&mut self, partition: u32) -> Comparison<'_> {
        let subject = format!("{}, partition {partition}", self.subject);
        Comparison { run: self.run, topic: self.topic, subject, mismatches: self.mismatches }
    }

    /// Whether something differs in the topic or in one of its subscriptions. A known fault after which the sequence
    /// continues doesn't count.
    fn has_mismatch_in_topic(&self) -> bool {
        self.mismatches.iter().any(|it| it.topic == self.topic && self.run.harmless_fault(it).is_none())
    }

    fn fail(&mut self, kind: &str, expected: impl Debug, actual: impl Debug) {
        let detail = format!("{}: expected {expected:?}, got {actual:?}", self.subject);
        self.mismatches.push(match self.topic {
            Some(topic) => Mismatch::new(kind, topic, detail),
            None => Mismatch::in_cluster(kind, detail),
        });
    }

    fn equal<T: PartialEq + Debug>(&mut self, what: &str, expected: T, actual: T) {
        if expected != actual {
            self.fail(&format!("{what} differs"), expected, actual);
        }
    }

    fn count(&mut self, what: &str, expected: u64, actual: u64) {
        self.within(what, expected, expected, actual);
    }

    fn within(&mut self, what: &str, least: u64, most: u64, actual: u64) {
        if actual < least {
            self.fail(&format!("{what} is too low"), least, actual);
        } else if actual > most {
            self.fail(&format!("{what} is too high"), most, actual);
        }
    }
}

/// How much of the cluster is compared.
#[derive(Clone, Copy)]
enum Scope {
    Everything,
    SubscriptionsOf(TopicName),
}

impl Run {
    pub(super) async fn audit(&mut self) -> Result<(), Mismatch> {
        self.await_agreement(Scope::Everything).await
    }

    pub(super) async fn compare_subscriptions_of(&mut self, topic: TopicName) -> Result<(), Mismatch> {
        self.await_agreement(Scope::SubscriptionsOf(topic)).await
    }

    /// Compares until nothing differs. Figures come from background work, so they may take some time to agree.
    async fn await_agreement(&mut self, scope: Scope) -> Result<(), Mismatch> {
        // Copies can take long to pass a full queue, and the figures can only agree afterwards.
        self.catch_up().await?;
        let began = Instant::now();
        loop {
            let mismatches = self.compare(scope).await?;
            // A known fault that leaves the model in step doesn't get the whole time, because every audit would wait.
            let is_final = |mismatch: &Mismatch| match self.harmless_fault(mismatch) {
                Some(fault) => self.has_met(fault) || began.elapsed() > 2 * NOTICE_TIME,
                None => began.elapsed() > AGREEMENT_TIME,
            };
            if mismatches.iter().all(is_final) {
                return self.judge(mismatches);
            }
            sleep(Duration::from_millis(400) + began.elapsed() / 2).await;
            self.catch_up().await?;
        }
    }

    async fn compare(&mut self, scope: Scope) -> Result<Vec<Mismatch>, Mismatch> {
        let mut mismatches = Vec::new();
        if let Scope::Everything = scope {
            self.observe(&Vec::from_iter(self.model.topics.keys().copied())).await?;
            self.compare_resources(&mut mismatches).await?;
        }
        for subscription in self.model.subscriptions.values() {
            if !matches!(scope, Scope::SubscriptionsOf(topic) if topic != subscription.topic) {
                let shown = self.driver.get_subscription(subscription.name).await?;
                compare_subscription(self, subscription, &shown, &mut mismatches);
                self.compare_states(subscription, &mut mismatches).await?;
            }
            if matches!(scope, Scope::Everything) && subscription.consumer == Consumer::ShareGroup {
                self.compare_share_group(subscription, &mut mismatches).await?;
            }
        }
        for (name, topic) in self.model.topics.iter().filter(|_| matches!(scope, Scope::Everything)) {
            let shown = self.driver.get_topic(*name).await?;
            compare_topic(self, *name, topic, &shown, &mut mismatches);
        }
        Ok(mismatches)
    }

    /// Returns a mismatch while a route or a push subscription hasn't committed what the model has done.
    pub(super) async fn compare_progress(&self, name: Name) -> Result<Option<Mismatch>, Mismatch> {
        let Some(subscription) = self.model.subscriptions.get(&name) else { return Ok(None) };
        let mut mismatches = Vec::new();
        compare_subscription(self, subscription, &self.driver.get_subscription(name).await?, &mut mismatches);
        let figures = ["the backlog", "the count in flight", "the dead-lettered total is too low"];
        let is_progress = |mismatch: &Mismatch| figures.iter().any(|it| mismatch.kind.starts_with(it));
        Ok(mismatches.into_iter().find(|mismatch| is_progress(mismatch) && self.harmless_fault(mismatch).is_none()))
    }

    /// Compares the lists of resources, the schedules, the half messages and the consumer groups.
    async fn compare_resources(&self, mismatches: &mut Vec<Mismatch>) -> Result<(), Mismatch> {
        let model = &self.model;
        let shown = self.driver.list_resources().await?;
        let mut all = Comparison { run: self, topic: None, subject: "the cluster".to_owned(), mismatches };
        all.equal("the list of topics", names(model.topics.keys()), shown.topics);
        all.equal("the list of subscriptions", names(model.subscriptions.keys()), shown.subscriptions);
        all.equal("the list of unexplained posts", Vec::new(), self.driver.unexplained_posts());
        all.count("the count of half messages", model.half_messages.len() as u64, shown.half_messages);

        let schedules = model.schedules.iter().map(|(name, it)| {
            let owner = it.owner.map(|owner| format!("key:{owner}")).unwrap_or_default();
            (name.to_string(), it.topic.to_string(), it.is_paused, owner, it.start_ms)
        });
        let shown_schedules = shown.schedules.into_iter().map(|it| {
            let start_ms = it.start_time.map(|time| time.seconds.unsigned_abs() * 1_000);
            (it.name, it.topic, it.paused, it.owner, start_ms)
        });
        all.equal("the list of schedules", Vec::from_iter(schedules), Vec::from_iter(shown_schedules));

        for (name, group) in model.consumer_groups.iter().filter(|(_, group)| !group.offsets.is_empty()) {
            let expected =
                group.offsets.iter().map(|((topic, partition), offset)| ((topic.to_string(), *partition), *offset));
            all.equal(
                "the position of a consumer group",
                BTreeMap::from_iter(expected),
                self.driver.group_offsets(*name).await?,
            );
        }

        // Law 9: a closed cluster names what acts without anybody's rights.
        let schedules =
            model.schedules.iter().filter(|(_, it)| it.owner.is_none()).map(|(name, _)| ("schedule", *name));
        let subscriptions = model.subscriptions.values().filter(|it| it.lacks_owner());
        let subscriptions =
            subscriptions.map(|it| (if it.route.is_some() { "route" } else { "subscription" }, it.name));
        let ownerless = Vec::from_iter(schedules.chain(subscriptions));
        if model.is_closed && !ownerless.is_empty() {
            let findings = self.driver.findings().await?;
            for (kind, name) in ownerless {
                let wanted = format!("{kind} {name} lacks an owner");
                if !findings.iter().any(|text| text.contains(&wanted)) {
                    all.fail(&format!("no finding names a {kind} without an owner"), name, &findings);
                }
            }
        }
        Ok(())
    }

    async fn compare_states(
        &self,
        subscription: &Subscription,
        mismatches: &mut Vec<Mismatch>,
    ) -> Result<(), Mismatch> {
        for (place, shown) in self.driver.message_statuses(subscription).await? {
            let subject = format!("{place} in {}", subscription.name);
            let mut message = Comparison { run: self, topic: Some(subscription.topic), subject, mismatches };
            let state = shown.state().as_str_name().trim_start_matches("MESSAGE_STATE_").to_lowercase();
            let expected = self.model.states_of(subscription, place);
            if !expected.contains(&state.as_str()) {
                let kind = format!("a message that is {} shows as {state}", self.model.describe(subscription, place));
                message.fail(&kind, expected, &shown);
                continue;
            }

            message.equal(
                "the presence of a message's next time",
                matches!(state.as_str(), "scheduled" | "retrying"),
                shown.next_time.is_some(),
            );

            let reason = shown.unknown_reason().as_str_name().trim_start_matches("UNKNOWN_REASON_").to_lowercase();
            let is_reason_right = match state.as_str() {
                "unknown" => self.model.is_unknown_because(subscription, place, &reason),
                _ => reason == "unspecified",
            };
            if !is_reason_right {
                let described = self.model.describe(subscription, place);
                message.fail(&format!("a message that is {described} has the reason {reason}"), described, &shown);
            }

            if let "running" | "retrying" | "dead" = state.as_str() {
                let entry = &subscription.entries[&place];
                let attempts = entry.failed_attempts + u32::from(entry.state == State::Held);
                message.count("a message's count of attempts", attempts.into(), shown.attempts.into());
                message.equal("a message's last error", &entry.last_error, &Marker::parse(&shown.last_error));
            }
        }
        Ok(())
    }

    /// A share group names its subscription, and its start offset must not lie beyond a message that is owed.
    async fn compare_share_group(
        &self,
        subscription: &Subscription,
        mismatches: &mut Vec<Mismatch>,
    ) -> Result<(), Mismatch> {
        let subject = subscription.name.to_string();
        let mut group = Comparison { run: self, topic: Some(subscription.topic), subject, mismatches };
        let subscriptions = self.driver.share_subscriptions(subscription.name).await?;
        group.equal("a share group's list of subscriptions", Some(vec![subscription.name.to_string()]), subscriptions);

        let start_offsets = self.driver.share_start_offsets(subscription).await?;
        let partitions = &self.model.topics[&subscription.topic].partitions;
        group.equal("a share group's list of partitions", partitions.len(), start_offsets.len());
        for (partition, start_offset) in start_offsets {
            let first = self.model.backlog(subscription).into_iter().find(|place| place.partition == partition);
            match (u64::try_from(start_offset), first) {
                (Ok(offset), Some(first)) => group.within("a share group's start offset", 0, first.offset, offset),
                (Ok(_), None) => {}
                (Err(_), _) => group.fail("a share group has no start offset", first, start_offset),
            }
        }
        Ok(())
    }

    /// Law 9: the result of a restore or a promotion names what will now publish or post in both clusters.
    pub(super) fn unnamed_senders(&self, result: &str) -> Vec<Mismatch> {
        let schedules =
            self.model.schedules.iter().filter(|(_, it)| !it.is_paused).map(|(name, _)| ("schedule", *name));
        let pushes = self.model.subscriptions.values().filter(|it| it.consumer == Consumer::Push && !it.is_paused);
        let senders = schedules.chain(pushes.map(|it| ("push subscription", it.name)));
        let unnamed = senders.filter(|(_, name)| !result.contains(&name.to_string()));
        let mismatch = |(kind, name)| {
            Mismatch::in_cluster(&format!("a copy starts a {kind} without naming it"), format!("{name}"))
        };
        unnamed.map(mismatch).collect()
    }

    /// Runs an erasure, and searches the disks for the texts whose owners were removed before it.
    pub(super) async fn erase(&mut self) -> Result<(), Mismatch> {
        let mut mismatches = Vec::new();
        // A search proves something only if it finds the texts that are stored.
        for marker in self.model.texts_on_disk(self.may_have_rewritten()) {
            if !self.driver.is_on_disk(marker).await {
                mismatches.push(Mismatch::in_cluster("a search of the disks misses a stored text", marker.0.clone()));
            }
        }

        self.driver.erase().await?;
        for text in self.model.texts_to_erase() {
            if self.driver.is_on_disk(&text.marker).await {
                let cause = if text.was_cleaned_up { ", after the cleanup" } else { "" };
                let kind = format!("an erasure leaves {}{cause}", text.kind.describe());
                mismatches.push(Mismatch::in_cluster(&kind, text.marker.0.clone()));
            }
        }
        self.judge(mismatches)
    }
}

impl TextKind {
    fn describe(self) -> &'static str {
        match self {
            Self::MessageData => "a removed message",
            Self::ErrorText => "the error text of a removed message",
            Self::ScheduleData => "the message of a deleted schedule",
            Self::Label => "the label of a deleted resource",
        }
    }
}

fn names<T: ToString>(names: impl Iterator<Item = T>) -> BTreeSet<String> {
    names.map(|name| name.to_string()).collect()
}
