//! `Publish`: every message is checked before any is stored.

use prost::Message as _;
use quorate_broker::{Deadline, NewMessage, Publish};
use quorate_model::Record;
use quorate_model::meta::catalog::Kind;

use super::documents::Stored;
use super::{PubSub, Result, fields, topics, validation};
use crate::google as g;
use crate::stored::TopicSettings;

/// Google's limits for a request. Its clients read "10 MB" as up to 10 MiB.
pub(super) const PUBLISH_BYTES_MAX: usize = 10 << 20;
const MESSAGES_MAX: usize = 1_000;

impl PubSub {
    pub(super) async fn publish(&self, request: g::PublishRequest, _: Deadline) -> Result<g::PublishResponse> {
        let count = request.messages.len();
        let publish = self.checked(request).await.inspect_err(|error| self.session.count_refused(count, error))?;
        let results = self.session.publish(publish).await?.into_iter();
        Ok(g::PublishResponse { message_ids: results.map(|result| Ok(result?.id.to_string())).collect::<Result<_>>()? })
    }

    async fn checked(&self, request: g::PublishRequest) -> Result<Publish> {
        let name = fields::name(Kind::Topic, "topic", &request.topic)?;
        self.session.may_publish(&name.local).await?;
        let map = self.session.metadata_with(|map| map.topic(&name.local).is_some()).await?;
        topics::find(&map, &name.local)?;

        let bytes = request.encoded_len();
        let mut messages = request.messages;
        if bytes > PUBLISH_BYTES_MAX {
            return Err(fields::invalid("request size", &bytes, &format!("at most {PUBLISH_BYTES_MAX} bytes")));
        }
        if !(1..=MESSAGES_MAX).contains(&messages.len()) {
            return Err(fields::invalid("messages", &messages.len(), &format!("1 to {MESSAGES_MAX} of them")));
        }
        if let Some(nth) = messages.iter().position(|it| it.data.is_empty() && it.attributes.is_empty()) {
            return Err(fields::invalid(&format!("messages[{nth}]"), "", "data or at least one attribute"));
        }
        if let Some(other) = messages.iter().find(|it| it.ordering_key != messages[0].ordering_key) {
            return Err(fields::invalid("ordering_key", &other.ordering_key, "the same in all messages of a request"));
        }

        if let Some(binding) = TopicSettings::load(&map, &name.local)?.and_then(|settings| settings.schema) {
            validation::stamp(&self.session, &name.project, &binding, &mut messages).await?;
        }

        let now_ms = self.session.now_ms();
        let own = move |g::PubsubMessage { data, attributes, ordering_key, .. }| {
            Ok(NewMessage { record: Record::new(now_ms, ordering_key, attributes, data), deduplication_id: None })
        };
        Ok(Publish {
            topic: name.local,
            partition: None,
            messages: Box::new(messages.into_iter().map(own)),
            is_atomic: true,
        })
    }
}
