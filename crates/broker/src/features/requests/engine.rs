//! Request-reply: the repliers connected to this node and their queued requests, by request name. All in memory.

mod standing;

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_consensus::{Overload, Repeats};
use quorate_model::{NodeId, Reason};
use quorate_proto::v1::{SendRequestRequest, SendRequestResponse};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use tracing::{info, warn};

use self::standing::Standing;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::REQUEST_NAMES_MAX;

/// How long the list of other nodes with repliers for a name is cached.
const ELSEWHERE_TIME: Duration = Duration::from_secs(1);

/// Rate-limits the log lines about failing repliers.
static CHANGES: LazyLock<Repeats> = LazyLock::new(Repeats::default);

/// The outcome of a request: the reply or an error.
pub(crate) type Replied = Result<SendRequestResponse, ApiError>;

/// A request that is queued for a replier or being handled by one.
pub(crate) struct PendingRequest {
    pub(crate) request: SendRequestRequest,
    pub(crate) deadline: Deadline,
    reply: oneshot::Sender<Replied>,
    _place: QueuePlace,
}

/// Why no replier accepted a request. It wasn't executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NotTaken {
    /// This node has no replier for the name.
    NoReplier,
    /// All repliers for the name are at their concurrency limit.
    Busy,
    /// The repliers that aren't failing are busy, and every replier has had several recent errors. The requests may
    /// then be the cause of the errors, so the sender decides whether a failing replier gets this one.
    Unreliable,
}

/// The repliers that may take a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Takers {
    /// Any replier.
    All,
    /// The repliers that aren't failing. A failing replier gets the request only as a probe, when one is due.
    Working,
    /// Any replier but the one with this id. The request is queued for the least loaded replier that isn't failing.
    Besides(u64),
}

/// The repliers connected to this node.
#[derive(Default)]
pub(crate) struct Repliers {
    queues: Mutex<BTreeMap<String, Arc<NameQueue>>>,
    /// For each name, the other nodes that had repliers, and when they reported it.
    elsewhere: Mutex<BTreeMap<String, (Instant, Vec<NodeId>)>>,
}

/// The request queue of one name, and its repliers.
#[derive(Default)]
struct NameQueue {
    state: Mutex<State>,
    arrived: Notify,
}

#[derive(Default)]
struct State {
    waiting: BTreeMap<Ticket, PendingRequest>,
    /// The number in the last [`Ticket`].
    last: u64,
    /// The repliers, by id.
    repliers: BTreeMap<u64, Standing>,
    /// The total concurrency of all repliers.
    slots: usize,
    /// Number of repliers that are failing.
    failing: usize,
    /// The number of requests that were ever offered to this queue. Probes of failing repliers are spaced by it.
    offered: u64,
    /// The number of requests that are queued or being handled.
    taken: usize,
}

/// The repliers that a waiting request is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    All,
    Working,
    One(u64),
}

/// A waiting request's target, and its number in the order of arrival.
type Ticket = (Target, u64);

/// Counts a request against the queue's capacity until it is answered or abandoned.
struct QueuePlace(Arc<NameQueue>);

/// The sender's handle to a request for this node's repliers. If it is dropped, a queued request isn't delivered.
pub(crate) struct Sent {
    queue: Arc<NameQueue>,
    ticket: Ticket,
    replied: oneshot::Receiver<Replied>,
}

impl Sent {
    /// Waits for the outcome; `None` if the replier disconnected.
    pub(crate) async fn replied(&mut self) -> Option<Replied> {
        (&mut self.replied).await.ok()
    }

    /// Removes the request from the queue, unless a replier has already taken it.
    pub(crate) fn withdraw(&mut self) -> Option<SendRequestRequest> {
        let withdrawn = self.queue.state.lock().waiting.remove(&self.ticket);
        withdrawn.map(|asked| asked.request)
    }
}

impl Drop for Sent {
    fn drop(&mut self) {
        self.withdraw();
    }
}

impl State {
    fn target(&mut self, takers: Takers, may_wait: bool) -> Result<Target, NotTaken> {
        if self.repliers.is_empty() {
            return Err(NotTaken::NoReplier);
        }
        self.offered += 1;
        if let Takers::Besides(failed) = takers {
            let others = self.repliers.iter().filter(|(id, _)| **id != failed);
            let best = others.min_by_key(|(_, it)| (it.is_failing(), it.in_flight * 1_000 / it.concurrency));
            let (id, standing) = best.ok_or(NotTaken::NoReplier)?;
            return if standing.is_failing() { Err(NotTaken::Unreliable) } else { Ok(Target::One(*id)) };
        }
        if takers == Takers::All || self.failing == 0 {
            let target = if takers == Takers::All { Target::All } else { Target::Working };
            return if self.taken < self.slots || may_wait { Ok(target) } else { Err(NotTaken::Busy) };
        }
        let offered = self.offered;
        if let Some(id) = self.repliers.iter_mut().find_map(|(id, it)| it.begin_probe(offered).then_some(*id)) {
            return Ok(Target::One(id));
        }
        let failing = self.repliers.values().filter(|it| it.is_failing());
        let unusable: usize = failing.map(|it| it.concurrency.saturating_sub(it.in_flight)).sum();
        match self.repliers.values().any(Standing::is_reliable) {
            _ if self.taken + unusable < self.slots => Ok(Target::Working),
            true if may_wait => Ok(Target::Working),
            true => Err(NotTaken::Busy),
            false => Err(NotTaken::Unreliable),
        }
    }
}

