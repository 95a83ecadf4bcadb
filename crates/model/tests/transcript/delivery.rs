//! Transcript commands for a partition leader that serves one subscription. The clock moves only when a command
//! advances it, and settlements are applied only by `commit`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use quorate_model::partition::LaneRow;
use quorate_model::partition::subscription::deliver::{
    Answer, Candidate, Credits, Delivery, DeliverySettings, DispatchLimits, Dispatcher, KeyLimits, KeyOrder, LeaseId,
    MessageMeta, NextRead, Outcome, Return, SessionId, WaiterId,
};
use quorate_model::partition::subscription::{
    KeyHash, Lane, LanePosition, Position, Settled, SubscriptionChanged, SubscriptionRejected, SubscriptionState,
};
use quorate_model::{DeliveryOptions, Offset, PartitionCommand, PartitionMachine, RetryPolicy, SubscriptionId};

use super::Line;

pub(crate) const SUBSCRIPTION: SubscriptionId = SubscriptionId::new(7);

/// Each session's credit in messages and in bytes, and the message credit that arrives right after it runs out.
#[derive(Default)]
struct SessionCredits(BTreeMap<SessionId, (u64, u64, u64)>);

impl Credits for SessionCredits {
    fn spend(&mut self, session: SessionId, bytes: u32) -> bool {
        let Some((messages, left, late)) = self.0.get_mut(&session) else { return false };
        if *messages == 0 || *left == 0 {
            *messages += std::mem::take(late);
            return false;
        }
        *messages -= 1;
        *left = left.saturating_sub(bytes.into());
        true
    }
}

struct Message {
    key: String,
    options: DeliveryOptions,
}

#[derive(Default)]
pub(crate) struct Leader {
    now_s: u64,
    /// The messages published so far, indexed by offset.
    messages: Vec<Message>,
    /// The priority lane index: positions of the messages that have a priority or a delay.
    places: BTreeMap<Lane, BTreeSet<LanePosition>>,
    /// The subscription's filter: only messages with this key match.
    filter: Option<String>,
    dispatcher: Option<Dispatcher>,
    credits: SessionCredits,
    /// The lease and position of each message's last delivery, by offset.
    leases: BTreeMap<Offset, (LeaseId, Position)>,
    /// The deliveries of the last `deliver` command.
    last: Vec<(Position, LeaseId)>,
    /// A description of each subscriber request, indexed by request number.
    asked: Vec<String>,
    /// Number of leaders so far. Each leader's lease ids start 100 above those of the previous one.
    leads: u64,
}

impl Leader {
    pub(crate) fn published(&mut self, line: &Line<'_>) {
        let count = line.number("records").unwrap_or(1);
        self.messages.extend((0..count).map(|_| Message { key: line.text("key"), options: options(line) }));
    }

    pub(crate) fn placed(&mut self, rows: &[LaneRow]) {
        for LaneRow { lane, candidate, .. } in rows {
            self.places.entry(*lane).or_default().insert(candidate.place);
        }
    }

    pub(crate) fn trimmed(&mut self, trimmed: &[(Lane, LanePosition)]) {
        for (lane, end) in trimmed {
            let places = self.places.entry(*lane).or_default();
            *places = places.split_off(end);
        }
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.now_s * 1_000
    }

    /// Executes a transcript command for the leader. Returns `None` for any other command.
    pub(crate) fn execute(&mut self, line: &Line<'_>, partition: &PartitionMachine) -> Option<String> {
        let now_ms = self.now_s * 1_000;
        match line.word(0) {
            "advance" => {
                self.now_s += line.word(1).parse::<u64>().unwrap();
                let now_ms = self.now_s * 1_000;
                self.dispatcher.iter_mut().for_each(|dispatcher| _ = dispatcher.expire(now_ms, || 0));
                return Some(format!("it is {} s\n", self.now_s));
            }
            "lead" => {
                let state = partition.subscriptions().get(SUBSCRIPTION).unwrap();
                self.leases.clear();
                self.credits = SessionCredits::default();
                let first_lease = LeaseId(1 + 100 * self.leads);
                self.leads += 1;
                self.dispatcher = Some(Dispatcher::new(SUBSCRIPTION, rules(line), bounds(line), state, first_lease));
                return Some(String::new());
            }
            "filter" => {
                self.filter = line.values.get("key").map(|key| (*key).to_owned());
                return Some(String::new());
            }
            "deliver" => return Some(self.deliver(partition)),
            _ => {}
        }

        let session = || SessionId(line.word(1).parse().unwrap());
        match line.word(0) {
            "grant" => {
                let number = |name| line.number(name).unwrap_or(0);
                let bytes = line.number("bytes").unwrap_or(1 << 20);
                if line.words.contains(&"store") {
                    self.dispatcher().join_prefetching(session());
                } else {
                    self.dispatcher().join(session());
                }
                let held = self.credits.0.entry(session()).or_default();
                *held = (held.0 + number("messages"), held.1 + bytes, held.2 + number("late"));
            }
            "get" => {
                let offset = Offset::new(line.word(2).parse().unwrap());
                let (lease, _) = self.leases[&offset];
                self.dispatcher().begin(session(), lease);
            }
            "leave" => _ = self.dispatcher().leave(session(), true, now_ms),
            "ack" | "nack" | "release" | "extend" => self.respond(line, now_ms),
            _ => return None,
        }
        Some(self.answers())
    }

