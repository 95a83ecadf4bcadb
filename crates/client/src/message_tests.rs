#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::{Message, ReceivedMessage};
use quorate_types::TopicId;

fn delivered(message: Message) -> ReceivedMessage {
    ReceivedMessage::new(&"orders".into(), TopicId::new(7), 2, 5, message.into_record(1_000))
}

#[test]
fn keys_times_and_attributes_are_read_with_the_types_they_were_written_with() {
    let soon = UNIX_EPOCH + Duration::from_millis(5_000_000_000_123);
    let later = soon + Duration::from_secs(60);
    let message = Message::new("x").ordering_key("table-7").attribute("kind", "order").attribute("empty", "");
    let received = delivered(message.deliver_at(soon).expire_at(later));
    assert_eq!(received.ordering_key(), "table-7");
    assert_eq!((received.deliver_at(), received.expire_at()), (Some(soon), Some(later)));
    assert_eq!(received.publish_time(), UNIX_EPOCH + Duration::from_secs(1));
    assert_eq!((received.attribute("kind"), received.attribute("empty")), (Some("order"), Some("")));
    assert_eq!(received.attribute("Kind"), None);
    // The id converts into its text, so that `Messages::get` accepts it.
    assert_eq!(String::from(received.message_id), received.message_id.to_string());

    let plain = delivered(Message::new("x"));
    assert_eq!((plain.ordering_key(), plain.deliver_at(), plain.expire_at()), ("", None, None::<SystemTime>));
}
