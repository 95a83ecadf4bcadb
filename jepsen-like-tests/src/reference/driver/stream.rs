//! The consumer that uses `Subscribe`, as the SDKs do.
//!
//! Credit can't be taken back, and unused credit would bring deliveries between two steps. So a pull grants only as
//! much credit as the model has messages.

use std::time::Duration;

use bytes::Bytes;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use prost::Message as _;
use quorate_proto::v1 as pb;
use quorate_proto::v1::subscribe_request::{Open, Request};
use quorate_proto::v1::subscribe_response::Response;
use tokio::time::timeout;
use tonic::Streaming;

use super::Driver;
use super::connection::Refusal;
use super::consuming::check_outcomes;
use crate::reference::model::Delivery;
use crate::reference::operations::Name;
use crate::reference::run::AGREEMENT_TIME;

const PATH: &str = "/quorate.v1.SubscriberService/Subscribe";

/// More than any sequence publishes.
const CREDIT_BYTES: u64 = 1 << 20;

/// An open stream of one subscription.
pub(super) struct Stream {
    requests: UnboundedSender<Bytes>,
    responses: Streaming<Bytes>,
}

fn encoded(request: Request) -> Bytes {
    pb::SubscribeRequest { request: Some(request) }.encode_to_vec().into()
}

impl Stream {
    /// Returns the next response, or `None` if the stream stays silent.
    async fn next(&mut self, wait: Duration) -> Result<Option<Response>, Refusal> {
        let Ok(received) = timeout(wait, self.responses.message()).await else { return Ok(None) };
        let bytes =
            received.map_err(|status| Refusal::of(&status))?.ok_or_else(|| Refusal::new("an ended stream", ""))?;
        let response =
            pb::SubscribeResponse::decode(bytes).map_err(|error| Refusal::new("a malformed response", error))?;
        Ok(response.response)
    }
}

impl Driver {
    /// Sends a request on a subscription's stream, which is opened first if there is none.
    async fn send_on_stream(&mut self, name: Name, request: Request) -> Result<Stream, Refusal> {
        let stream = match self.streams.remove(&name) {
            Some(stream) => stream,
            None => {
                let (requests, sent) = unbounded();
                let open = encoded(Request::Open(Open { subscription: name.to_string(), ..Default::default() }));
                self.connection.usage.borrow_mut().note_rpc(PATH, open.clone());
                // The receiver is still here, so the request can't be refused.
                let _ = requests.unbounded_send(open);
                Stream { requests, responses: self.connection.open_stream(PATH, sent).await? }
            }
        };
        let request = encoded(request);
        self.connection.usage.borrow_mut().note_rpc(PATH, request.clone());
        stream.requests.unbounded_send(request).map_err(|error| Refusal::new("an ended stream", error))?;
        Ok(stream)
    }

    pub(super) async fn receive_on_stream(&mut self, name: Name, expected: usize) -> Result<Vec<Delivery>, Refusal> {
        let credit = pb::Credit {
            messages: u32::try_from(expected).unwrap_or(u32::MAX),
            bytes: CREDIT_BYTES,
            taken: 0,
            ends: false,
        };
        let mut stream = self.send_on_stream(name, Request::Credit(credit)).await?;
        let mut deliveries = Vec::new();
        while deliveries.len() < expected {
            match stream.next(AGREEMENT_TIME).await? {
                Some(Response::Deliveries(batch)) => deliveries.extend(self.keep_ack_ids(name, batch.deliveries)),
                Some(other) => return Err(Refusal::new("an unexpected response", format!("{other:?}"))),
                None => break,
            }
        }
        self.streams.insert(name, stream);
        Ok(deliveries)
    }

    /// Waits until a subscription's stream, if it has one, is told that a cancel has ended one of its leases.
    pub(super) async fn await_lost_lease(&mut self, name: Name) -> Result<(), Refusal> {
        let Some(stream) = self.streams.get_mut(&name) else { return Ok(()) };
        let is_lost = |settlement: &pb::Settlement| settlement.outcome() == pb::Outcome::LeaseLost;
        match stream.next(AGREEMENT_TIME).await? {
            Some(Response::Settlements(batch)) if batch.settlements.iter().all(is_lost) => Ok(()),
            other => Err(Refusal::new("an unexpected response", format!("{other:?}"))),
        }
    }

    /// Sends acks or nacks, and waits for the outcomes of `count` deliveries.
    pub(super) async fn settle_on_stream(
        &mut self,
        name: Name,
        requests: Vec<Request>,
        count: usize,
    ) -> Result<(), Refusal> {
        for request in requests {
            let stream = self.send_on_stream(name, request).await?;
            self.streams.insert(name, stream);
        }
        let Some(stream) = self.streams.get_mut(&name) else { return Ok(()) };
        let mut settlements = Vec::new();
        while settlements.len() < count {
            match stream.next(AGREEMENT_TIME).await? {
                Some(Response::Settlements(batch)) => settlements.extend(batch.settlements),
                other => return Err(Refusal::new("an unexpected response", format!("{other:?}"))),
            }
        }
        check_outcomes(&settlements, count)
    }
}
