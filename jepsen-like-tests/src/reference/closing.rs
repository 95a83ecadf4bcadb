//! The steps at the end of every sequence. They show whether each subscription delivers exactly what it owes, and
//! whether each queue has kept exactly its unhandled jobs.

use tokio::time::{Instant, sleep};

use super::mismatch::Mismatch;
use super::model::MINUTE_MS;
use super::operations::{Action, Consumer, Name, Step, SubscriptionChange, SubscriptionOptions, TopicName};
use super::run::{AGREEMENT_TIME, NOTICE_TIME, Run};

/// Longer than the longest `acknowledged_minutes`, and than the day for which a queue keeps a reported job.
const RETENTION_MINUTES: u64 = 1_500;

impl Run {
    pub(super) async fn close(&mut self) -> Result<(), Mismatch> {
        self.apply(Step::Audit {}).await?;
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

        let queues =
            self.model.topics.iter().filter(|(_, topic)| topic.settings.is_queue && !topic.messages.is_empty());
        let queues = Vec::from_iter(queues.map(|(name, _)| *name));
        if queues.is_empty() {
            return Ok(());
        }
        for name in Vec::from_iter(self.model.subscriptions.keys().copied()) {
            self.apply(Step::DeleteSubscription { name }).await?;
        }
        for (topic, name) in queues.iter().copied().zip(Name::ALL.iter().copied()) {
            let (options, change) = (SubscriptionOptions::default(), SubscriptionChange::default());
            self.apply(Step::CreateSubscription { name, topic, options, change }).await?;
        }
        self.work_off().await?;
        self.apply(Step::Audit {}).await?;
        self.apply(Step::Advance { minutes: RETENTION_MINUTES }).await?;
        self.await_empty(&queues).await?;
        self.apply(Step::Audit {}).await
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
            is_first_round = false;

            let mut has_progress = false;
            for step in steps {
                has_progress |= self.step(step).await?.is_ok();
            }
            if !has_progress {
                return self.check_nothing_waits();
            }
        }
    }

    /// Law 2: no running subscription has a backlog left. The next audit shows that the broker agrees.
    fn check_nothing_waits(&self) -> Result<(), Mismatch> {
        for subscription in self.model.subscriptions.values().filter(|it| self.model.is_running(it)) {
            if let Some(place) = self.model.backlog(subscription).first() {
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

    /// A queue must free a partition whose messages may all be removed.
    async fn await_empty(&mut self, queues: &[TopicName]) -> Result<(), Mismatch> {
        let began = Instant::now();
        loop {
            self.catch_up().await?;
            let is_unfreed = |name: &TopicName| {
                let removable = self.model.removable(*name);
                let is_all_removable =
                    |partition| self.model.topics[name].messages_in(partition).all(|(it, _)| removable.contains(it));
                removable.iter().any(|place| is_all_removable(place.partition))
            };
            let Some(topic) = queues.iter().copied().find(is_unfreed) else { return Ok(()) };
            if began.elapsed() > AGREEMENT_TIME {
                let detail = format!("{:?} are left", self.model.removable(topic));
                return self.judge(vec![Mismatch::new("a queue that doesn't free its finished jobs", topic, detail)]);
            }
            sleep(NOTICE_TIME).await;
        }
    }
}
