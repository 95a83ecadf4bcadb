//! [`Requests`]: reads a connection's requests, checks them and executes them, one after another.

use std::future::Future;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorate_broker::Principal;
use quorate_broker::kafka_share::ShareSessionOwner;
use quorate_broker::metrics::Metrics;
use quorate_kafka_wire::messages::{ApiVersionsRequest, ProduceRequest, SaslAuthenticateRequest, SaslHandshakeRequest};
use quorate_kafka_wire::{Api, RequestHeader, decode_request};
use quorate_model::diagnosis::ClientRefusal;
use tokio::io::AsyncRead;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::budget::Reservation;
use super::closing::Closing;
use super::frames::{BUFFER_BYTES, FRAME_BYTES_MAX, Frames};
use super::replies::{Content, PendingReply, Reply};
use super::sasl::Sasl;
use super::{PIPELINE, Shared, refusals};
use crate::call::{Call, Guards, Listener, ShareSessions};
use crate::dispatch::{self, Answer};
use crate::handlers::{self, ProduceState};

/// How long a connection may be without a request. Kafka's brokers have the same limit, and Java's client closes an
/// idle connection itself after nine minutes.
const IDLE_TIME: Duration = Duration::from_secs(600);

/// How long a request may go on after its client has closed the connection, or the node has begun to drain.
const GRACE: Duration = Duration::from_secs(5);

/// The largest request of a caller that hasn't authenticated, in a cluster that enforces access control. A SASL request
/// whose token lists many groups still fits.
const UNKNOWN_FRAME_BYTES_MAX: usize = 64 << 10;

/// The reading half of a connection.
pub(super) struct Requests<'a, R> {
    shared: &'a Shared,
    frames: &'a mut Frames<R>,
    principal: Principal,
    listener: Listener,
    /// The time at which the connection is closed unless the caller has authenticated. `None` once the caller is known.
    login_by: Option<Instant>,
    replies: UnboundedSender<PendingReply>,
    /// The permits for open requests. A Produce request holds one until its response is written. Any other request
    /// takes all of them, and so runs alone.
    pipeline: Arc<Semaphore>,
    interruption: CancellationToken,
    sasl: Sasl,
    producing: ProduceState,
    share_sessions: ShareSessions,
    count: usize,
}

/// A request's data for the metrics and the access log.
struct RequestMetrics {
    metrics: Arc<Metrics>,
    api: Api,
    begun: Instant,
    address: Option<IpAddr>,
    user: Option<String>,
    correlation_id: i32,
}

impl<'a, R: AsyncRead + Unpin> Requests<'a, R> {
    pub(super) fn new(
        shared: &'a Shared,
        frames: &'a mut Frames<R>,
        principal: Principal,
        listener: Listener,
        login_by: Instant,
        replies: UnboundedSender<PendingReply>,
    ) -> Self {
        Self {
            shared,
            frames,
            principal,
            listener,
            login_by: Some(login_by),
            replies,
            pipeline: Arc::new(Semaphore::new(PIPELINE as usize)),
            interruption: shared.context.draining.child_token(),
            sasl: Sasl::default(),
            producing: ProduceState::default(),
            share_sessions: ShareSessions::default(),
            count: 0,
        }
    }

    /// Serves requests until the connection must close.
    pub(super) async fn run(mut self) -> Closing {
        loop {
            if let Err(closing) = self.serve_next().await {
                return closing;
            }
        }
    }

