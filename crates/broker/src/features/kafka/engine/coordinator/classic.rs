//! Runs a [`Rebalancer`] for each classic group that has members: proposes its changes, sends its answers, and keeps
//! its timers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use quorate_model::coordinator::rebalance::{Answer, Join, Rebalancer, Step, Ticket};
use quorate_model::coordinator::{
    ClassicChange, ClassicGroup, Committer, Group, GroupCommand, GroupRejected, STATE_BYTES_MAX,
};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use tracing::{info, warn};

use super::groups::GroupError;
use super::{GroupKind, LedCoordinator};

/// JoinGroup is refused while the rebalancers of one coordinator have this size. They need a limit of their own,
/// because joining members aren't in the replicated state yet.
const SOFT_BYTES_MAX: usize = 2 * STATE_BYTES_MAX;

/// The estimated memory of a rebalancer, apart from its members.
const GROUP_BYTES: usize = 1_024;

type Sender = oneshot::Sender<Result<Answer, GroupError>>;

/// The state of one coordinator's classic groups that is only in the leader's memory.
pub(crate) struct SoftState {
    state: Mutex<State>,
    /// The moment from which the rebalancers' times in milliseconds count.
    began: Instant,
    has_earlier_timer: Notify,
    has_change: Notify,
}

#[derive(Default)]
struct State {
    /// The groups that have members, member ids that were offered to joining clients, or changes in flight.
    groups: BTreeMap<String, RunningGroup>,
    /// The time at which each group's rebalancer needs its next tick. Heartbeats don't update it, so a tick may come
    /// too early, which is harmless.
    timers: BTreeSet<(u64, String)>,
    /// The proposed changes, in the order in which they are applied.
    changes: VecDeque<Change>,
    /// The last number that was used for a ticket or for [`RunningGroup::number`].
    last_number: u64,
    /// The size of all rebalancers.
    bytes: usize,
}

struct RunningGroup {
    /// Distinguishes this rebalancer from earlier ones of the group.
    number: u64,
    rebalancer: Rebalancer,
    /// The requests that the rebalancer hasn't answered yet.
    waiting: BTreeMap<Ticket, Sender>,
    /// For each change in flight, the answers to send once it is applied.
    held: VecDeque<Vec<(Sender, Answer)>>,
    due_ms: Option<u64>,
    bytes: usize,
}

struct Change {
    group: String,
    number: u64,
    outcome: BoxFuture<'static, Result<(), GroupError>>,
}

impl Default for SoftState {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            began: Instant::now(),
            has_earlier_timer: Notify::new(),
            has_change: Notify::new(),
        }
    }
}

impl SoftState {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Calls `at` with a group's rebalancer. Returns `None` if the group has no rebalancer, because it is empty and
    /// idle.
    pub(crate) fn look<T>(&self, id: &str, at: impl FnOnce(&Rebalancer) -> T) -> Option<T> {
        self.lock().groups.get(id).map(|running| at(&running.rebalancer))
    }

    /// Whether a group has members, including those that wait for their first generation.
    pub(crate) fn has_members(&self, id: &str) -> bool {
        self.look(id, Rebalancer::has_members).unwrap_or(false)
    }

    /// Calls `at` with each group that has members.
    pub(crate) fn each(&self, mut at: impl FnMut(&str, &Rebalancer)) {
        let state = self.lock();
        let groups = state.groups.iter().filter(|(_, running)| running.rebalancer.has_members());
        groups.for_each(|(id, running)| at(id, &running.rebalancer));
    }

    /// Restarts a member's session timeout.
    pub(crate) fn heartbeat(&self, id: &str, by: &Committer) -> Result<(), GroupRejected> {
        let mut state = self.lock();
        state.groups.get_mut(id).ok_or(GroupRejected::UnknownMember)?.rebalancer.heartbeat(self.now_ms(), by)
    }
}

