//! Infers which awaited message was at an offset that a queue or retention has removed before any read showed it.
//!
//! Copies, dead letters and occurrences arrive in any order, so the model takes the message that fits the logs best,
//! and revises the guess if that message appears later. Each offset stands for exactly one awaited message, so a
//! surplus or a missing message remains a mismatch.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::sleep;

use super::adoption::{GAP_OFFSETS, missing_in};
use super::driver::Log;
use super::mismatch::Mismatch;
use super::model::{Content, Guess, LetterAttributes, Model, Partition, Place, Sender, Subscription};
use super::operations::TopicName;
use super::run::Run;

/// The kind of mismatch in which a partition has used an offset, and the model knows of no message there.
pub(super) const UNEXPLAINED_OFFSET: &str = "an offset without a known message";

impl Run {
    /// Returns a mismatch if a topic for which messages wait has grown since the last look at its log.
    ///
    /// The run doesn't wait for a message that may be held back by a full queue. If its partition has room, the message
    /// arrives all the same, and the queue may remove it before any read. Only the end of the log then shows it.
    pub(super) async fn unexplained_offset(&self) -> Result<Option<Mismatch>, Mismatch> {
        let receiving = Vec::from_iter(self.model.topics.keys().copied().filter(|name| self.model.may_receive(*name)));
        for (name, end) in self.driver.log_ends(&receiving).await? {
            let partition = self.model.topics[&name].partitions.get(end.partition as usize);
            if partition.is_some_and(|it| it.end_offset < end.offset) {
                return Ok(Some(Mismatch::new(UNEXPLAINED_OFFSET, name, format!("the log ends at {end}"))));
            }
        }
        Ok(None)
    }

    /// After a pause, asks for the ends of the logs. They tell of messages that have come and gone between two reads.
    pub(super) async fn look_for_unseen(&mut self, pause: Duration) -> Result<(), Mismatch> {
        sleep(pause).await;
        for name in Vec::from_iter(self.model.topics.keys().copied().filter(|name| self.model.may_receive(*name))) {
            let statuses = self.driver.get_topic(name).await?.partition_status;
            let sent_letters = self.letters_sent_to_full_queue(name).await?;
            self.observe(&[name]).await?;
            let logs = self.driver.read_logs(&Vec::from_iter(self.model.topics.keys().copied())).await?;
            for status in statuses {
                let end = Place { partition: status.partition, offset: status.end_offset };
                adopt_unseen_preferring(&mut self.model, name, end, &logs, &sent_letters)?;
            }
            self.observe(&[name]).await?;
        }
        Ok(())
    }

    /// The dead letters that wait for a full queue in the model, but that their subscriptions no longer count as
    /// waiting. Other messages may go on waiting for that queue, so a wrong guess about a letter would last.
    async fn letters_sent_to_full_queue(&self, name: TopicName) -> Result<Vec<LetterAttributes>, Mismatch> {
        let mut sent = Vec::new();
        if !self.model.has_full_partition(name) {
            return Ok(sent);
        }

        let sends_here = |it: &&Subscription| it.dead_letters.is_some_and(|policy| policy.topic == name);
        for sender in self.model.subscriptions.values().filter(sends_here) {
            for status in self.driver.get_subscription(sender.name).await?.partition_status {
                // A partition sends its letters in order, so the newest ones are those that still wait.
                let letters = sender.unsent_letters.iter().filter(|it| it.place.partition == status.partition);
                let waiting_count = usize::try_from(status.dead_letters_waiting).unwrap_or(usize::MAX);
                let sent_count = letters.clone().count().saturating_sub(waiting_count);
                sent.extend(letters.take(sent_count).cloned());
            }
        }
        Ok(sent)
    }
}

/// Adopts awaited messages at the offsets before `next`, as far as they fit the logs. The next look at the log judges
/// the removal of those that it lacks.
pub(super) fn adopt_unseen(
    model: &mut Model,
    name: TopicName,
    next: Place,
    logs: &BTreeMap<TopicName, Log>,
) -> Result<(), Mismatch> {
    adopt_unseen_preferring(model, name, next, logs, &[])
}

