//! Opens, continues and ends share sessions.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::{BoxFuture, join_all};
use quorate_model::access::Permission;
use quorate_model::partition::subscription::deliver::Return;
use quorate_model::{AckId, PartitionId, SubscriptionId};
use tokio::time::Instant;

use super::{ShareError, check_length};
use crate::delivery::consumers::settle::settle_at_leaders;
use crate::delivery::dispatch::AckAction;
use crate::features::kafka::engine::share_sessions::{SessionKey, ShareSession};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{CONSUMER_NAME_BYTES_MAX, DETACH_TIMEOUT};
use crate::session::broker::Broker;
use crate::session::consumer::identity::check_consumer_name;
use crate::session::{Admission, Session};

/// The epoch of the request that opens a session.
pub const OPEN_EPOCH: i32 = 0;
/// The epoch of the request that ends a session.
pub const CLOSE_EPOCH: i32 = -1;

/// The last error of a record whose member went away.
const SESSION_ENDED: &str = "the share session ended";

/// One admitted request of a share session.
pub struct ShareRequest {
    pub(super) session: Arc<ShareSession>,
    /// The session's number of openings when the request was admitted. The request can't end a session that was opened
    /// again since.
    opening: u64,
}

/// Ends a session when it is dropped. The connection that opened the session keeps it.
pub struct ShareSessionOwner {
    broker: Arc<Broker>,
    request: ShareRequest,
}

impl ShareRequest {
    /// Adds partitions to the session, and then removes the partitions in `forgotten`.
    ///
    /// # Errors
    /// If the session would have too many partitions, or the node has no memory for them.
    pub fn change_partitions(&self, added: &[PartitionId], forgotten: &[PartitionId]) -> Result<(), ApiError> {
        self.session.state.lock().change_partitions(added, forgotten)
    }
}

impl ShareSessionOwner {
    /// Whether the session has neither ended nor been opened again.
    #[must_use]
    pub fn is_current(&self) -> bool {
        let state = self.request.session.state.lock();
        !state.is_closed && state.openings == self.request.opening
    }

    /// Whether the member still works on records, which the end of the session would take from it.
    #[must_use]
    pub fn holds_records(&self) -> bool {
        self.is_current() && self.request.session.state.lock().holds_any()
    }
}

impl Drop for ShareSessionOwner {
    fn drop(&mut self) {
        let broker = Arc::clone(&self.broker);
        let held = broker.kafka.share_sessions.close(&self.request.session, self.request.opening);
        // A node that shuts down closes the connections itself, which is no failure of their members. So the records
        // aren't returned: the next leaders deliver them again, and count no attempt.
        if !held.is_empty() && !broker.cluster.draining.is_cancelled() {
            let returning = async move { return_records(&broker, held, failed()).await };
            self.broker.cluster.background.spawn_once("share_session_end", returning);
        }
    }
}

impl Session {
    /// Opens a member's session at this node. If the member has a session already, that session starts over.
    ///
    /// # Errors
    /// If the caller may not consume the group, an id is invalid, or the node has no room.
    pub fn open_share_session<'a>(
        &'a self,
        group: &'a str,
        member: &'a str,
    ) -> BoxFuture<'a, Result<(ShareRequest, ShareSessionOwner), ShareError>> {
        Box::pin(async move {
            let key = self.session_key(group, member).await?;
            let opened = self.broker.kafka.share_sessions.open(key, &self.cluster.reads, &self.caller_limit());
            let (session, opening) = opened.map_err(ShareError::TooManySessions)?;
            session.state.lock().expire(Instant::now());
            let request = ShareRequest { session: Arc::clone(&session), opening };
            Ok((ShareRequest { session, opening }, ShareSessionOwner { broker: Arc::clone(&self.broker), request }))
        })
    }

    /// Admits the next request of an open session, which may be the request that closes it.
    ///
    /// # Errors
    /// If the caller may not consume the group, the session is missing, or it expects another epoch.
    pub fn continue_share_session<'a>(
        &'a self,
        group: &'a str,
        member: &'a str,
        epoch: i32,
    ) -> BoxFuture<'a, Result<ShareRequest, ShareError>> {
        Box::pin(async move {
            let key = self.session_key(group, member).await?;
            let session = self.broker.kafka.share_sessions.get(&key).ok_or(ShareError::SessionNotFound)?;
            let mut state = session.state.lock();
            if epoch != state.epoch && epoch != CLOSE_EPOCH {
                return Err(ShareError::WrongEpoch { expected: state.epoch, given: epoch });
            }
            state.epoch = state.epoch.checked_add(1).unwrap_or(1);
            state.expire(Instant::now());
            Ok(ShareRequest { session: Arc::clone(&session), opening: state.openings })
        })
    }

    /// Ends a session. The records that it holds are delivered again at once, and have used an attempt.
    pub fn close_share_session(&self, request: &ShareRequest) -> BoxFuture<'_, ()> {
        let held = self.broker.kafka.share_sessions.close(&request.session, request.opening);
        Box::pin(return_records(&self.broker, held, failed()))
    }

    /// Admits a request for a group. No quota refuses it, because it may carry acknowledgements.
    async fn session_key(&self, group: &str, member: &str) -> Result<SessionKey, ApiError> {
        super::check_group_id(group)?;
        let admission = Admission { exempt: true, while_draining: true, ..Admission::default() };
        self.enter(admission, &|needs| needs.on(Permission::SubscriptionsConsume, group)).await?;
        check_length("length of the member id", member, CONSUMER_NAME_BYTES_MAX)?;
        check_consumer_name(member)?;
        let caller = self.caller.identity(&self.cluster.map.current()).map(|name| name.to_string());
        Ok(SessionKey { caller: caller.unwrap_or_default(), group: group.to_owned(), member: member.to_owned() })
    }
}

fn failed() -> Return {
    Return::Unanswered { pause_ms: Some(0), error: SESSION_ENDED.to_owned() }
}

/// Returns records for redelivery. If that fails, they return at their ack deadlines.
pub(super) async fn return_records(broker: &Broker, records: Vec<AckId>, how: Return) {
    let mut by_subscription = BTreeMap::<SubscriptionId, Vec<AckId>>::new();
    records.into_iter().for_each(|id| by_subscription.entry(id.subscription).or_default().push(id));
    let map = broker.cluster.map.current();
    let action = AckAction::Nack(how);
    let deadline = Deadline::after(DETACH_TIMEOUT);
    let returns = by_subscription.into_iter().filter_map(|(id, records)| {
        Some(settle_at_leaders(&broker.dispatch, map.subscription_by_id(id)?, &action, records, deadline))
    });
    join_all(Vec::from_iter(returns)).await;
}
