//! Runs one sequence: applies each step to a simulated cluster and to the model, and compares the results.
//!
//! Between two steps, the run waits for routed copies, dead letters, occurrences and posts, so that the model's state
//! is definite. It doesn't wait for the cleanup, because a pause would hide the faults that lose jobs.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::adoption::{adopt_late_arrivals, adopt_logs, apply_with_reply};
use super::driver::{Driver, Reply, simulate};
use super::events::{Events, MessageStates};
use super::known::KnownFaults;
use super::mismatch::Mismatch;
use super::model::{Answer, Delivery, MINUTE_MS, Model, Outcome, Place, Rejection, Totals};
use super::operations::{Consumer, Name, Step, TopicName};
use super::pauses::{RetentionState, reopens_handled_job};
use super::sequence::Sequence;
use super::unseen::{UNEXPLAINED_OFFSET, adopt_unseen};

/// The time that the broker has to do its background work, or to agree with the model in an audit.
pub(super) const AGREEMENT_TIME: Duration = Duration::from_secs(30);

/// No call is made this close to a due time, because either result would be right.
const DUE_TIME_MARGIN_MS: u64 = 3_000;

/// The broker's periodic tasks run once a second, and have noticed a change after this time.
pub(super) const NOTICE_TIME: Duration = Duration::from_millis(2_500);

/// A leader that waits for a delayed message reads the clock at least this often, and only then notices a jump.
const CLOCK_CHECK_MS: u64 = 5_000;

/// A step that takes longer has hung.
const STEP_TIME_MAX: Duration = Duration::from_secs(900);

/// The result of a sequence.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The mismatch that no known fault explains. The sequence has failed if there is one.
    pub failure: Option<Mismatch>,
    /// The known faults that the sequence has met.
    pub known_faults: BTreeSet<String>,
    /// The number of the sequence's steps that were begun, before a mismatch ended it.
    pub steps_begun: usize,
    /// How many of those steps were left out, because the model doesn't determine their result.
    pub steps_left_out: usize,
    /// Whether the sequence has reached its end.
    pub is_complete: bool,
    /// The simulated time that the sequence took.
    pub simulated_ms: u64,
    /// The RPCs, input fields, enum values and Kafka requests that occurred in accepted calls.
    pub surface: BTreeSet<String>,
    /// One line for each step and its effects.
    pub trace: Vec<String>,
}

/// Runs a sequence in a new simulated cluster. A process can run only one, or the result isn't repeatable.
///
/// # Errors
/// If the simulation can't start, or a node fails.
pub fn run(sequence: &Sequence, known: &KnownFaults) -> Result<Report, String> {
    let report = Rc::new(RefCell::new(Report::default()));
    let sequence = sequence.clone();
    let known = known.clone();
    let result = Rc::clone(&report);
    let simulated_ms = simulate(sequence.setup, async move |driver| {
        let mut run = Run {
            model: Model::new(sequence.setup, driver.now_ms()),
            driver,
            known,
            events: Events::default(),
            states: MessageStates::default(),
            busy_subscriptions: BTreeSet::new(),
            awaited_removals: BTreeMap::new(),
            new_posts: VecDeque::new(),
            totals: BTreeMap::new(),
            skips_committed_at: Instant::now(),
            report: Report::default(),
        };
        match run.all_steps(&sequence).await {
            Ok(()) => run.report.is_complete = true,
            Err(mismatch) => run.end_at(mismatch),
        }
        run.report.surface = run.driver.surface();
        *result.borrow_mut() = run.report;
    })?;
    Ok(Report { simulated_ms, ..report.take() })
}

/// The state of a running sequence.
pub(super) struct Run {
    pub(super) model: Model,
    pub(super) driver: Driver,
    known: KnownFaults,
    events: Events,
    states: MessageStates,
    /// The routes and push subscriptions whose last changes the broker hasn't confirmed yet.
    busy_subscriptions: BTreeSet<Name>,
    /// The messages that retention may remove, and the state of their partitions in which it has had the time to.
    pub(super) awaited_removals: BTreeMap<(TopicName, Place), RetentionState>,
    /// The posts that the model hasn't adopted yet, the oldest first.
    new_posts: VecDeque<(Name, Delivery)>,
    /// The totals of each subscription, when the run last waited for its ends.
    totals: BTreeMap<Name, Totals>,
    /// When the leaders will have committed the latest skips of messages that a filter doesn't match.
    pub(super) skips_committed_at: Instant,
    report: Report,
}