    async fn serve_next(&mut self) -> Result<(), Closing> {
        let shared = self.shared;
        let received = shared.context.draining.run_until_cancelled(self.receive()).await;
        let (mut permit, frame, reservation) = received.unwrap_or(Err(Closing::Shutdown))?;
        if self.sasl.expects_raw {
            let (response, outcome) = self.sasl.authenticate(&mut self.principal, &frame).await;
            outcome.map_err(Closing::Unauthenticated)?;
            self.reply(Content::Token(response.unwrap_or_default().auth_bytes), vec![Box::new(permit)]);
            return Ok(());
        }

        let (header, body) = RequestHeader::decode(frame)?;
        let RequestHeader { api_key: key, version, correlation_id, .. } = header;
        let api = self.api_of(&header)?;
        let record = self.record(api, correlation_id);
        if api == Api::Produce {
            return self.produce(header, body, permit, record).await;
        }

        permit.merge(take(&self.pipeline, PIPELINE - 1).await?);
        let mut guards = Guards::new();
        let mut outcome = Ok(());
        let answer = match api {
            Api::ApiVersions => api_versions(version),
            Api::SaslHandshake => {
                let request: SaslHandshakeRequest = decode_request(version, body)?;
                let response;
                (response, outcome) = self.sasl.handshake(&self.principal, version, &request.mechanism).await;
                Answer::of::<SaslHandshakeRequest>(version, response)
            }
            Api::SaslAuthenticate => {
                let request: SaslAuthenticateRequest = decode_request(version, body)?;
                let response;
                (response, outcome) = self.sasl.authenticate(&mut self.principal, &request.auth_bytes).await;
                let Some(response) = response else { return outcome.map_err(Closing::Unauthenticated) };
                Answer::of::<SaslAuthenticateRequest>(version, response)
            }
            _ => {
                let call = self.call(api, header).await?;
                let answering = dispatch::start(api, &call, body).ok_or(Closing::Unsupported { key, version })??;
                // JoinGroup and SyncGroup release their memory reservation early: they wait for the requests of other
                // members, which may need that memory.
                let _reservation = reservation.filter(|_| !matches!(api, Api::JoinGroup | Api::SyncGroup));
                let answer = self.watch(answering).await?;
                // The caller's key may have been revoked while the request waited.
                self.principal.admit().await.map_err(Closing::Unauthenticated)?;
                guards = call.into_guards();
                answer
            }
        };

        guards.push(Box::new(permit));
        self.reply(record.finish(answer, self.principal.throttle_time()), guards);
        outcome.map_err(Closing::Unauthenticated)
    }

    /// The API of a request, if its version is offered. ApiVersions is served in any version, because its response
    /// tells the client which versions to use.
    fn api_of(&self, header: &RequestHeader) -> Result<Api, Closing> {
        let key = header.api_key;
        let api = header.offered_api().or((key == Api::ApiVersions.key()).then_some(Api::ApiVersions));
        let Some(api) = api else {
            refusals::report_unsupported(&self.principal, header);
            return Err(Closing::Unsupported { key, version: header.version });
        };
        Ok(api)
    }

    /// Waits until the connection may have another request, and reads it.
    async fn receive(&mut self) -> Result<(OwnedSemaphorePermit, Bytes, Option<Reservation<'a>>), Closing> {
        let permit = take(&self.pipeline, 1).await?;
        self.principal.pause().await;
        if self.login_by.is_some() && !self.principal.is_unknown() {
            self.login_by = None;
        }
        match self.login_by {
            Some(deadline) if deadline <= Instant::now() => return Err(Closing::Idle),
            Some(deadline) => self.frames.begin(deadline).await?,
            None => self.await_request().await?,
        }
        let is_unknown = self.principal.is_unknown();
        let length = self.frames.length(if is_unknown { UNKNOWN_FRAME_BYTES_MAX } else { FRAME_BYTES_MAX }).await?;
        // Only a large request of a known caller reserves memory. Heartbeats must not wait behind large requests, and
        // unknown callers must not take the memory of known callers.
        let shared = self.shared;
        let limit = (!is_unknown && length > BUFFER_BYTES).then(|| self.principal.session(false).caller_limit());
        let reservation = match limit {
            Some(limit) => Some(shared.budget.reserve(length, &limit).await),
            None => None,
        };
        Ok((permit, self.frames.content(length).await?, reservation))
    }

    /// Waits for the first byte of a request. A connection isn't idle while one of its share sessions holds records.
    async fn await_request(&mut self) -> Result<(), Closing> {
        loop {
            match self.frames.begin(Instant::now() + IDLE_TIME).await {
                Err(Closing::Idle) if self.share_sessions.lock().iter().any(ShareSessionOwner::holds_records) => {}
                begun => return begun,
            }
        }
    }

