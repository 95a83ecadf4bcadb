//! Request-reply: the repliers connected to this node and their queued requests, by request name. All in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_consensus::Overload;
use quorate_model::{NodeId, Reason};
use quorate_proto::v1::{SendRequestRequest, SendRequestResponse};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::deadline::Deadline;
use crate::error::ApiError;
use crate::limits::REQUEST_NAMES_MAX;

/// How long the list of other nodes with repliers for a name is cached.
const ELSEWHERE_TIME: Duration = Duration::from_secs(1);

/// The outcome of a request. There is none if its replier disconnects.
pub(crate) type Replied = Result<SendRequestResponse, ApiError>;

/// A request that is queued for a replier or being handled by one.
pub(crate) struct Asked {
    pub(crate) request: SendRequestRequest,
    pub(crate) deadline: Deadline,
    reply: oneshot::Sender<Replied>,
    _place: Place,
}

/// Why no replier accepted a request. It wasn't executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NotTaken {
    /// This node has no replier for the name.
    NoReplier,
    /// All repliers for the name are at their concurrency limit.
    Busy,
}

/// The repliers connected to this node.
#[derive(Default)]
pub(crate) struct Repliers {
    lines: Mutex<BTreeMap<String, Arc<Line>>>,
    /// For each name, the other nodes that had repliers, and when they reported it.
    elsewhere: Mutex<BTreeMap<String, (Instant, Vec<NodeId>)>>,
}

/// The request queue of one name, and its repliers.
#[derive(Default)]
struct Line {
    state: Mutex<State>,
    arrived: Notify,
}

#[derive(Default)]
struct State {
    waiting: BTreeMap<Ticket, Asked>,
    last: u64,
    /// Ids of the repliers.
    repliers: BTreeSet<u64>,
    /// The total concurrency of all repliers.
    slots: usize,
    /// Requests that are queued or being handled.
    taken: usize,
}

/// The replier that a waiting request is for (`None`: any), and its number in the order of arrival.
type Ticket = (Option<u64>, u64);

/// Counts a request against the queue's capacity until it is answered or abandoned.
struct Place(Arc<Line>);

/// The sender's handle to a request for this node's repliers. If it is dropped, a queued request isn't delivered.
pub(crate) struct Sent {
    line: Arc<Line>,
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
        let withdrawn = self.line.state.lock().waiting.remove(&self.ticket);
        withdrawn.map(|asked| asked.request)
    }
}

impl Drop for Sent {
    fn drop(&mut self) {
        self.withdraw();
    }
}

impl Repliers {
    /// Sends a request to any replier. `may_wait`: queue it even if all repliers are busy.
    pub(crate) fn ask(
        &self,
        request: SendRequestRequest,
        deadline: Deadline,
        may_wait: bool,
    ) -> Result<Sent, (NotTaken, SendRequestRequest)> {
        self.enqueue(None, request, deadline, may_wait)
    }

    /// Queues a request for one specific replier. `None` if that replier has disconnected.
    pub(crate) fn ask_one(&self, replier: u64, request: SendRequestRequest, deadline: Deadline) -> Option<Sent> {
        self.enqueue(Some(replier), request, deadline, true).ok()
    }

    fn enqueue(
        &self,
        replier: Option<u64>,
        request: SendRequestRequest,
        deadline: Deadline,
        may_wait: bool,
    ) -> Result<Sent, (NotTaken, SendRequestRequest)> {
        let line = self.lines.lock().get(&request.name).cloned();
        let Some(line) = line else { return Err((NotTaken::NoReplier, request)) };
        let mut state = line.state.lock();
        if replier.map_or(state.repliers.is_empty(), |id| !state.repliers.contains(&id)) {
            return Err((NotTaken::NoReplier, request));
        }
        if state.taken >= state.slots && !may_wait {
            return Err((NotTaken::Busy, request));
        }
        state.taken += 1;
        let (reply, replied) = oneshot::channel();
        state.last += 1;
        let ticket = (replier, state.last);
        state.waiting.insert(ticket, Asked { request, deadline, reply, _place: Place(Arc::clone(&line)) });
        drop(state);
        if replier.is_some() {
            line.arrived.notify_waiters()
        } else {
            line.arrived.notify_one()
        }
        Ok(Sent { line, ticket, replied })
    }

    /// The ids of this node's repliers for a name.
    pub(crate) fn ids(&self, name: &str) -> Vec<u64> {
        self.lines.lock().get(name).map(|line| line.state.lock().repliers.iter().copied().collect()).unwrap_or_default()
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
        let mut lines = self.lines.lock();
        if lines.len() >= REQUEST_NAMES_MAX && !lines.contains_key(name) {
            return Err(Overload::new("names of requests", REQUEST_NAMES_MAX));
        }
        let line = Arc::clone(lines.entry(name.to_owned()).or_default());
        let mut state = line.state.lock();
        let id = fastrand::u64(..);
        state.repliers.insert(id);
        state.slots += concurrency;
        drop(state);
        Ok(Replier { id, repliers: Arc::clone(self), name: name.to_owned(), line, concurrency })
    }
}

