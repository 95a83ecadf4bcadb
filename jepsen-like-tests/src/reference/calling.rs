//! Sends one step to the broker, and finds the order of that step and the background work that explains the reply.

use std::time::Duration;

use tokio::time::sleep;

use super::adoption::{
    adopt_earlier_letters, adopt_earlier_removals, adopt_late_arrivals, adopt_removals_before_purge,
    allow_later_removals, apply_with_reply, as_sent,
};
use super::driver::Reply;
use super::mismatch::Mismatch;
use super::model::{Answer, Outcome};
use super::operations::{Step, TopicName};
use super::run::{NOTICE_TIME, Run};

/// The time in which a dead letter arrives that was on its way during a step. It is too short for retention to remove
/// that letter.
const LETTER_TIME: Duration = Duration::from_millis(500);

impl Run {
    /// Sends a step to the broker, and applies it to the model.
    pub(super) async fn call(&mut self, step: Step, expected: Outcome) -> Result<(), Mismatch> {
        let overtakes = self.overtakes_letters(step);
        let reply = self.driver.execute(step, &self.model, expected).await?;
        if overtakes {
            sleep(LETTER_TIME).await;
        }
        let step = as_sent(&self.model, step, expected);
        if let (Step::Pull { name, .. }, Reply::Deliveries(deliveries)) = (step, &reply) {
            adopt_late_arrivals(&mut self.model, &mut self.driver, name, deliveries).await?;
        }

        // A deletion, a cancel or a seek finds nothing if the cleanup has just removed its message. That removal is
        // judged.
        let has_found_nothing = match &reply {
            Reply::Answer(answer @ (Answer::Deleted(0) | Answer::Cancelled(false))) => expected != Ok(*answer),
            Reply::Refused { reason, .. } => reason == "OFFSET_OUT_OF_RANGE",
            _ => false,
        };
        if has_found_nothing {
            let before = self.model.clone();
            let observed = self.observe(&Vec::from_iter(step.topic(&before))).await;
            observed.map_err(|mismatch| mismatch.with_remark("after a step has found nothing"))?;
            if step.has_lost_target(&before, &self.model) {
                return Ok(());
            }
        }

        if let (Step::Purge { topic }, Reply::Answer(Answer::Deleted(count))) = (step, &reply) {
            adopt_removals_before_purge(&mut self.model, topic, *count)?;
        }

        self.apply_beside_background_work(step, &reply, overtakes).await?;
        // The leader tries an unsent letter once a second, and only then reopens its message or takes the new topic.
        if overtakes {
            self.sleep_and_read(NOTICE_TIME.saturating_sub(LETTER_TIME)).await?;
        }

        if let Reply::Copied { names } = reply {
            // The copy has its own segments, so its retention may remove messages that the source has kept.
            self.awaited_removals.clear();
            self.judge(self.unnamed_senders(&names))?;
        }
        Ok(())
    }

    /// Background work may have preceded the step or followed it. The reply tells which, where that matters.
    async fn apply_beside_background_work(
        &mut self,
        step: Step,
        reply: &Reply,
        overtakes: bool,
    ) -> Result<(), Mismatch> {
        let policy = step.subscription().and_then(|name| self.model.subscriptions.get(&name)?.dead_letters);
        let letter_topic = policy.filter(|_| overtakes).map(|policy| policy.topic);
        let ends = self.driver.log_ends(letter_topic.as_slice()).await?;
        let is_changing = |topic: &TopicName| overtakes || !self.model.removable(*topic).is_empty();
        let topics = Vec::from_iter(self.model.topics.keys().copied().filter(is_changing));
        let logs = self.driver.read_logs(&topics).await?;

        let mut preceded = self.model.clone();
        if overtakes {
            adopt_earlier_letters(&mut preceded, &logs, &ends);
        }
        adopt_earlier_removals(&mut preceded, &logs);

        // A removal would make a position name another message than the one that the driver has named.
        let targets = step.targets(&self.model);
        let keeps_meaning = step.targets(&preceded) == targets;
        let applied = apply_with_reply(&mut self.model, step, reply);
        let may_have_preceded = match (step, targets.first()) {
            (Step::SeekToMessage { name, .. }, Some(target)) if !keeps_meaning => {
                applied.is_ok() && preceded.adopt_seek(name, *target).is_ok()
            }
            _ => keeps_meaning && apply_with_reply(&mut preceded, step, reply).is_ok(),
        };
        if !may_have_preceded {
            return applied;
        }

        let followed = std::mem::replace(&mut self.model, preceded);
        if applied.is_ok() {
            allow_later_removals(&mut self.model, followed);
        }
        Ok(())
    }
}