    /// Submits a request's batches, and queues its response without waiting for it.
    async fn produce(
        &mut self,
        header: RequestHeader,
        body: Bytes,
        permit: OwnedSemaphorePermit,
        record: RequestMetrics,
    ) -> Result<(), Closing> {
        if header.version < handlers::FIRST_PRODUCE_VERSION {
            refusals::report(&self.principal, &header, ClientRefusal::TooOld);
        }
        let call = self.call(Api::Produce, header).await?;
        let turn = call.session.await_turn(body.len()).await;
        let request: ProduceRequest = decode_request(call.version, body)?;
        let version = call.version;
        let is_answered = request.acks != 0;
        let submitted: BoxFuture<'_, _> = Box::pin(handlers::produce(&call, &mut self.producing, request));
        let appended = submitted.await;
        let throttle = self.principal.throttle_time();
        let mut guards = call.into_guards();
        guards.push(Box::new(permit));
        let reply = appended.map(move |response| {
            let answer = Answer::of::<ProduceRequest>(version, response);
            let has_failed = answer.error.is_error();
            turn.end(!has_failed);
            let content = match record.finish(answer, throttle) {
                response if is_answered => response,
                // A producer with `acks=0` looks for the new leader only when its connection closes.
                _ if has_failed => Content::Close(Closing::ProduceFailed),
                _ => Content::Nothing,
            };
            Reply { content, guards }
        });
        self.replies.send(reply.boxed()).map_err(|_| Closing::Client)
    }

    /// Checks that the caller may be served, and begins its call.
    async fn call(&mut self, api: Api, header: RequestHeader) -> Result<Call, Closing> {
        if let Err(error) = self.principal.admit().await {
            // Only a caller that never authenticated is reported to the operator. A caller whose credential has expired
            // or was revoked reconnects, and then gets an error from SASL.
            if self.login_by.is_some() {
                refusals::report(&self.principal, &header, ClientRefusal::NoCredential);
            }
            return Err(Closing::Unauthenticated(error));
        }

        let session = self.principal.session(dispatch::is_for_leader(api));

        self.count = self.count.wrapping_add(1);
        Ok(Call {
            session,
            version: header.version,
            client_id: header.client_id,
            client_address: self.principal.address(),
            listener: self.listener,
            number: self.count,
            auto_create_topics: self.shared.options.auto_create_topics,
            default_partitions: self.shared.options.default_partitions,
            initial_rebalance_delay_ms: self.shared.options.initial_rebalance_delay_ms,
            consumer_session_timeout_ms: self.shared.options.consumer_session_timeout_ms,
            interruption: self.interruption.clone(),
            guards: Mutex::default(),
            share_sessions: Arc::clone(&self.share_sessions),
        })
    }

    /// Runs a handler, and interrupts it when the client closes the connection.
    async fn watch(&mut self, answering: impl Future<Output = Answer>) -> Result<Answer, Closing> {
        let abandoned = async {
            let has_ended = self.interruption.run_until_cancelled(self.frames.ended()).await.is_some();
            self.interruption.cancel();
            tokio::time::sleep(GRACE).await;
            if has_ended { Closing::Client } else { Closing::Shutdown }
        };
        tokio::select! {
            biased;
            answer = answering => Ok(answer),
            closing = abandoned => Err(closing),
        }
    }

    fn record(&self, api: Api, correlation_id: i32) -> RequestMetrics {
        let address = self.principal.address();
        let user = self.principal.logged_name();
        let metrics = Arc::clone(&self.shared.context.metrics);
        RequestMetrics { metrics, api, begun: Instant::now(), address, user, correlation_id }
    }

    fn reply(&self, content: Content, guards: Guards) {
        // Sending fails only if the writer has ended, and then the connection is closing anyway.
        let _ = self.replies.send(std::future::ready(Reply { content, guards }).boxed());
    }
}

async fn take(pipeline: &Arc<Semaphore>, permits: u32) -> Result<OwnedSemaphorePermit, Closing> {
    Arc::clone(pipeline).acquire_many_owned(permits).await.map_err(|_| Closing::Shutdown)
}

impl RequestMetrics {
    /// Counts the request in the metrics and the access log, and encodes its response.
    fn finish(self, answer: Answer, throttle: Duration) -> Content {
        let metrics = &self.metrics.kafka;
        let user = self.user.as_deref().unwrap_or_default();
        metrics.answered(self.api.name(), answer.error.name(), self.begun.elapsed(), self.address, user);
        if !throttle.is_zero() {
            metrics.throttled();
        }
        Content::Response(answer.encode(self.correlation_id, throttle))
    }
}

fn api_versions(version: i16) -> Answer {
    let (version, response) = handlers::api_versions(version);
    Answer::of::<ApiVersionsRequest>(version, response)
}
