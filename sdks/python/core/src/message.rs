//! Converts messages between Python and the Rust SDK.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use pyo3::exceptions::PyTypeError;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyString, PyTuple};
use quorate_client::{ClientError, Message, MessageId, Opener, ReceivedMessage, TopicId};
use quorate_types::Offset;

use crate::error::Failure;

/// A message to publish, from Python's `Message` or from bytes.
pub(crate) struct Outgoing(pub(crate) Message);

impl FromPyObject<'_, '_> for Outgoing {
    type Error = PyErr;

    fn extract(source: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        if let Ok(data) = source.cast::<PyBytes>() {
            return Ok(Self(Message::new(Bytes::copy_from_slice(data.as_bytes()))));
        }
        let data = source.getattr(intern!(source.py(), "data"))?;
        with_options(Message::new(Bytes::copy_from_slice(data.cast::<PyBytes>()?.as_bytes())), &source).map(Self)
    }
}

fn with_options(mut message: Message, source: &Bound<'_, PyAny>) -> PyResult<Message> {
    let py = source.py();
    message = message.ordering_key(text("ordering_key", &source.getattr(intern!(py, "ordering_key"))?)?);
    for (key, value) in source.getattr(intern!(py, "attributes"))?.cast::<PyDict>()? {
        message =
            message.attribute(text("an attribute's key", &key)?, text(format_args!("attribute {key:?}"), &value)?);
    }
    let id = source.getattr(intern!(py, "deduplication_id"))?;
    if !id.is_none() {
        message = message.deduplication_id(text("deduplication_id", &id)?);
    }

    let partition = source.getattr(intern!(py, "partition"))?;
    if !partition.is_none() {
        let missing =
            |_| Failure::known("PARTITION_NOT_FOUND", format!("partition is {partition:?}; it must be 0 or more"));
        message = message.partition(partition.extract().map_err(missing)?);
    }
    let priority = source.getattr(intern!(py, "priority"))?;
    let invalid = |_| Failure::known("INVALID_ARGUMENT", format!("priority is {priority:?}; it must be 0 to 9"));
    message = message.priority(priority.extract().map_err(invalid)?);

    if let ms @ 1.. = source.getattr(intern!(py, "deliver_at_ms"))?.extract::<u64>()? {
        message = message.deliver_at(UNIX_EPOCH + Duration::from_millis(ms));
    }
    if let ms @ 1.. = source.getattr(intern!(py, "expire_at_ms"))?.extract::<u64>()? {
        message = message.expire_at(UNIX_EPOCH + Duration::from_millis(ms));
    }
    Ok(message)
}

fn text(name: impl std::fmt::Display, value: &Bound<'_, PyAny>) -> PyResult<String> {
    if !value.is_instance_of::<PyString>() {
        return Err(PyTypeError::new_err(format!("{name} is {:.80}; it must be a str", format!("{value:?}"))));
    }
    value.extract()
}

#[pyfunction]
pub(crate) fn check_options(message: &Bound<'_, PyAny>) -> PyResult<()> {
    Ok(with_options(Message::default(), message)?.validate().map_err(Failure::from)?)
}

#[pyfunction]
pub(crate) fn message_id(topic_id: u64, partition: u32, offset: u64) -> String {
    MessageId { topic: TopicId::new(topic_id), partition, offset: Offset::new(offset) }.to_string()
}

/// Becomes the tuple from which Python makes a `ReceivedMessage`.
pub(crate) struct Received {
    message: ReceivedMessage,
    envelope_error: Option<ClientError>,
}

impl Received {
    pub(crate) fn unopened(message: ReceivedMessage, error: ClientError) -> Self {
        Self { message, envelope_error: Some(error) }
    }

    pub(crate) async fn opened(message: ReceivedMessage, opener: Option<&Opener>) -> Self {
        let Some(opener) = opener else { return message.into() };
        opener.open(&message).await.map_or_else(|error| Self::unopened(message, error), Self::from)
    }
}

impl From<ReceivedMessage> for Received {
    fn from(message: ReceivedMessage) -> Self {
        Self { message, envelope_error: None }
    }
}

impl<'py> IntoPyObject<'py> for Received {
    type Target = PyTuple;
    type Output = Bound<'py, PyTuple>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        fields(py, &self.message, self.envelope_error.as_ref())
    }
}

/// With an `envelope_error`, the data is left out, because it isn't verified.
pub(crate) fn fields<'py>(
    py: Python<'py>,
    message: &ReceivedMessage,
    envelope_error: Option<&ClientError>,
) -> PyResult<Bound<'py, PyTuple>> {
    let attributes = PyDict::new(py);
    for (key, value) in &message.attributes {
        attributes.set_item(key, value)?;
    }
    let fields = (
        PyBytes::new(py, if envelope_error.is_some() { &[] } else { &message.data }),
        attributes,
        message.ordering_key(),
        message.priority,
        message.message_id.to_string(),
        &*message.topic,
        message.partition,
        message.offset,
        message.publish_time_ms,
        message.publisher_id.as_deref().unwrap_or_default(),
        message.envelope.as_deref().map(|envelope| (&envelope.key_id, &envelope.signer, &envelope.topic)),
        envelope_error.map(|error| PyErr::from(Failure::from(error.clone())).into_value(py)),
    );
    fields.into_pyobject(py)
}