impl Repliers {
    /// Sends a request to one of the `takers`. `may_wait`: queue it even if they are all busy.
    pub(crate) fn ask(
        &self,
        request: SendRequestRequest,
        takers: Takers,
        deadline: Deadline,
        may_wait: bool,
    ) -> Result<Sent, (NotTaken, SendRequestRequest)> {
        self.enqueue(request, deadline, |state| state.target(takers, may_wait))
    }

    /// Queues a request for one specific replier. `None` if that replier has disconnected.
    pub(crate) fn ask_one(&self, replier: u64, request: SendRequestRequest, deadline: Deadline) -> Option<Sent> {
        let target =
            |state: &mut State| state.repliers.get(&replier).map(|_| Target::One(replier)).ok_or(NotTaken::NoReplier);
        self.enqueue(request, deadline, target).ok()
    }

    fn enqueue(
        &self,
        request: SendRequestRequest,
        deadline: Deadline,
        target: impl FnOnce(&mut State) -> Result<Target, NotTaken>,
    ) -> Result<Sent, (NotTaken, SendRequestRequest)> {
        let queue = self.queues.lock().get(&request.name).cloned();
        let Some(queue) = queue else { return Err((NotTaken::NoReplier, request)) };
        let mut state = queue.state.lock();
        let target = match target(&mut state) {
            Ok(target) => target,
            Err(not_taken) => return Err((not_taken, request)),
        };
        state.taken += 1;
        let (reply, replied) = oneshot::channel();
        state.last += 1;
        let ticket = (target, state.last);
        let is_for_any = !matches!(target, Target::One(_)) && state.failing == 0;
        state
            .waiting
            .insert(ticket, PendingRequest { request, deadline, reply, _place: QueuePlace(Arc::clone(&queue)) });
        drop(state);
        if is_for_any {
            queue.arrived.notify_one()
        } else {
            queue.arrived.notify_waiters()
        }
        Ok(Sent { queue, ticket, replied })
    }

    /// The ids of this node's repliers for a name.
    pub(crate) fn ids(&self, name: &str) -> Vec<u64> {
        self.queues
            .lock()
            .get(name)
            .map(|queue| queue.state.lock().repliers.keys().copied().collect())
            .unwrap_or_default()
    }

    /// The other nodes that recently had repliers for a name; empty if unknown.
    pub(crate) fn known_elsewhere(&self, name: &str) -> Vec<NodeId> {
        let elsewhere = self.elsewhere.lock();
        let known = elsewhere.get(name).filter(|(heard, _)| heard.elapsed() < ELSEWHERE_TIME);
        known.map(|(_, nodes)| nodes.clone()).unwrap_or_default()
    }

    /// Caches which other nodes have repliers for a name.
    pub(crate) fn learn_elsewhere(&self, name: &str, nodes: Vec<NodeId>) {
        let mut elsewhere = self.elsewhere.lock();
        if elsewhere.len() >= REQUEST_NAMES_MAX {
            elsewhere.retain(|_, (heard, _)| heard.elapsed() < ELSEWHERE_TIME);
        }
        if nodes.is_empty() || elsewhere.len() >= REQUEST_NAMES_MAX {
            elsewhere.remove(name);
        } else {
            elsewhere.insert(name.to_owned(), (Instant::now(), nodes));
        }
    }

    /// Registers a replier that handles `concurrency` requests of this name at a time.
    pub(crate) fn enter(self: &Arc<Self>, name: &str, concurrency: usize) -> Result<Replier, Overload> {
        let mut queues = self.queues.lock();
        if queues.len() >= REQUEST_NAMES_MAX && !queues.contains_key(name) {
            return Err(Overload::new("names of requests", REQUEST_NAMES_MAX));
        }
        let queue = Arc::clone(queues.entry(name.to_owned()).or_default());
        let mut state = queue.state.lock();
        let id = fastrand::u64(..);
        state.repliers.insert(id, Standing::new(concurrency));
        state.slots += concurrency;
        drop(state);
        Ok(Replier { id, repliers: Arc::clone(self), name: name.to_owned(), queue, concurrency })
    }
}