    fn respond(&mut self, line: &Line<'_>, now_ms: u64) {
        for word in &line.words[1..] {
            let offset = Offset::new(word.parse().unwrap());
            let known = self.leases.get(&offset).copied();
            // The current leader has no lease for a message that an earlier leader delivered.
            let lease = line.number("lease").map(LeaseId).or(known.map(|(lease, _)| lease));
            let waiter = WaiterId(self.asked.len() as u64);
            self.asked.push(format!("{} {offset}", line.word(0)));
            let position = known.map_or(Position::at(offset), |(_, position)| position);
            let dispatcher = self.dispatcher.as_mut().unwrap();
            let pause_ms = line.number("pause").map(|pause_s| pause_s * 1_000);
            match line.word(0) {
                "ack" => dispatcher.acknowledge(lease, position, waiter),
                "nack" => {
                    let returned = Return::Failed { pause_ms, error: line.text("error") };
                    dispatcher.nack(lease, position, returned, now_ms, 0, waiter);
                }
                "release" => dispatcher.nack(lease, position, Return::Untouched, now_ms, 0, waiter),
                _ => dispatcher.extend(lease, position, now_ms + line.number("by").unwrap() * 1_000, waiter),
            }
        }
    }

    /// Serves the dispatcher's read requests, and delivers the messages that are ready.
    fn deliver(&mut self, partition: &PartitionMachine) -> String {
        let now_ms = self.now_s * 1_000;
        self.last.clear();
        let mut out = String::new();
        self.dispatcher().trim_to(partition.log_start());
        self.dispatcher().delete(|offset| partition.deleted().contains(offset));
        self.dispatcher().set_end(Lane::LOG, LanePosition::at(partition.next_offset()));
        partition.lanes().ends().for_each(|(lane, end)| self.dispatcher().set_end(lane, end));

        while let Some(want) = self.dispatcher().wants() {
            // Small reads, so that reading and delivering interleave.
            const AT_A_TIME: u64 = 4;
            match want {
                NextRead::Lane { from, upto } => {
                    let some =
                        upto.min(LanePosition { offset: Offset::new(from.offset().get() + AT_A_TIME), ..from.place });
                    let some = if from.lane.delayed { upto } else { some };
                    let mut candidates = self.candidates(from, some);
                    candidates.retain(|candidate| !partition.deleted().contains(candidate.place.offset));
                    self.dispatcher().offer(from.lane, from.place..some, &candidates);
                }
                NextRead::Key { key, from, upto } => {
                    let some =
                        upto.min(LanePosition { offset: Offset::new(from.offset().get() + AT_A_TIME), ..from.place });
                    let candidates = self.candidates(from, some);
                    let more = (some < upto).then_some(some);
                    writeln!(out, "read again {}..{} for one key", from.place, some).unwrap();
                    self.dispatcher().offer_key(key, from.lane, &candidates, more);
                }
            }
        }

        for Delivery { session, lease, position, attempt, error, key_order, .. } in self.take(now_ms, partition) {
            let offset = position.offset();
            self.leases.insert(offset, (lease, position));
            self.last.push((position, lease));
            let key = &self.messages[offset.get() as usize].key;
            let key = if key.is_empty() { String::new() } else { format!(" ({key})") };
            let error = if error.is_empty() { error } else { format!(", after {error:?}") };
            let behind = if key_order == KeyOrder::Next { ", behind the one before it" } else { "" };
            writeln!(out, "{offset}{key} to {}, attempt {attempt}{error}{behind}", session.0).unwrap();
        }
        out
    }

    fn take(&mut self, now_ms: u64, partition: &PartitionMachine) -> Vec<Delivery> {
        let is_deleted = |offset| partition.deleted().contains(offset);
        self.dispatcher.as_mut().unwrap().take(now_ms, &mut self.credits, is_deleted)
    }

    fn candidates(&self, Position { lane, place: from }: Position, upto: LanePosition) -> Vec<Candidate> {
        let log = (from.offset.get()..upto.offset.get()).map(|offset| LanePosition::at(Offset::new(offset)));
        let in_log = |place: &LanePosition| !self.messages[place.offset.get() as usize].options.needs_lane();
        let places: Vec<LanePosition> = match self.places.get(&lane) {
            Some(places) => places.range(from..upto).copied().collect(),
            None => log.filter(in_log).collect(),
        };
        let wanted = |key: &String| self.filter.as_ref().is_none_or(|filter| filter == key);
        let candidates = places.into_iter().map(|place| (place, &self.messages[place.offset.get() as usize]));
        candidates
            .filter(|(_, message)| wanted(&message.key))
            .map(|(place, Message { key, options })| Candidate {
                place,
                meta: MessageMeta { bytes: 10, expires_ms: options.expire_at_ms },
                key: (!key.is_empty()).then(|| KeyHash(key.bytes().map(u64::from).sum())),
            })
            .collect()
    }