impl Run {
    async fn all_steps(&mut self, sequence: &Sequence) -> Result<(), Mismatch> {
        let hang = |step: &str| Mismatch::in_cluster("a step that doesn't end", step.to_owned());
        self.driver.await_leaders().await?;
        if sequence.steps.iter().any(|step| matches!(step, Step::SetMode { .. })) {
            self.driver.create_worker_key().await?;
        }

        for step in &sequence.steps {
            self.report.steps_begun += 1;
            let outcome = timeout(STEP_TIME_MAX, self.step(*step)).await.map_err(|_| hang(&step.to_string()))??;
            self.report.steps_left_out += usize::from(outcome == Err(Rejection::Unspecified));
        }
        self.note("the closing steps begin");
        timeout(STEP_TIME_MAX, self.close()).await.map_err(|_| hang("the closing steps"))?
    }

    fn end_at(&mut self, mismatch: Mismatch) {
        self.note_transitions();
        self.note(format!("mismatch: {mismatch}"));
        match self.explain(&mismatch) {
            Some((name, _)) => drop(self.report.known_faults.insert(name.to_owned())),
            None => self.report.failure = Some(mismatch),
        }
    }

    /// The known fault that explains a mismatch, and whether the sequence can continue after that fault.
    fn explain(&self, mismatch: &Mismatch) -> Option<(&str, bool)> {
        let by_events_of = |topic| self.known.explain(mismatch, self.events.of(topic));
        by_events_of(mismatch.topic).or_else(|| by_events_of(Some(mismatch.destination?)))
    }

    /// The known fault that explains a mismatch, if the sequence can continue after that fault.
    pub(super) fn harmless_fault(&self, mismatch: &Mismatch) -> Option<&str> {
        let (name, continues) = self.explain(mismatch)?;
        continues.then_some(name)
    }

    /// Whether an earlier step may have rewritten a log. A rewrite compresses the messages, which hides their markers.
    pub(super) fn may_have_rewritten(&self) -> bool {
        let earlier = self.events.of(None).split_last().map_or(&[][..], |(_, earlier)| earlier);
        earlier.iter().any(|step| step.starts_with("erase") || step.starts_with("copy") || step.contains("compact"))
    }

    pub(super) fn has_met(&self, fault: &str) -> bool {
        self.report.known_faults.contains(fault)
    }

    /// Notes the mismatches after which the sequence can continue, and returns one of the others.
    pub(super) fn judge(&mut self, mismatches: Vec<Mismatch>) -> Result<(), Mismatch> {
        let mut others = Vec::new();
        for mismatch in mismatches {
            match self.harmless_fault(&mismatch).map(str::to_owned) {
                Some(fault) if self.has_met(&fault) => {}
                Some(fault) => {
                    self.note(format!("known fault {fault}: {mismatch}"));
                    self.report.known_faults.insert(fault);
                }
                None => others.push(mismatch),
            }
        }
        // A known fault must not hide a mismatch that nothing explains.
        others.sort_by_key(|mismatch| self.explain(mismatch).is_some());
        others.iter().skip(1).for_each(|other| self.note(format!("further mismatch: {other}")));
        others.into_iter().next().map_or(Ok(()), Err)
    }

    fn note(&mut self, line: impl Display) {
        let seconds = turmoil::sim_elapsed().unwrap_or_default().as_secs_f64();
        self.report.trace.push(format!("{seconds:7.2} s  {line}"));
    }

