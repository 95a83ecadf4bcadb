//! Refuses to send a request with a field that the node doesn't know. The node would ignore the field, and create
//! something other than what was asked for. The client learns the node's fields through gRPC reflection, which nodes of
//! every release support.

use std::collections::HashMap;

use bytes::{Buf as _, Bytes};
use futures::future::BoxFuture;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet};
use quorate_types::{Executed, Reason};
use tonic::{Response, Status};
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

use crate::call::{Answered, TimedChannel, answer_of, try_nodes};
use crate::error::ClientError;
use crate::retry::Deadline;
use crate::routing::Router;

const PACKAGE: &str = ".quorate.v1.";

/// Like [`call`](crate::call::call), for a request with settings. Fails with `NOT_YET_SUPPORTED`, and sends nothing, if
/// the node doesn't know a field that is set in `required`. That is a copy of the request, without the fields that an
/// older node may safely ignore.
pub(crate) async fn call_with_settings<T>(
    router: &Router,
    rpc: &'static str,
    required: &impl Message,
    attempt: impl Fn(TimedChannel) -> BoxFuture<'static, Result<Response<T>, Status>>,
) -> Answered<T> {
    let encoded = Bytes::from(required.encode_to_vec());
    let checked = |_, channel: TimedChannel| {
        let encoded = encoded.clone();
        let request = attempt(channel.clone());
        async move {
            check(channel, format!("{PACKAGE}{rpc}Request"), encoded).await?;
            answer_of(request.await)
        }
    };
    try_nodes(router, rpc, None, Deadline::after(router.retry().total), checked).await
}

async fn check(channel: TimedChannel, type_name: String, encoded: Bytes) -> Result<(), ClientError> {
    let mut known = Descriptors::default();
    let mut messages = vec![(type_name, encoded)];
    while let Some((type_name, encoded)) = messages.pop() {
        if !known.0.contains_key(&type_name) {
            known.add_files(files_with(channel.clone(), &type_name).await?);
        }
        // Reflection is unavailable, as behind some proxies. The fields can't be checked, so the request is sent.
        let Some(descriptor) = known.0.get(&type_name) else { return Ok(()) };
        for (number, content) in fields_of(encoded) {
            let field = field(descriptor, number).ok_or_else(|| unsupported(&type_name, number))?;
            if field.r#type() == Type::Message && field.type_name().starts_with(PACKAGE) {
                messages.push((field.type_name().to_owned(), content));
            }
        }
    }
    Ok(())
}

/// Asks a node for the descriptor of the file that declares a type. Returns an empty list if the node doesn't provide
/// it.
async fn files_with(channel: TimedChannel, type_name: &str) -> Result<Vec<FileDescriptorProto>, ClientError> {
    let symbol = type_name.trim_start_matches('.').to_owned();
    let message_request = Some(MessageRequest::FileContainingSymbol(symbol));
    let requests = tokio_stream::once(ServerReflectionRequest { host: String::new(), message_request });
    let mut reflection = ServerReflectionClient::new(channel);
    let answered = async { reflection.server_reflection_info(requests).await?.into_inner().message().await }.await;
    match answered.map(|response| response.and_then(|it| it.message_response)) {
        Ok(Some(MessageResponse::FileDescriptorResponse(files))) => {
            Ok(files.file_descriptor_proto.iter().flat_map(|file| FileDescriptorProto::decode(&file[..])).collect())
        }
        Ok(_) => Ok(Vec::new()),
        Err(status) => {
            let error = ClientError::from_status(&status).with_executed(Executed::No);
            if error.retryable() { Err(error) } else { Ok(Vec::new()) }
        }
    }
}

/// Returns the number and the content of each field of an encoded message. The content is empty unless the field is
/// length-delimited.
fn fields_of(mut encoded: Bytes) -> impl Iterator<Item = (u32, Bytes)> {
    std::iter::from_fn(move || {
        let (number, wire_type) = encoded.has_remaining().then(|| decode_key(&mut encoded).ok())??;
        if wire_type != WireType::LengthDelimited {
            skip_field(wire_type, number, &mut encoded, DecodeContext::default()).ok()?;
            return Some((number, Bytes::new()));
        }
        let length = usize::try_from(decode_varint(&mut encoded).ok()?).ok()?;
        Some((number, encoded.split_to(length.min(encoded.len()))))
    })
}

fn field(message: &DescriptorProto, number: u32) -> Option<&FieldDescriptorProto> {
    message.field.iter().find(|field| field.number().cast_unsigned() == number)
}

fn unsupported(type_name: &str, number: u32) -> ClientError {
    let mut own = Descriptors::default();
    own.add_files(FileDescriptorSet::decode(quorate_proto::FILE_DESCRIPTOR_SET).unwrap_or_default().file);
    let name = own.0.get(type_name).and_then(|message| field(message, number)).map_or("", FieldDescriptorProto::name);
    let text =
        format!("the node runs an older version, which doesn't know the setting `{name}`, so the request was not sent");
    ClientError::known(Reason::NotYetSupported, text).with_fact("field", name)
}

/// Message types, by their full name with a leading dot.
#[derive(Default)]
struct Descriptors(HashMap<String, DescriptorProto>);

impl Descriptors {
    fn add_files(&mut self, files: Vec<FileDescriptorProto>) {
        for file in files {
            self.add(&format!(".{}", file.package()), file.message_type);
        }
    }

    fn add(&mut self, scope: &str, messages: Vec<DescriptorProto>) {
        for mut message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add(&name, std::mem::take(&mut message.nested_type));
            self.0.insert(name, message);
        }
    }
}