    /// Acknowledges the messages of the last `deliver` command, and returns their offsets.
    pub(crate) fn acknowledge_all(&mut self) -> Vec<Offset> {
        let delivered = std::mem::take(&mut self.last);
        for (position, lease) in &delivered {
            let waiter = WaiterId(self.asked.len() as u64);
            self.asked.push(format!("ack {}", position.offset()));
            self.dispatcher().acknowledge(Some(*lease), *position, waiter);
        }
        delivered.into_iter().map(|(position, _)| position.offset()).collect()
    }

    /// The leader's next proposal, if it has one.
    pub(crate) fn proposal(&mut self) -> Option<PartitionCommand> {
        self.dispatcher().settlement(true).map(PartitionCommand::Settle)
    }

    /// Notifies the dispatcher that its proposal was committed.
    pub(crate) fn committed(&mut self) -> String {
        self.dispatcher().confirmed();
        self.answers()
    }

    fn answers(&mut self) -> String {
        let mut out = String::new();
        for Answer { waiter, outcome } in self.dispatcher().answers() {
            let outcome = match outcome {
                Outcome::Done => "done",
                Outcome::AlreadySettled => "had been settled before",
                Outcome::LeaseLost => "that delivery counts no more",
            };
            writeln!(out, "{}: {outcome}", self.asked[waiter.0 as usize]).unwrap();
        }
        out
    }

    fn dispatcher(&mut self) -> &mut Dispatcher {
        self.dispatcher.as_mut().expect("`lead` comes first")
    }
}

/// Parses a message's delivery options from a transcript command. Times are in seconds.
pub(crate) fn options(line: &Line<'_>) -> DeliveryOptions {
    DeliveryOptions {
        priority: line.number("priority").unwrap_or(0) as u8,
        deliver_at_ms: line.number("due").unwrap_or(0) * 1_000,
        expire_at_ms: line.number("expires").unwrap_or(0) * 1_000,
    }
}

fn rules(line: &Line<'_>) -> DeliverySettings {
    let retry = match line.number("pause") {
        Some(pause_s) => RetryPolicy::Fixed { pause_ms: pause_s * 1_000 },
        None => RetryPolicy::Immediate,
    };
    let ack_deadline_ms = line.number("deadline").unwrap_or(30) * 1_000;
    let max_attempts = line.number("attempts").map(|attempts| attempts as u32);
    DeliverySettings { ack_deadline_ms, retry, max_attempts, ordered: line.words.contains(&"ordered") }
}

fn bounds(line: &Line<'_>) -> DispatchLimits {
    let bound = |key| line.number(key).unwrap_or(1_000) as usize;
    DispatchLimits {
        unsettled: bound("unsettled"),
        intervals: bound("intervals"),
        errors: bound("errors"),
        read_ahead: bound("read_ahead"),
        dead_letters: bound("dead_letters"),
        keys: KeyLimits {
            queue: line.number("line").map_or(KeyLimits::LIMITS.queue, |most| most as usize),
            queues_total: line.number("lines_total").map_or(KeyLimits::LIMITS.queues_total, |most| most as usize),
            batch: line.number("batch").map_or(KeyLimits::LIMITS.batch, |most| most as usize),
        },
    }
}

pub(crate) fn state_text(state: &SubscriptionState) -> String {
    let mut out = String::new();
    for (lane, settled) in state.lanes() {
        let ranges = settled.intervals().map(|range| format!("{}..{}", range.start, range.end));
        let delayed = if lane.delayed { " delayed" } else { "" };
        let name = if *lane == Lane::LOG { String::new() } else { format!("in priority {}{delayed} ", lane.priority) };
        writeln!(out, "settled {name}{}", ranges.collect::<Vec<_>>().join(" ")).unwrap();
        assert!(Settled::len(settled) < 100);
    }
    for (position, retry) in state.retries() {
        let error = if retry.error.is_empty() { String::new() } else { format!(", {:?}", retry.error) };
        writeln!(out, "{} after {} attempts, due at {} ms{error}", position.place, retry.attempts, retry.due_ms)
            .unwrap();
    }
    for (number, letter) in state.outbox().letters() {
        let error = if letter.error.is_empty() { String::new() } else { format!(", {:?}", letter.error) };
        writeln!(out, "dead letter {number}: {} after {} attempts{error}", letter.offset, letter.attempts).unwrap();
    }
    let tally = state.tally();
    write!(out, "{} acknowledged, {} returned", tally.acknowledged, tally.returned).unwrap();
    if tally.expired > 0 {
        write!(out, ", {} expired", tally.expired).unwrap();
    }
    writeln!(out, ", {} dead-lettered, {} lost", tally.dead_lettered, tally.lost).unwrap();
    out
}

pub(crate) fn reply_text(reply: &Result<SubscriptionChanged, SubscriptionRejected>) -> String {
    match reply {
        Ok(changed) => format!("generation {}\n", changed.generation),
        Err(rejected) => format!("refused: {rejected}\n"),
    }
}
