//! Values as JSON in messages. With the feature `json`.
//!
//! This is optional because linking `serde_json` makes some comparisons ambiguous, such as `assert_eq!(numbers, [])`,
//! which could break programs that don't need JSON.

use serde::{Deserialize, Serialize};

use crate::error::{Cause, ClientError};
use crate::message::{Message, ReceivedMessage};

impl Message {
    /// A message with this value as JSON; [`ReceivedMessage::json`] reads it. With the feature `json`.
    ///
    /// ```
    /// # fn example() -> Result<(), quorate_client::ClientError> {
    /// #[derive(serde::Serialize)]
    /// struct Order { table: u32, tea: String }
    /// let message = quorate_client::Message::json(&Order { table: 7, tea: "oolong".to_owned() })?;
    /// # drop(message);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// `INVALID_JSON` if the value can't be written as JSON, such as a map whose keys aren't text.
    pub fn json(value: &(impl Serialize + ?Sized)) -> Result<Self, ClientError> {
        let refused = |error| ClientError::new(Cause::Json, format!("the value can't be written as JSON: {error}"));
        serde_json::to_vec(value).map(Self::new).map_err(refused)
    }
}

impl ReceivedMessage {
    /// Reads the data as JSON. The value may borrow from the message. With the feature `json`.
    ///
    /// # Errors
    /// `INVALID_JSON` if the data is no JSON, or describes another type; it names the message and the place.
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<T, ClientError> {
        serde_json::from_slice(&self.data).map_err(|error| {
            let Self { topic, partition, offset, message_id, .. } = self;
            let place = format!("the message at offset {offset} of partition {partition} of topic {topic:?}");
            ClientError::new(Cause::Json, format!("{place} can't be read as JSON of the expected type: {error}"))
                .with_fact("message_id", message_id)
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeMap;

    use quorate_types::TopicId;
    use serde::{Deserialize, Serialize};

    use crate::message::{Message, ReceivedMessage};

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Order<'a> {
        table: u32,
        tea: &'a str,
    }

    fn delivered(message: Message) -> ReceivedMessage {
        ReceivedMessage::new(&"orders".into(), TopicId::new(7), 2, 5, message.into_record(1_000))
    }

    #[test]
    fn json_values_round_trip() {
        let order = Order { table: 7, tea: "oolong" };
        let message = delivered(Message::json(&order).unwrap());
        assert_eq!(&message.data[..], br#"{"table":7,"tea":"oolong"}"#);
        assert_eq!(message.json::<Order<'_>>().unwrap(), order);
    }

    #[test]
    fn a_json_type_error_names_the_message_and_the_position() {
        let error = delivered(Message::new(r#"{"table":"seven"}"#)).json::<Order<'_>>().unwrap_err();
        assert_eq!((error.reason(), error.retryable()), ("INVALID_JSON", false));
        let shown = error.to_string();
        assert!(shown.contains(r#"offset 5 of partition 2 of topic "orders""#), "{shown}");
        assert!(shown.contains("line 1 column"), "{shown}");
        let unwritable = Message::json(&BTreeMap::from([((1, 2), 3)])).unwrap_err();
        assert_eq!(unwritable.reason(), "INVALID_JSON");
    }
}