/// A registered replier. Dropping it unregisters it.
pub(crate) struct Replier {
    id: u64,
    repliers: Arc<Repliers>,
    name: String,
    line: Arc<Line>,
    concurrency: usize,
}

impl Replier {
    /// Waits for the next request. Cancel-safe.
    pub(crate) async fn next(&self) -> Asked {
        loop {
            let arrived = self.line.arrived.notified();
            while let Some(asked) = self.take() {
                if !asked.reply.is_closed() && !asked.deadline.expired() {
                    return asked;
                }
            }
            arrived.await;
        }
    }

    /// Takes the oldest request that is for this replier or for any.
    fn take(&self) -> Option<Asked> {
        let waiting = &mut self.line.state.lock().waiting;
        let first = |replier| waiting.range((replier, 0)..(replier, u64::MAX)).next().map(|(ticket, _)| *ticket);
        let ticket = [None, Some(self.id)].into_iter().filter_map(first).min_by_key(|(_, number)| *number)?;
        waiting.remove(&ticket)
    }
}

impl Drop for Replier {
    fn drop(&mut self) {
        let mut lines = self.repliers.lines.lock();
        let mut state = self.line.state.lock();
        state.repliers.remove(&self.id);
        state.slots -= self.concurrency;
        let was_last = state.repliers.is_empty();
        if was_last {
            lines.remove(&self.name);
        }
        // Drops the requests outside the lock, because dropping one takes the lock.
        let orphans: Vec<_> =
            state.waiting.extract_if(.., |(replier, _), _| was_last || *replier == Some(self.id)).collect();
        drop((state, lines));
        for (_, orphan) in orphans {
            orphan.answer(Err(no_replier(&self.name)));
        }
    }
}

impl Asked {
    /// Sends the reply. Returns whether the sender was still waiting.
    pub(crate) fn answer(self, replied: Replied) -> bool {
        self.reply.send(replied).is_ok()
    }
}

impl Drop for Place {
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
        repliers.ask(request("x"), soon(), false).err().unwrap().0
    }

    #[tokio::test]
    async fn request_goes_to_one_replier_with_capacity() {
        let repliers = Arc::new(Repliers::default());
        assert_eq!(refused(&repliers), NotTaken::NoReplier);
        let (one, two) = (repliers.enter("up", 1).unwrap(), repliers.enter("up", 1).unwrap());
        let replies = ["a", "b"].map(|data| repliers.ask(request(data), soon(), false).unwrap());
        assert_eq!(refused(&repliers), NotTaken::Busy);
        let (first, second) = (one.next().await, two.next().await);
        assert_eq!((&first.request.data[..], &second.request.data[..]), (&b"a"[..], &b"b"[..]));
        assert!(one.next().now_or_never().is_none());
        assert!(first.answer(Ok(SendRequestResponse::default())));
        // The request's replier disconnects.
        drop(second);
        let [mut first, mut second] = replies;
        assert!(first.replied().await.unwrap().is_ok());
        assert!(second.replied().await.is_none());
        assert!(repliers.ask(request("c"), soon(), false).is_ok(), "there is room again");
    }

    #[tokio::test]
    async fn queued_requests_are_dropped_when_their_sender_or_the_last_replier_disconnects() {
        let repliers = Arc::new(Repliers::default());
        let only = repliers.enter("up", 1).unwrap();
        let mut waits = repliers.ask(request("a"), soon(), true).unwrap();
        drop(repliers.ask(request("b"), soon(), true).unwrap());
        let mut wanted = repliers.ask(request("c"), soon(), true).unwrap();
        assert_eq!(only.line.state.lock().waiting.len(), 2, "nobody waits for b, so that it takes no memory");
        let mut taken_back = repliers.ask(request("d"), soon(), true).unwrap();
        assert_eq!(taken_back.withdraw().unwrap().data, "d");
        let asked = only.next().await;
        assert!(waits.withdraw().is_none(), "a program has it");
        assert_eq!(only.next().await.request.data, "c");
        drop(only);
        assert!(asked.answer(Ok(SendRequestResponse::default())), "it had been taken");
        assert!(waits.replied().await.unwrap().is_ok());
        assert!(wanted.replied().await.is_none());

        let only = repliers.enter("up", 1).unwrap();
        let mut orphan = repliers.ask(request("d"), soon(), true).unwrap();
        drop(only);
        assert_eq!(orphan.replied().await.unwrap().unwrap_err().reason(), Reason::NoReplier);
        assert_eq!(refused(&repliers), NotTaken::NoReplier);
    }
}