    /// Applies one step, and returns the model's outcome.
    pub(super) async fn step(&mut self, step: Step) -> Result<Outcome, Mismatch> {
        // A step that frees a waiting letter must not race with retention for its message, so retention goes first.
        if self.overtakes_letters(step) && !self.model.may_lose_letter() {
            self.pass_time().await;
        } else {
            self.catch_up().await?;
        }
        if self.model.clone().apply(step) != Err(Rejection::Unspecified) {
            self.prepare(step).await?;
        }
        let mut after = self.model.clone();
        let expected = after.apply(step);
        if expected == Err(Rejection::Unspecified) {
            self.note(format!("{step}: left out"));
            return Ok(expected);
        }

        self.note(format!("{step}: {expected:?}"));
        if expected.is_ok() {
            self.events.note_step(step, &self.model);
        }
        let topic = step.topic(&self.model);
        let needs_pause = expected.is_ok() && reopens_handled_job(step, &self.model, &after);
        match step {
            Step::Audit {} => self.audit().await?,
            Step::Erase {} => self.erase().await?,
            Step::Advance { minutes } => self.advance(minutes * MINUTE_MS).await?,
            Step::Wait {} => self.await_retries().await?,
            _ => self.call(step, expected).await?,
        }
        if needs_pause {
            self.sleep_and_read(NOTICE_TIME).await?;
        }
        self.await_background_ends().await?;

        if let Some(topic) = topic.filter(|_| self.model.setup.compares_every_step) {
            self.compare_subscriptions_of(topic).await?;
        }
        Ok(expected)
    }

    /// Whether a step is sent while dead letters of its subscription are being published, as a script might do.
    pub(super) fn overtakes_letters(&self, step: Step) -> bool {
        let name = match step {
            Step::UpdateSubscription { name, change } if change.attempts.is_some() && change.filter.is_none() => name,
            Step::DeleteSubscription { name, force: true } => name,
            _ => return false,
        };
        self.model.subscriptions.get(&name).is_some_and(|it| !it.unsent_letters.is_empty() && !it.runs_by_itself())
    }

    /// Waits until no due time is near, and tells the model the time.
    async fn pass_time(&mut self) {
        loop {
            let now_ms = self.driver.now_ms();
            let near = self.model.due_times_ms().filter(|due_ms| due_ms.abs_diff(now_ms) < DUE_TIME_MARGIN_MS).max();
            match near {
                Some(due_ms) => sleep(Duration::from_millis(due_ms + DUE_TIME_MARGIN_MS - now_ms)).await,
                None => return self.model.advance_to(now_ms),
            }
        }
    }

    pub(super) async fn await_retries(&mut self) -> Result<(), Mismatch> {
        let last_ms = self.model.retry_times_ms().max().unwrap_or(0);
        sleep(Duration::from_millis(last_ms.saturating_sub(self.driver.now_ms()))).await;
        self.catch_up().await
    }

    /// Moves all clocks forward. They stop where a message is due that the broker ends by itself, because that
    /// message would otherwise race with its own expiry or with retention.
    async fn advance(&mut self, mut left_ms: u64) -> Result<(), Mismatch> {
        while left_ms > 0 {
            let now_ms = self.driver.now_ms();
            let entries = self.model.subscriptions.values().flat_map(|subscription| {
                self.model.entries_of(subscription).filter(move |(.., content)| {
                    let fails_when_read = subscription.has_had_consumer && subscription.verdict(content).is_none();
                    subscription.runs_by_itself() || fails_when_read
                })
            });
            let due_times = entries.filter(|(_, entry, _)| !entry.is_settled()).filter_map(|(.., it)| it.deliver_at_ms);
            let next_ms = due_times.filter(|due_ms| *due_ms > now_ms).min();
            let jump_ms = next_ms.map_or(left_ms, |due_ms| left_ms.min((due_ms - now_ms).next_multiple_of(MINUTE_MS)));

            // They also stop shortly before that time, so that retention comes first where it is due first.
            let jump_ms = if next_ms.is_some() && jump_ms > 2 * MINUTE_MS { jump_ms - 2 * MINUTE_MS } else { jump_ms };

            self.driver.advance_clocks(jump_ms).await;
            left_ms -= jump_ms;
            let noticed_ms = self.driver.now_ms() + CLOCK_CHECK_MS;
            sleep(NOTICE_TIME).await;
            self.catch_up().await?;

            // Neither a post nor the backlog shows when a leader has skipped a due message. A seek, a pause, a restart
            // or a new filter must not come before the leader has noticed the jump and committed that skip.
            if next_ms.is_some_and(|due_ms| due_ms <= noticed_ms) {
                sleep(Duration::from_millis(noticed_ms.saturating_sub(self.driver.now_ms())) + NOTICE_TIME).await;
                self.catch_up().await?;
            }
        }
        Ok(())
    }