impl LedCoordinator {
    /// The name of a classic group's state, as Kafka's tools show it. May be called inside [`LedCoordinator::look`].
    pub(crate) fn classic_state(&self, id: &str, group: &ClassicGroup) -> &'static str {
        let stored = if group.members.is_empty() { "Empty" } else { "Stable" };
        self.classic.look(id, Rebalancer::state_name).unwrap_or(stored)
    }

    /// Handles JoinGroup. The answer may take as long as the rebalance.
    pub(crate) async fn join_classic(&self, id: &str, join: Join) -> Result<Answer, GroupError> {
        self.check_kind(id, GroupKind::Consumer)?;
        if self.classic.lock().bytes >= SOFT_BYTES_MAX {
            return Err(GroupRejected::Full.into());
        }
        let random = fastrand::u128(..);
        self.ask_classic(id, |group, now_ms, ticket| group.join(now_ms, ticket, join, random)).await
    }

    /// Passes a request to a group's rebalancer before it returns. The returned future resolves to the rebalancer's
    /// answer.
    pub(crate) fn ask_classic<F: FnOnce(&mut Rebalancer, u64, Ticket)>(
        &self,
        id: &str,
        request: F,
    ) -> impl Future<Output = Result<Answer, GroupError>> + Send + use<'_, F> {
        let (sender, answered) = oneshot::channel();
        match self.running(id) {
            Ok(mut state) => {
                state.last_number += 1;
                let ticket = state.last_number;
                if let Some(running) = state.groups.get_mut(id) {
                    running.waiting.insert(ticket, sender);
                    request(&mut running.rebalancer, self.classic.now_ms(), ticket);
                }
                self.follow_rebalancer(&mut state, id);
            }
            Err(rejected) => _ = sender.send(Err(rejected.into())),
        }
        async move {
            let answered = self.ended.run_until_cancelled(answered).await.and_then(Result::ok);
            match answered.unwrap_or_else(|| Err(self.gone().into()))? {
                Answer::Rejected(rejected) => Err(rejected.into()),
                answer => Ok(answer),
            }
        }
    }

    /// Locks the state of the classic groups, and starts a rebalancer for this group if it has none.
    fn running(&self, id: &str) -> Result<MutexGuard<'_, State>, GroupRejected> {
        let state = self.classic.lock();
        if state.groups.contains_key(id) {
            return Ok(state);
        }
        drop(state);
        // The state machine is always locked before this state, to avoid a deadlock. Its lock also keeps the stored
        // group unchanged until the rebalancer exists.
        self.look(|coordinator| {
            let row = coordinator.groups().get(id);
            if row.and_then(Group::consumer).is_some_and(|group| !group.is_empty()) {
                return Err(GroupRejected::OtherProtocol);
            }
            let mut state = self.classic.lock();
            if !state.groups.contains_key(id) {
                state.start(id, row.and_then(Group::classic).cloned().unwrap_or_default(), self.classic.now_ms());
            }
            Ok(state)
        })
    }

    /// Proposes the changes and sends the answers that a rebalancer has produced, and updates its timer. An answer
    /// waits until all earlier changes are applied. Drops the rebalancer if it is idle.
    fn follow_rebalancer(&self, state: &mut State, id: &str) {
        let Some(running) = state.groups.get_mut(id) else { return };
        for step in running.rebalancer.take_steps() {
            match step {
                Step::Store { revision, change } => {
                    log(id, &change);
                    let outcome = self.change_group(GroupCommand::Classic { group: id.to_owned(), revision, change });
                    let group = id.to_owned();
                    let number = running.number;
                    state.changes.push_back(Change { group, number, outcome: outcome.boxed() });
                    running.held.push_back(Vec::new());
                    self.classic.has_change.notify_one();
                }
                Step::Answer(ticket, answer) => match (running.waiting.remove(&ticket), running.held.back_mut()) {
                    (Some(sender), Some(held)) => held.push((sender, answer)),
                    (Some(sender), None) => _ = sender.send(Ok(answer)),
                    (None, _) => {}
                },
            }
        }

        if running.rebalancer.is_idle() && running.held.is_empty() {
            state.remove(id);
            return;
        }

        let bytes = GROUP_BYTES + id.len() + running.rebalancer.bytes();
        state.bytes = state.bytes + bytes - std::mem::replace(&mut running.bytes, bytes);

        let due_ms = running.rebalancer.due_ms();
        if let Some(before_ms) = std::mem::replace(&mut running.due_ms, due_ms) {
            state.timers.remove(&(before_ms, id.to_owned()));
        }
        if let Some(due_ms) = due_ms {
            if state.timers.first().is_none_or(|(first_ms, _)| due_ms < *first_ms) {
                self.classic.has_earlier_timer.notify_one();
            }
            state.timers.insert((due_ms, id.to_owned()));
        }
    }

    /// Sends the answers that waited for a change. After a failure, the group continues from its replicated state, and
    /// the clients repeat their requests.
    fn changed(&self, id: &str, number: u64, outcome: Result<(), GroupError>) {
        let mut state = self.classic.lock();
        let Some(running) = state.groups.get_mut(id).filter(|running| running.number == number) else { return };
        let Err(error) = outcome else {
            for (sender, answer) in running.held.pop_front().unwrap_or_default() {
                let _ = sender.send(Ok(answer));
            }
            return self.follow_rebalancer(&mut state, id);
        };
        warn!(group = ?id, %error, "a change of the consumer group was not stored");
        let failed = state.remove(id);
        drop(state);
        if let Ok(mut state) = self.running(id) {
            self.follow_rebalancer(&mut state, id);
        }
        let Some(RunningGroup { waiting, held, .. }) = failed else { return };
        for sender in waiting.into_values().chain(held.into_iter().flatten().map(|(sender, _)| sender)) {
            let _ = sender.send(Err(error.clone()));
        }
    }
}

