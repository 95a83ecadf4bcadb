//! The endpoint of all push subscriptions. A post is a delivery, and stays open until a later step answers it.

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::StatusCode;
use parking_lot::Mutex;
use quorate_server::{PushRequest, PushResponse, Transport};
use tokio::sync::oneshot;

use super::Driver;
use super::connection::Refusal;
use super::consuming::marker_of;
use crate::reference::model::{Delivery, Model, Place};
use crate::reference::operations::{Action, Name};

/// No request reaches this address, because the simulation replaces the nodes' HTTP client.
pub(super) const URL_PREFIX: &str = "http://endpoint.test/";

pub(super) fn url_of(name: Name) -> String {
    format!("{URL_PREFIX}{name}")
}

/// The sender of a post's response.
pub(super) type OpenPost = oneshot::Sender<StatusCode>;

/// The posts that the driver hasn't taken yet, the oldest first.
#[derive(Default)]
pub(super) struct Endpoint(Mutex<Vec<(PushRequest, OpenPost)>>);

impl Transport for Endpoint {
    fn post(&self, request: PushRequest) -> BoxFuture<'_, Result<PushResponse, String>> {
        let (answer, answered) = oneshot::channel();
        self.0.lock().push((request, answer));
        async move {
            match answered.await {
                Ok(status) => Ok(PushResponse { status, retry_after: None }),
                // The driver has replaced this post by a later one of the same message, and never answers it.
                Err(_) => std::future::pending().await,
            }
        }
        .boxed()
    }
}

impl Driver {
    /// Takes the new posts. A post of a message that the model hasn't seen in its log yet stays for a later call.
    pub(crate) fn take_posts(&mut self, model: &Model) -> Vec<(Name, Delivery)> {
        let mut deliveries = Vec::new();
        let posts = std::mem::take(&mut *self.endpoint.0.lock());
        for (request, answer) in posts {
            let header = |name: &str| request.headers.get(name).and_then(|value| value.to_str().ok());
            let name = Name::ALL.iter().copied().find(|name| request.url.as_str() == url_of(*name));
            let place = header("x-goog-pubsub-message-id").and_then(|id| self.place_of(id));
            let is_seen = |(topic, place): &(_, Place)| {
                let partition = model.topics.get(topic).and_then(|it| it.partitions.get(place.partition as usize));
                partition.is_some_and(|partition| place.offset < partition.end_offset)
            };
            let Some((name, (_, place))) = name.zip(place.filter(is_seen)) else {
                self.endpoint.0.lock().push((request, answer));
                continue;
            };
            let attempt =
                Some(header("quorate-delivery-attempt").and_then(|attempt| attempt.parse().ok()).unwrap_or(0));
            deliveries.push((name, Delivery { place, data: marker_of(&request.body), attempt, last_error: None }));
            self.open_posts.insert((name, place), answer);
        }
        deliveries
    }

    /// The URLs of the posts that belong to no message which the model has seen.
    pub(crate) fn unexplained_posts(&self) -> Vec<String> {
        self.endpoint.0.lock().iter().map(|(request, _)| request.url.to_string()).collect()
    }

    pub(super) fn answer_posts(&mut self, name: Name, action: Action, places: &[Place]) -> Result<(), Refusal> {
        let status = if action == Action::Ack { StatusCode::OK } else { StatusCode::INTERNAL_SERVER_ERROR };
        for place in places {
            let is_answered = self.open_posts.remove(&(name, *place)).is_some_and(|post| post.send(status).is_ok());
            if !is_answered {
                return Err(Refusal::new("a post that the node has given up", place));
            }
        }
        Ok(())
    }
}
