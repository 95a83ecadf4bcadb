//! The steps at the end of every sequence. They show whether each subscription delivers exactly what it owes, whether
//! each queue has kept exactly its unhandled jobs, and whether the cleanup and an erasure do their work and then rest.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::mismatch::Mismatch;
use super::model::{MINUTE_MS, Topic};
use super::operations::{
    Action, Consumer, Name, Step, SubscriptionChange, SubscriptionOptions, TopicChange, TopicName,
};
use super::run::{AGREEMENT_TIME, NOTICE_TIME, Run};

/// Longer than the seven days for which a topic keeps its messages by default.
const RETENTION_MINUTES: u64 = 11_520;

/// The time without a new log entry that shows a cluster at rest. The cleanup's longest pause is ten seconds.
const QUIET_TIME: Duration = Duration::from_secs(11);

/// The time in which a cluster must come to rest. Single late entries are allowed, such as the expiry of Kafka offsets.
const REST_TIME_MAX: Duration = Duration::from_secs(90);

impl Run {
    pub(super) async fn close(&mut self) -> Result<(), Mismatch> {
        self.apply(Step::Audit {}).await?;
        // The lease of an abandoned post would last an hour, which is too long to simulate. A crash ends all leases.
        if self.model.has_abandoned_posts() {
            self.apply(Step::Kill {}).await?;
        }

        // The model leaves out a change of the mode while consumers hold messages.
        for name in Vec::from_iter(self.model.subscriptions.keys().copied()) {
            self.apply(Step::Settle { name, action: Action::Ack, only: None }).await?;
        }
        if self.model.is_closed {
            self.apply(Step::SetMode { closed: false }).await?;
        }
        for name in Vec::from_iter(self.model.schedules.keys().copied()) {
            self.apply(Step::DeleteSchedule { name }).await?;
        }
        for name in Vec::from_iter(self.model.subscriptions.values().filter(|it| it.is_paused).map(|it| it.name)) {
            self.apply(Step::Resume { name }).await?;
        }
        self.work_off().await?;
        self.apply(Step::Audit {}).await?;

        self.replace_subscriptions_of_queues().await?;
        self.clean_up().await?;
        self.apply(Step::Erase {}).await?;

        // A queue's bitmap of handled jobs must end when the topic is an ordinary one again.
        for topic in self.topics_with(|topic| topic.settings.is_queue && topic.messages.is_empty()) {
            let change = TopicChange { queue: Some(false), ..TopicChange::default() };
            self.apply(Step::UpdateTopic { topic, change }).await?;
        }
        self.await_rest().await
    }

    /// Law 4: deletes all subscriptions, and gives each queue a new one, which must get exactly the unhandled jobs.
    async fn replace_subscriptions_of_queues(&mut self) -> Result<(), Mismatch> {
        let queues = self.topics_with(|topic| topic.settings.is_queue && !topic.messages.is_empty());
        if queues.is_empty() {
            return Ok(());
        }
        for name in Vec::from_iter(self.model.subscriptions.keys().copied()) {
            self.apply(Step::DeleteSubscription { name, force: true }).await?;
        }
        for (topic, name) in queues.into_iter().zip(Name::ALL.iter().copied()) {
            let options = SubscriptionOptions::default();
            let change = SubscriptionChange::default();
            self.apply(Step::CreateSubscription { name, topic, options, change }).await?;
        }
        self.work_off().await?;
        self.apply(Step::Audit {}).await
    }

    /// Law 7: lets the kept times pass, asks for compactions, and waits until the messages are gone.
    async fn clean_up(&mut self) -> Result<(), Mismatch> {
        self.apply(Step::Advance { minutes: RETENTION_MINUTES }).await?;
        for topic in self.topics_with(|topic| topic.settings.is_compacted) {
            self.apply(Step::Compact { topic }).await?;
        }

        let began = Instant::now();
        loop {
            self.catch_up().await?;
            let overdue = self.model.topics.keys().find_map(|name| Some((*name, self.model.overdue_removal(*name)?)));
            let Some((topic, (kind, place))) = overdue else { return self.apply(Step::Audit {}).await };
            if began.elapsed() > AGREEMENT_TIME {
                let statuses = self.driver.get_topic(topic).await?.partition_status;
                return self.judge(vec![Mismatch::new(kind, topic, format!("{place} is left in {statuses:?}"))]);
            }
            sleep(NOTICE_TIME).await;
        }
    }