/// A registered replier. Dropping it unregisters it.
pub(crate) struct Replier {
    id: u64,
    repliers: Arc<Repliers>,
    name: String,
    queue: Arc<NameQueue>,
    concurrency: usize,
}

impl Replier {
    /// Waits for the next request. Cancel-safe.
    pub(crate) async fn next(&self) -> PendingRequest {
        loop {
            let arrived = self.queue.arrived.notified();
            while let Some((asked, is_wanted)) = self.take() {
                if is_wanted {
                    return asked;
                }
            }
            arrived.await;
        }
    }

    /// Takes the oldest request that this replier may take, and returns whether its sender still waits.
    fn take(&self) -> Option<(PendingRequest, bool)> {
        let State { waiting, repliers, failing, .. } = &mut *self.queue.state.lock();
        let are_all_failing = *failing == repliers.len();
        let standing = repliers.get_mut(&self.id)?;
        let working = (are_all_failing || !standing.is_failing()).then_some(Target::Working);
        let first = |target| waiting.range((target, 0)..(target, u64::MAX)).next().map(|(ticket, _)| *ticket);
        let targets = [Target::All, Target::One(self.id)].into_iter().chain(working);
        let ticket = targets.filter_map(first).min_by_key(|(_, number)| *number)?;
        let asked = waiting.remove(&ticket)?;
        let is_wanted = !asked.reply.is_closed() && !asked.deadline.expired();
        standing.in_flight += usize::from(is_wanted);
        Some((asked, is_wanted))
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Records whether an answer was an error, which decides whether the replier counts as failing. `consumer` names
    /// the replier in the log.
    pub(crate) fn count_answer(&self, has_failed: bool, consumer: &str) {
        let mut state = self.queue.state.lock();
        let offered = state.offered;
        let Some(standing) = state.repliers.get_mut(&self.id) else { return };
        let was_failing = standing.is_failing();
        standing.count_answer(has_failed, offered);
        if standing.is_failing() == was_failing {
            return;
        }
        state.failing = if was_failing { state.failing - 1 } else { state.failing + 1 };
        drop(state);
        self.queue.arrived.notify_waiters();
        // The log lines are rate-limited: an application's errors can make a replier fail and recover within every four
        // requests.
        match (CHANGES.note(u64::from(was_failing), &self.name), was_failing) {
            (Some(times), false) => {
                warn!(name = self.name, consumer, times, "a replier keeps failing; others are preferred")
            }
            (Some(times), true) => info!(name = self.name, consumer, times, "a replier works again"),
            (None, _) => {}
        }
    }
}

impl Drop for Replier {
    fn drop(&mut self) {
        let mut queues = self.repliers.queues.lock();
        let mut state = self.queue.state.lock();
        state.failing -= usize::from(state.repliers.remove(&self.id).is_some_and(|it| it.is_failing()));
        state.slots -= self.concurrency;
        let was_last = state.repliers.is_empty();
        if was_last {
            queues.remove(&self.name);
        }
        // Drops the requests outside the lock, because dropping one takes the lock.
        let orphans: Vec<_> =
            state.waiting.extract_if(.., |(target, _), _| was_last || *target == Target::One(self.id)).collect();
        drop((state, queues));
        // The remaining repliers may all be failing, and then take the waiting requests.
        self.queue.arrived.notify_waiters();
        for (_, orphan) in orphans {
            orphan.answer(Err(no_replier(&self.name)));
        }
    }
}

impl PendingRequest {
    /// Sends the reply. Returns whether the sender was still waiting.
    pub(crate) fn answer(self, replied: Replied) -> bool {
        self.reply.send(replied).is_ok()
    }
}

impl Drop for QueuePlace {
    fn drop(&mut self) {
        self.0.state.lock().taken -= 1;
    }
}

pub(crate) fn no_replier(name: &str) -> ApiError {
    ApiError::new(Reason::NoReplier, format!("no program answers requests called {name:?}")).with("name", &name)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use futures::FutureExt;

    use super::*;

    fn request(data: &'static str) -> SendRequestRequest {
        SendRequestRequest { name: "up".to_owned(), data: data.into(), ..Default::default() }
    }

    fn soon() -> Deadline {
        Deadline::after(Duration::from_secs(10))
    }

    fn refused(repliers: &Repliers) -> NotTaken {
        repliers.ask(request("x"), Takers::Working, soon(), false).err().unwrap().0
    }

    #[tokio::test]
    async fn request_goes_to_one_replier_with_capacity() {
        let repliers = Arc::new(Repliers::default());
        assert_eq!(refused(&repliers), NotTaken::NoReplier);
        let one = repliers.enter("up", 1).unwrap();
        let two = repliers.enter("up", 1).unwrap();
        let replies = ["a", "b"].map(|data| repliers.ask(request(data), Takers::Working, soon(), false).unwrap());
        assert_eq!(refused(&repliers), NotTaken::Busy);
        let first = one.next().await;
        let second = two.next().await;
        assert_eq!((&first.request.data[..], &second.request.data[..]), (&b"a"[..], &b"b"[..]));
        assert!(one.next().now_or_never().is_none());
        assert!(first.answer(Ok(SendRequestResponse::default())));
        // The request's replier disconnects.
        drop(second);
        let [mut first, mut second] = replies;
        assert!(first.replied().await.unwrap().is_ok());
        assert!(second.replied().await.is_none());
        assert!(repliers.ask(request("c"), Takers::Working, soon(), false).is_ok(), "there is room again");
    }

    #[tokio::test]
    async fn queued_requests_are_dropped_when_their_sender_or_the_last_replier_disconnects() {
        let repliers = Arc::new(Repliers::default());
        let only = repliers.enter("up", 1).unwrap();
        let mut waits = repliers.ask(request("a"), Takers::Working, soon(), true).unwrap();
        drop(repliers.ask(request("b"), Takers::Working, soon(), true).unwrap());
        let mut wanted = repliers.ask(request("c"), Takers::Working, soon(), true).unwrap();
        assert_eq!(only.queue.state.lock().waiting.len(), 2, "nobody waits for b, so that it takes no memory");
        let mut taken_back = repliers.ask(request("d"), Takers::Working, soon(), true).unwrap();
        assert_eq!(taken_back.withdraw().unwrap().data, "d");
        let asked = only.next().await;
        assert!(waits.withdraw().is_none(), "a program has it");
        assert_eq!(only.next().await.request.data, "c");
        drop(only);
        assert!(asked.answer(Ok(SendRequestResponse::default())), "it had been taken");
        assert!(waits.replied().await.unwrap().is_ok());
        assert!(wanted.replied().await.is_none());

        let only = repliers.enter("up", 1).unwrap();
        let mut orphan = repliers.ask(request("d"), Takers::Working, soon(), true).unwrap();
        drop(only);
        assert_eq!(orphan.replied().await.unwrap().unwrap_err().reason(), Reason::NoReplier);
        assert_eq!(refused(&repliers), NotTaken::NoReplier);
    }

    /// Sends a request, and lets the first replier of `all` that takes it answer. The flag beside a replier says
    /// whether it answers with an error. Returns that replier's position in `all`.
    async fn answered_by(repliers: &Repliers, all: [(&Replier, bool); 2], takers: Takers) -> Result<usize, NotTaken> {
        let _sent = repliers.ask(request("x"), takers, soon(), false).map_err(|(not_taken, _)| not_taken)?;
        let position = all.iter().position(|(replier, _)| replier.next().now_or_never().is_some()).unwrap();
        all[position].0.count_answer(all[position].1, "");
        Ok(position)
    }

    #[tokio::test(start_paused = true)]
    async fn a_failing_replier_gets_only_probes_until_one_succeeds() {
        let repliers = Arc::new(Repliers::default());
        let broken = repliers.enter("up", 1).unwrap();
        let good = repliers.enter("up", 1).unwrap();
        let at_broken = async |has_failed| {
            let mut count = 0;
            for _ in 0..1_000 {
                tokio::time::advance(Duration::from_millis(10)).await;
                let all = [(&broken, has_failed), (&good, false)];
                count += 1 - answered_by(&repliers, all, Takers::Working).await.unwrap();
            }
            count
        };
        assert!((4..12).contains(&at_broken(true).await));
        assert_eq!(answered_by(&repliers, [(&broken, true), (&good, false)], Takers::All).await, Ok(0));
        assert!(at_broken(false).await > 400);
    }

    #[tokio::test]
    async fn a_request_is_returned_when_all_repliers_fail_and_a_retry_skips_the_failed_replier() {
        let repliers = Arc::new(Repliers::default());
        let one = repliers.enter("up", 1).unwrap();
        let two = repliers.enter("up", 1).unwrap();
        let all = [(&one, true), (&two, true)];
        assert_eq!(answered_by(&repliers, all, Takers::Besides(one.id())).await, Ok(1));
        for expected in [Ok(0), Ok(0), Ok(0), Ok(1), Ok(1), Err(NotTaken::Unreliable)] {
            assert_eq!(answered_by(&repliers, all, Takers::Working).await, expected);
        }
        assert_eq!(answered_by(&repliers, all, Takers::Besides(one.id())).await, Err(NotTaken::Unreliable));
        drop(two);
        assert_eq!(
            answered_by(&repliers, [(&one, true); 2], Takers::Besides(one.id())).await,
            Err(NotTaken::NoReplier)
        );
    }
}