    /// Waits until the broker has done the background work that the model expects, apart from the cleanup.
    pub(super) async fn catch_up(&mut self) -> Result<(), Mismatch> {
        let mut began = Instant::now();
        loop {
            self.pass_time().await;
            // Retention may remove a message just after its post, so the posts of known messages come first. A post
            // can also follow a removal, which frees its key, so a mismatch counts only after the look at the logs.
            let _ = self.adopt_posts();
            let is_changing =
                |topic: &TopicName| self.model.may_receive(*topic) || !self.model.removable(*topic).is_empty();
            self.observe(&Vec::from_iter(self.model.topics.keys().copied().filter(is_changing))).await?;
            self.model.end_removals_under_way();
            if self.awaits_retention() {
                self.sleep_and_read(NOTICE_TIME).await?;
                continue;
            }
            let posted = self.adopt_posts();
            // A message can arrive and be posted while the logs are being read.
            let is_late =
                self.new_posts.front().is_some_and(|(name, it)| self.model.may_be_late_arrival(*name, it.place));
            if is_late && began.elapsed() < AGREEMENT_TIME {
                continue;
            }
            posted?;
            // A pull waits for the awaited copies, because it might get one that the model doesn't know yet.
            let awaits_copies = self.model.topics.keys().any(|topic| self.model.awaited_in(*topic).is_some());
            let to_pull = self.model.subscriptions.values().filter(|it| !awaits_copies && self.model.needs_pull(it));
            for name in Vec::from_iter(to_pull.map(|subscription| subscription.name)) {
                self.pull_and_release(name).await?;
                // The pull ends messages, which can make room in a full queue. A waiting copy or dead letter couldn't
                // arrive any earlier, so the broker's time for it begins now.
                began = Instant::now();
            }
            // The messages that arrive during that wait may need a pull, or cause further ends.
            if self.await_background_ends().await? {
                continue;
            }

            match self.outstanding_work().await? {
                None => return Ok(()),
                Some(mismatch) if began.elapsed() > AGREEMENT_TIME => return Err(mismatch),
                Some(mismatch) if began.elapsed() > NOTICE_TIME || mismatch.kind == UNEXPLAINED_OFFSET => {
                    self.look_for_unseen(began.elapsed() / 4).await?;
                }
                Some(_) => sleep(Duration::from_millis(20) + began.elapsed() / 4).await,
            }
        }
    }

    /// Returns the mismatch that there is if the broker does no further background work.
    async fn outstanding_work(&mut self) -> Result<Option<Mismatch>, Mismatch> {
        for topic in self.model.topics.keys().copied() {
            if let Some((kind, content)) = self.model.awaited_in(topic) {
                let source = self.model.source_of(topic, &content);
                let missing = Mismatch::new(&format!("a missing {kind}"), source, format!("{topic} lacks {content:?}"));
                return Ok(Some(missing.with_destination(topic)));
            }
        }
        for subscription in self.model.subscriptions.values().filter(|it| it.consumer == Consumer::Push) {
            if let Some(place) = self.model.deliverable(subscription).first() {
                let detail = format!("{} didn't post {place}", subscription.name);
                return Ok(Some(Mismatch::new("a missing post", subscription.topic, detail)));
            }
        }
        while let Some(&name) = self.busy_subscriptions.first() {
            if let Some(mismatch) = self.compare_progress(name).await? {
                return Ok(Some(mismatch));
            }
            self.busy_subscriptions.remove(&name);
        }
        self.unexplained_offset().await
    }

    /// Reads the logs of topics, and adopts their new and their removed messages.
    pub(super) async fn observe(&mut self, topics: &[TopicName]) -> Result<(), Mismatch> {
        let logs = self.driver.read_logs(topics).await?;
        if adopt_logs(&mut self.model, &logs).is_ok() {
            return Ok(());
        }
        // The logs are read one after another, so one of them may show the effect of something that another lacks.
        let all = Vec::from_iter(self.model.topics.keys().copied());
        let receiving = Vec::from_iter(all.iter().copied().filter(|name| self.model.may_receive(*name)));
        let ends = self.driver.log_ends(&receiving).await?;
        let logs = self.driver.read_logs(&all).await?;
        if adopt_logs(&mut self.model, &logs).is_ok() {
            return Ok(());
        }

        // A routed copy can also come from a message that its queue has removed before any read showed it.
        ends.into_iter().try_for_each(|(name, end)| adopt_unseen(&mut self.model, name, end, &logs))?;
        adopt_logs(&mut self.model, &self.driver.read_logs(&all).await?)
    }