    /// Law 7: without clients, the cluster soon stops appending to its Raft logs. A step that a leader proposes again
    /// and again changes nothing that a client can read, so only this check finds it.
    async fn await_rest(&mut self) -> Result<(), Mismatch> {
        let began = Instant::now();
        loop {
            let before = self.driver.raft_entries().await;
            sleep(QUIET_TIME).await;
            let appended = self.driver.raft_entries().await.saturating_sub(before);
            if appended == 0 {
                return Ok(());
            }
            if began.elapsed() > REST_TIME_MAX {
                // The error of a failing task tells one cause from another.
                let findings = self.driver.findings().await?;
                let failure =
                    findings.iter().filter(|it| it.contains("has failed for")).find_map(|it| it.split_once(": "));
                let cause = failure.map(|(_, error)| format!(", because {error}")).unwrap_or_default();
                let kind = format!("an idle cluster that keeps writing{cause}");
                return self.judge(vec![Mismatch::in_cluster(&kind, format!("{appended} entries in {QUIET_TIME:?}"))]);
            }
        }
    }

    fn topics_with(&self, condition: fn(&Topic) -> bool) -> Vec<TopicName> {
        self.model.topics.iter().filter(|(_, topic)| condition(topic)).map(|(name, _)| *name).collect()
    }

    async fn apply(&mut self, step: Step) -> Result<(), Mismatch> {
        self.step(step).await.map(drop)
    }

    /// Pulls and acknowledges until no subscription has an open message. Time passes where a message isn't due yet.
    async fn work_off(&mut self) -> Result<(), Mismatch> {
        self.catch_up().await?;
        // A stream gets only the messages that the model expects, so a pull looks for any further ones.
        let streams =
            self.model.subscriptions.values().filter(|it| it.consumer == Consumer::Stream && self.model.is_running(it));
        for name in Vec::from_iter(streams.map(|subscription| subscription.name)) {
            self.pull_and_release(name).await?;
        }

        let mut is_first_round = true;
        loop {
            self.catch_up().await?;
            let mut steps = Vec::new();
            for subscription in self.model.subscriptions.values() {
                let name = subscription.name;
                // The first round also pulls where nothing is expected, to find messages that come again.
                let has_messages = !self.model.deliverable(subscription).is_empty();
                if !subscription.held(None).is_empty() {
                    steps.push(Step::Settle { name, action: Action::Ack, only: None });
                } else if !subscription.runs_by_itself() && (is_first_round || has_messages) {
                    steps.push(Step::Pull { name, count: 1_000 });
                }
            }
            steps.extend(self.step_to_next_due_time().filter(|_| steps.is_empty()));

            // A subscription that a revocation has stopped refuses its pull, so the first round may achieve nothing.
            let mut has_progress = std::mem::take(&mut is_first_round);
            for step in steps {
                has_progress |= self.step(step).await?.is_ok();
            }
            if !has_progress {
                return self.check_nothing_waits();
            }
        }
    }

    /// Law 7: no running subscription has a backlog left, except where a failed filter blocks it.
    /// The next audit shows that the broker agrees.
    fn check_nothing_waits(&self) -> Result<(), Mismatch> {
        for subscription in self.model.subscriptions.values().filter(|it| self.model.is_running(it)) {
            if let Some(place) =
                self.model.backlog(subscription).iter().find(|it| !self.model.is_blocked(subscription, **it))
            {
                let detail =
                    format!("{place} is {} in {}", self.model.describe(subscription, *place), subscription.name);
                return Err(Mismatch::new("a message without an exit", subscription.topic, detail));
            }
        }
        Ok(())
    }

    fn step_to_next_due_time(&self) -> Option<Step> {
        let now_ms = self.model.now_ms;
        if self.model.retry_times_ms().any(|due_ms| due_ms > now_ms) {
            return Some(Step::Wait {});
        }
        let owed = self.model.subscriptions.values().flat_map(|subscription| {
            self.model.entries_of(subscription).filter(|(place, _, content)| subscription.owes(*place, content))
        });
        let last_ms = owed.filter_map(|(.., content)| content.deliver_at_ms).filter(|due_ms| *due_ms > now_ms).max()?;
        Some(Step::Advance { minutes: (last_ms - now_ms).div_ceil(MINUTE_MS).next_multiple_of(30) })
    }
}