impl State {
    fn start(&mut self, id: &str, stored: ClassicGroup, now_ms: u64) {
        self.last_number += 1;
        let running = RunningGroup {
            number: self.last_number,
            rebalancer: Rebalancer::new(stored, now_ms),
            waiting: BTreeMap::new(),
            held: VecDeque::new(),
            due_ms: None,
            bytes: 0,
        };
        self.groups.insert(id.to_owned(), running);
    }

    fn remove(&mut self, id: &str) -> Option<RunningGroup> {
        let running = self.groups.remove(id)?;
        self.bytes -= running.bytes;
        if let Some(due_ms) = running.due_ms {
            self.timers.remove(&(due_ms, id.to_owned()));
        }
        Some(running)
    }
}

fn log(id: &str, change: &ClassicChange) {
    match change {
        ClassicChange::Generation { protocol, members, .. } => {
            info!(group = ?id, members = members.len(), ?protocol, "consumer group begins a generation");
        }
        ClassicChange::Remove(members) => {
            info!(group = ?id, count = members.len(), first = ?members.first(), "members left or timed out");
        }
        ClassicChange::Assign(_) | ClassicChange::Replace { .. } => {}
    }
}

/// Starts a rebalancer for each stored group with members, which restarts their session timeouts. This must run before
/// the coordinator takes requests.
pub(super) fn load(led: &LedCoordinator) {
    let groups: Vec<(String, ClassicGroup)> = led.look(|coordinator| {
        let groups = coordinator.groups().iter().filter(|(_, group)| !group.is_empty());
        groups.filter_map(|(id, group)| Some((id.to_owned(), group.classic()?.clone()))).collect()
    });
    let mut state = led.classic.lock();
    for (id, group) in groups {
        state.start(&id, group, led.classic.now_ms());
        led.follow_rebalancer(&mut state, &id);
    }
}

/// Runs the timers, and follows the proposed changes. Never returns.
pub(super) async fn run(led: &LedCoordinator) {
    futures::future::join(run_timers(led), follow_changes(led)).await;
}

async fn run_timers(led: &LedCoordinator) {
    let soft = &led.classic;
    loop {
        match tick_next(led) {
            Some(Duration::ZERO) => tokio::task::consume_budget().await,
            Some(wait) => _ = tokio::time::timeout(wait, soft.has_earlier_timer.notified()).await,
            None => soft.has_earlier_timer.notified().await,
        }
    }
}

/// Ticks the first group if it is due. Returns the time until the next call, if any group has a timer.
fn tick_next(led: &LedCoordinator) -> Option<Duration> {
    let mut state = led.classic.lock();
    let now_ms = led.classic.now_ms();
    let (due_ms, id) = state.timers.first()?.clone();
    if due_ms <= now_ms {
        state.groups.get_mut(&id)?.rebalancer.tick(now_ms);
        led.follow_rebalancer(&mut state, &id);
    }
    Some(Duration::from_millis(due_ms.saturating_sub(now_ms)))
}

async fn follow_changes(led: &LedCoordinator) {
    loop {
        let next = led.classic.lock().changes.pop_front();
        match next {
            Some(Change { group, number, outcome }) => {
                let outcome = outcome.await;
                led.changed(&group, number, outcome);
            }
            None => led.classic.has_change.notified().await,
        }
    }
}