/// Like [`adopt_unseen`], but takes one of `sent_letters` if it fits the logs as well as any other message.
fn adopt_unseen_preferring(
    model: &mut Model,
    name: TopicName,
    next: Place,
    logs: &BTreeMap<TopicName, Log>,
    sent_letters: &[LetterAttributes],
) -> Result<(), Mismatch> {
    loop {
        let partition = model.topics.get(&name).and_then(|topic| topic.partitions.get(next.partition as usize));
        let first_new = |it: &Partition| match it.has_pending_gap {
            true => next.offset - next.offset.saturating_sub(it.end_offset) % GAP_OFFSETS,
            false => it.end_offset,
        };
        let unseen = partition.map(first_new).filter(|offset| *offset < next.offset);
        let Some(place) = unseen.map(|offset| Place { offset, ..next }) else { return Ok(()) };
        let Some(content) = choose(model, name, place, logs, sent_letters) else { return Ok(()) };

        let is_shown = logs.get(&name).is_some_and(|log| log.contains_key(&place));
        let guess = if is_shown { None } else { guess_of(model, name, &content) };
        model.adopt_appended(name, place, &content)?;
        if let Some(topic) = model.topics.get_mut(&name) {
            topic.guesses.extend(guess);
        }
    }
}

/// If a copy appears that was only assumed to be removed, an alternative that is still awaited takes its place.
pub(super) fn revise_guess(model: &mut Model, name: TopicName, content: &Content) {
    if model.possible_arrivals(name).contains(content) {
        return;
    }

    let Some(topic) = model.topics.get_mut(&name) else { return };
    for guess in topic.guesses.iter_mut().filter(|guess| guess.assumed.1 == *content) {
        let mut copies = topic.incoming.iter_mut().filter(|(sender, _)| matches!(sender, Sender::Route(_)));
        if let Some(alternative) = copies.find(|(_, copy)| guess.alternatives.contains(&copy.data)) {
            std::mem::swap(alternative, &mut guess.assumed);
            return;
        }
    }
}

/// Chooses the first awaited message with the fewest contradictions to the logs. Returns `None` if none can have been
/// at the place, because the model may still have to adopt the cause of the right one in another topic.
fn choose(
    model: &Model,
    name: TopicName,
    place: Place,
    logs: &BTreeMap<TopicName, Log>,
    sent_letters: &[LetterAttributes],
) -> Option<Content> {
    let arrivals = model.possible_arrivals(name);
    let log = logs.get(&name)?;
    if let Some(shown) = log.get(&place) {
        return arrivals.contains(shown).then(|| shown.clone());
    }

    // Equal messages can be awaited several times, so each new message of the log rules out only one of them.
    let partitions = &model.topics.get(&name)?.partitions;
    let is_new = |at: Place| partitions.get(at.partition as usize).is_some_and(|it| at.offset >= it.end_offset);
    let is_hidden = |content: &Content| {
        let shown_count = log.iter().filter(|(at, shown)| is_new(**at) && *shown == content).count();
        shown_count < arrivals.iter().filter(|other| *other == content).count()
    };

    // Nothing has to arrive in a queue with a full partition, but each of the waiting messages may have.
    let required = model.awaited_in(name).map(|(_, content)| content);
    let sent = arrivals.iter().filter(|it| it.letter.as_ref().is_some_and(|letter| sent_letters.contains(letter)));
    sent.cloned().chain(required).chain(arrivals.iter().cloned()).filter(is_hidden).min_by_key(|content| {
        let mut trial = model.clone();
        match trial.adopt_appended(name, place, content) {
            Ok(()) => count_contradictions(&trial, logs),
            Err(_) => usize::MAX,
        }
    })
}

/// Counts the messages of the logs that the model doesn't expect, and the missing ones that must stay.
fn count_contradictions(model: &Model, logs: &BTreeMap<TopicName, Log>) -> usize {
    let mut count = 0;
    for (name, log) in logs {
        let Some(topic) = model.topics.get(name) else { continue };
        let arrivals = model.possible_arrivals(*name);
        for (place, content) in log {
            let stored = topic.messages.get(place);
            let is_expected = stored.map_or_else(|| arrivals.contains(content), |it| it.content == *content);
            count += usize::from(!is_expected);
        }

        let removable = model.removable(*name);
        count += missing_in(model, *name, log).iter().filter(|place| !removable.contains(place)).count();
    }
    count
}

/// Returns the guess that an unseen message had this content, if that is the content of an awaited routed copy.
fn guess_of(model: &Model, name: TopicName, content: &Content) -> Option<Guess> {
    let incoming = &model.topics.get(&name)?.incoming;
    let assumed = incoming.iter().find(|(_, awaited)| awaited == content)?.clone();
    let Sender::Route(source) = assumed.0 else { return None };

    let copies = incoming.iter().filter(|(sender, _)| matches!(sender, Sender::Route(_)));
    let mut alternatives = BTreeSet::from_iter(copies.map(|(_, copy)| copy.data.clone()));
    // The original may be a guess too, so the route may have passed on a message that its topic still awaits.
    alternatives.extend(model.possible_arrivals(source).into_iter().map(|awaited| awaited.data));
    Some(Guess { assumed, alternatives })
}
