//! Rechecks the permissions of open streams whenever they may have changed.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use prost::Message;
use quorate_model::ClusterMap;
use quorate_model::access::{AccessMode, Permission, Resource};
use tokio::sync::watch;
use tokio::time::Sleep;

use super::{Responses, Session};
use crate::access::needs::{Need, judge, judge_auditor};
use crate::access::quotas::Meters;
use crate::platform::error::ApiError;

/// How often the token with which a stream was opened is checked.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(10);

impl Session {
    /// Forwards responses while the caller has all permissions that the session has used, then ends with an error that
    /// names the missing one. If `reads`, responses contain messages, and are delayed while a quota is exhausted.
    pub(crate) fn guard<A: Message + 'static>(&self, reads: bool, responses: Responses<A>) -> Responses<A> {
        let session = self.clone();
        let maps = self.cluster.map.watch();
        let expiry = self.token_check();
        let guard = StreamGuard { session, maps, mode: AccessMode::Open, is_due: true, expiry };
        stream::unfold(Some((responses, guard)), move |state| async move {
            let (mut responses, mut guard) = state?;
            loop {
                // The check costs nothing while the cluster map stays the same.
                if let Err(error) = guard.check() {
                    return Some((Err(error), None));
                }

                let meters = if reads { guard.session.stream_meters() } else { Meters::default() };
                let delay = meters.delay(Resource::Out);
                tokio::select! {
                    biased;
                    () = expired(&mut guard.expiry) => {
                        guard.expiry = guard.session.token_check();
                        guard.is_due = true;
                    }
                    () = pause(delay) => {}
                    response = responses.next(), if delay.is_none() => {
                        let response = response?;
                        // The response may be built from a map that is newer than the last check.
                        if let Err(error) = guard.check() {
                            return Some((Err(error), None));
                        }
                        if let Ok(response) = &response && !meters.is_empty() {
                            meters.charge(Resource::Out, response.encoded_len());
                        }
                        return Some((response, Some((responses, guard))));
                    }
                    changed = guard.maps.changed() => {
                        guard.is_due = true;
                        if changed.is_err() {
                            // The node is stopping, which ends its streams.
                            return Some((responses.next().await?, Some((responses, guard))));
                        }
                    }
                }
            }
        })
        .boxed()
    }

    /// A timer for the next check of the caller's token: it may expire, or its key may be withdrawn.
    fn token_check(&self) -> Option<Pin<Box<Sleep>>> {
        let remaining = self.caller.remaining().filter(|remaining| !remaining.is_zero())?;
        Some(Box::pin(tokio::time::sleep(remaining.min(TOKEN_CHECK_INTERVAL))))
    }

    /// The quotas that limit what the stream returns.
    fn stream_meters(&self) -> Meters {
        let map = self.cluster.map.current();
        if map.access.quotas.is_empty() {
            return Meters::default();
        }
        self.broker.access.quotas.on(&map, &self.caller, self.checked().iter().flatten().map(Need::name))
    }
}

/// Checks the permissions of an open stream when the cluster map changes, and when the caller's token may have expired.
struct StreamGuard {
    session: Session,
    maps: watch::Receiver<Arc<ClusterMap>>,
    /// The access mode at the last check.
    mode: AccessMode,
    /// Whether something has changed since the last check.
    is_due: bool,
    /// When to check the caller's token again.
    expiry: Option<Pin<Box<Sleep>>>,
}

impl StreamGuard {
    /// Fails if the caller has lost a permission, or now needs TLS. An observed cluster only records the refusal, once.
    fn check(&mut self) -> Result<(), ApiError> {
        if !std::mem::take(&mut self.is_due) && !self.maps.has_changed().unwrap_or(false) {
            return Ok(());
        }
        let map = Arc::clone(&self.maps.borrow_and_update());
        let before = std::mem::replace(&mut self.mode, map.access.mode);
        let caller = &self.session.caller;
        let needs = self.session.checked().clone().unwrap_or_default();
        if map.access.mode != AccessMode::Closed && needs.iter().any(|need| need.permission == Permission::AuditRead) {
            judge_auditor(&map, caller)?;
        }
        let access = &self.session.broker.access;
        access.check_gateway(&map, caller)?;
        if map.access.mode == AccessMode::Open || caller.is_system {
            return Ok(());
        }
        access.check_plaintext(&map, caller)?;
        if before == AccessMode::Open {
            access.observe_plaintext(&map, caller);
        }
        match judge(&map, caller, &needs) {
            Err(refusal) if map.access.mode == AccessMode::Closed => Err(refusal.into()),
            Err(refusal) if before != AccessMode::Observed => {
                access.note(&refusal, caller, false);
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

async fn pause(delay: Option<Duration>) {
    match delay {
        Some(delay) => tokio::time::sleep(delay).await,
        None => std::future::pending().await,
    }
}

async fn expired(expiry: &mut Option<Pin<Box<Sleep>>>) {
    match expiry {
        Some(expiry) => expiry.as_mut().await,
        None => std::future::pending().await,
    }
}