    pub(super) fn adopt_posts(&mut self) -> Result<(), Mismatch> {
        self.new_posts.extend(self.driver.take_posts(&self.model));
        while let Some((name, delivery)) = self.new_posts.front() {
            if !self.may_be_posted_between_trims(*name, delivery.place) {
                self.model.adopt_delivery(*name, delivery)?;
            }
            self.new_posts.pop_front();
        }
        Ok(())
    }

    /// After a jump of the clock, retention can remove a key's messages in two trims. The first trim frees the key, so
    /// the next message is rightly posted, and the second trim removes that message before the model has seen the post.
    fn may_be_posted_between_trims(&self, name: Name, place: Place) -> bool {
        let follows_jump = self.events.of(None).last().is_some_and(|step| step.starts_with("advance"));
        let ordered = self.model.subscriptions.get(&name).filter(|subscription| subscription.is_ordered);
        let topic = ordered.and_then(|subscription| self.model.topics.get(&subscription.topic));
        follows_jump && topic.is_some_and(|topic| !topic.messages.contains_key(&place))
    }

    /// Makes the leader reach all due messages of a subscription. A release costs no attempt.
    pub(super) async fn pull_and_release(&mut self, name: Name) -> Result<(), Mismatch> {
        self.model.reach_messages(name);
        let pull = Step::Pull { name, count: 1_000 };
        let Ok(Answer::Delivered(count)) = self.model.clone().apply(pull) else { return Ok(()) };
        self.note(format!("the driver pulls and releases {count} messages of {name}"));
        let deliveries = self.driver.pull_and_release(name, count).await?;
        adopt_late_arrivals(&mut self.model, &mut self.driver, name, &deliveries).await?;

        let mut holding = self.model.clone();
        apply_with_reply(&mut holding, pull, &Reply::Deliveries(deliveries))?;
        // The subscription has now had a consumer. Its messages stay open, because the driver has released them.
        let _ = self.model.apply(pull);
        Ok(())
    }

    /// Waits for the ends that no reply confirms. A leader commits them within a second. Returns whether it waited.
    async fn await_background_ends(&mut self) -> Result<bool, Mismatch> {
        let has_new_totals = self.note_totals();
        let has_new_ends = self.note_transitions() || has_new_totals;
        if has_new_ends {
            self.sleep_and_read(NOTICE_TIME).await?;
        }
        Ok(has_new_ends)
    }

    /// Notes the totals, and returns whether a message has expired since the last call. After a seek, a
    /// message can end or be skipped again without a change of its state, so only the totals show that.
    fn note_totals(&mut self) -> bool {
        let earlier = std::mem::take(&mut self.totals);
        let mut has_new_ends = false;
        for (name, subscription) in &self.model.subscriptions {
            let old = earlier.get(name).copied().unwrap_or_default();
            let new = subscription.totals;
            has_new_ends |= new.expired > old.expired;
            if new.unmatched > old.unmatched {
                self.skips_committed_at = Instant::now() + NOTICE_TIME;
            }
            if subscription.runs_by_itself() && new != old {
                self.busy_subscriptions.insert(*name);
            }
            self.totals.insert(*name, new);
        }
        has_new_ends
    }

    /// Notes the changes of state since the last call, and returns whether the broker makes one in the background.
    fn note_transitions(&mut self) -> bool {
        let mut ends_in_background = false;
        for transition in self.states.update(&self.model) {
            self.note(format!("    {transition}"));
            self.events.note_transition(transition);
            if self.model.subscriptions.get(&transition.subscription).is_some_and(|it| it.runs_by_itself()) {
                self.busy_subscriptions.insert(transition.subscription);
            }
            ends_in_background |= transition.to == "expired";
        }
        ends_in_background
    }
}
