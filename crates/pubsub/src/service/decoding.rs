//! `quorate.v1.DecoderService`: shows a topic's binary messages as JSON.

use quorate_broker::limits::ADMIN_MESSAGE_BYTES;
use quorate_broker::schemas::{Compiled, Encoding};
use quorate_broker::{ApiError, Session, grpc, service};
use quorate_model::{Reason, TopicName};
use quorate_proto::v1;
use quorate_proto::v1::decoder_service_server::DecoderService;
use tonic::{Request, Response, Status};

use super::documents::Stored;
use super::{Result, Services};
use crate::stored::TopicSettings;

const MESSAGES_MAX: usize = 100;
const DATA_BYTES_MAX: usize = 1 << 20;
const JSON_BYTES_MAX: usize = 2 << 20;

/// The largest request: the data of its messages, plus room for the other fields.
pub(super) const REQUEST_BYTES: usize = DATA_BYTES_MAX + ADMIN_MESSAGE_BYTES;

service!(
    /// Decodes messages.
    impl DecoderService for Services {
        async fn decode_messages(
            &self,
            request: Request<v1::DecodeMessagesRequest>,
        ) -> std::result::Result<Response<v1::DecodeMessagesResponse>, Status> {
            grpc::unary(&self.broker, "DecodeMessages", request, decode).await
        }
    }
);

async fn decode(session: Session, request: v1::DecodeMessagesRequest) -> Result<v1::DecodeMessagesResponse> {
    session.admit(&request).await?;
    let v1::DecodeMessagesRequest { topic, mut messages } = request;
    let bytes: usize = messages.iter().map(|message| message.data.len()).sum();
    if messages.len() > MESSAGES_MAX || bytes > DATA_BYTES_MAX {
        let value = format!("{} messages with {bytes} bytes", messages.len());
        let expected = format!("at most {MESSAGES_MAX} messages with {DATA_BYTES_MAX} bytes");
        return Err(ApiError::invalid(Reason::InvalidArgument, "messages", &value, &expected));
    }

    TopicName::parse_existing(&topic)?;
    let map = session.metadata_with(|map| map.topic(&topic).is_some()).await?;
    map.topic(&topic).ok_or_else(|| ApiError::topic_not_found(&topic))?;
    let binding = TopicSettings::load(&map, &topic)?.and_then(|settings| settings.schema);
    let Some(binding) = binding.filter(|binding| binding.encoding() == Encoding::Binary) else {
        return Ok(v1::DecodeMessagesResponse::default());
    };
    let validation = &session.validators().trials;
    let Some(schema) = validation.compiled(&map, &binding.name).await?.filter(|it| it.id == binding.id) else {
        return Ok(v1::DecodeMessagesResponse::default());
    };

    for message in messages.iter_mut().filter(|_| binding.registry_header) {
        let mut values = schema.revisions.iter().flat_map(|(_, it)| it.without_registry_header(&message.data));
        if let Some(value) = values.next() {
            message.data = message.data.slice_ref(value);
        }
    }

    let work = validation.run(move || {
        let mut bytes_left = JSON_BYTES_MAX;
        let messages = messages.iter().map(|message| decode_one(&schema, message, &mut bytes_left)).collect();
        let schema_type = super::schemas::type_name(schema.kind).to_owned();
        Ok(v1::DecodeMessagesResponse { schema: binding.name, schema_type, messages })
    });
    session.deadline().limit(work).await.map_err(|_| ApiError::expired())?
}

/// Decodes a message with the first revision of the schema that it matches, beginning with the revision that the
/// message names. If none matches, reports the error of the revision that was tried first.
fn decode_one(schema: &Compiled, message: &v1::EncodedMessage, bytes_left: &mut usize) -> v1::DecodedMessage {
    let mut revisions = Vec::from_iter(&schema.revisions);
    revisions.sort_by_key(|(revision, _)| revision.id != message.revision_id);
    let matching = revisions.iter().find(|(_, validator)| validator.check(Encoding::Binary, &message.data).is_ok());
    let Some((revision, validator)) = matching.or(revisions.first()) else {
        return v1::DecodedMessage { error: "the schema has no revision".to_owned(), ..Default::default() };
    };
    match validator.to_json(&message.data, bytes_left) {
        Ok(json) => v1::DecodedMessage { json, revision_id: revision.id.clone(), error: String::new() },
        Err(error) => v1::DecodedMessage { error, ..Default::default() },
    }
}
