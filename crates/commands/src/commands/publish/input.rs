//! Parses arguments, files and standard input into messages.

use crate::lines::{self, Line};
use crate::terminal::notice;
use crate::values;
use clap::ValueEnum;
use quorate_client::Message;
use quorate_model::text::parse_base64;
use serde::Deserialize;
use serde::de::{Error as _, IgnoredAny};
use std::collections::BTreeMap;
use std::io::Read;
use std::thread;
use std::time::SystemTime;
use tokio::sync::mpsc;

/// No topic accepts longer messages.
const MESSAGE_BYTES_MAX: u64 = 16 << 20;

/// The most messages that are read from the input before the publisher takes them.
const READ_AHEAD: usize = 1024;

/// Maximum number of lines of one pretty-printed JSON message.
const OBJECT_LINES_MAX: usize = 1000;

/// How the input is split into messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Every line is the data of a message
    #[default]
    Lines,
    /// Every message is a JSON object, as `quorate read -o json` prints it
    Json,
    /// The whole input is the data of one message, byte for byte
    Whole,
}

/// Options for parsing the input.
#[derive(Clone, Debug, Default)]
pub(crate) struct Input {
    pub(crate) format: Format,
    /// Separates the ordering key from the data in a line.
    pub(crate) key_separator: Option<String>,
    pub(crate) skip_empty: bool,
}

/// A message as the input describes it: data, ordering key, attributes and delivery options.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Entry {
    /// The `topic` field of JSON input, if present.
    pub(crate) topic: Option<String>,
    pub(crate) data: Vec<u8>,
    pub(crate) ordering_key: String,
    pub(crate) attributes: BTreeMap<String, String>,
    pub(crate) priority: u8,
    pub(crate) deliver_at: Option<SystemTime>,
    pub(crate) expire_at: Option<SystemTime>,
    pub(crate) deduplication_id: Option<String>,
}

/// An input entry and its location, for error messages.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct LocatedEntry {
    pub(crate) place: String,
    pub(crate) entry: Entry,
}

/// A message as `quorate read -o json` prints it. Its id, partition, offset and publish time are ignored.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Printed {
    data: Option<String>,
    data_base64: Option<String>,
    ordering_key: Option<String>,
    attributes: Option<BTreeMap<String, String>>,
    priority: Option<serde_json::Value>,
    deliver_at: Option<String>,
    expire_at: Option<String>,
    deduplication_id: Option<String>,
    #[serde(rename = "message_id")]
    _message_id: IgnoredAny,
    topic: Option<String>,
    #[serde(rename = "partition")]
    _partition: IgnoredAny,
    #[serde(rename = "offset")]
    _offset: IgnoredAny,
    #[serde(rename = "publish_time")]
    _publish_time: IgnoredAny,
    #[serde(rename = "delivery_attempt")]
    _delivery_attempt: IgnoredAny,
    #[serde(rename = "publisher_id")]
    _publisher_id: IgnoredAny,
    #[serde(rename = "envelope")]
    _envelope: IgnoredAny,
}

impl Input {
    /// Reads `source` on a separate thread, until its end or an error. A tokio task isn't used, because a read of
    /// standard input can't be cancelled, and would delay the exit.
    pub(crate) fn read(self, source: impl Read + Send + 'static) -> mpsc::Receiver<Result<LocatedEntry, String>> {
        let (sender, receiver) = mpsc::channel(READ_AHEAD);
        thread::spawn(move || {
            let take = |found| sender.blocking_send(Ok(found)).is_ok();
            if let Err(error) = self.each(source, take) {
                _ = sender.blocking_send(Err(error));
            }
        });
        receiver
    }

    /// Calls `take` for each message of `source`, until it returns false.
    fn each(
        &self,
        source: impl Read + Send + 'static,
        mut take: impl FnMut(LocatedEntry) -> bool,
    ) -> Result<(), String> {
        if self.format == Format::Whole {
            let mut data = Vec::new();
            source.take(MESSAGE_BYTES_MAX + 1).read_to_end(&mut data).map_err(|error| error.to_string())?;
            if data.len() as u64 > MESSAGE_BYTES_MAX {
                return Err(format!("longer than {} MiB, the maximum message size", MESSAGE_BYTES_MAX >> 20));
            }
            take(LocatedEntry { place: "the input".to_owned(), entry: Entry { data, ..Entry::default() } });
            return Ok(());
        }
        let mut lines = lines::of(source).map_err(|error| error.to_string())?;
        // Binary data can begin with the same two bytes as UTF-16, and nothing tells the two apart.
        if lines.is_utf16 && self.format == Format::Lines {
            notice!(
                "warning: the input begins with a byte-order mark of UTF-16, so it is converted to UTF-8. If it is \
                 binary data, use --format whole or --format json"
            );
        }

        while let Some(line) = lines.next() {
            let Line { number, bytes } = line.map_err(|error| error.to_string())?;
            if self.skips(&bytes) {
                continue;
            }
            let place = format!("line {number}");
            let entry = match self.format {
                Format::Json => self.object(bytes, &mut lines),
                Format::Lines | Format::Whole => self.entry(bytes),
            };
            let entry = entry.map_err(|error| format!("{place}: {error}"))?;
            if !take(LocatedEntry { place, entry }) {
                break;
            }
        }
        Ok(())
    }

    /// Whether a line is skipped. Blank lines contain neither JSON nor a key.
    fn skips(&self, line: &[u8]) -> bool {
        let is_blank = line.trim_ascii().is_empty();
        match (&self.format, &self.key_separator) {
            (Format::Json, _) => is_blank,
            // A line of whitespace is a message if it contains the separator.
            (_, Some(separator)) => is_blank && find(line, separator).is_none(),
            _ => line.is_empty() && self.skip_empty,
        }
    }

    /// Reads the message in a single line or argument.
    pub(crate) fn entry(&self, mut bytes: Vec<u8>) -> Result<Entry, String> {
        if self.format == Format::Json {
            return printed(&bytes).map_err(|error| reason(&error))?.entry();
        }
        let Some(separator) = &self.key_separator else { return Ok(Entry { data: bytes, ..Entry::default() }) };
        let at = find(&bytes, separator);
        let at = at.ok_or_else(|| format!("there is no {separator:?} between key and data"))?;
        let data = bytes.split_off(at + separator.len());
        bytes.truncate(at);
        let ordering_key = String::from_utf8(bytes).map_err(|_| "the key isn't UTF-8".to_owned())?;
        Ok(Entry { data, ordering_key, ..Entry::default() })
    }

    /// Parses a JSON object that starts in `text` and may continue on further lines.
    fn object(
        &self,
        mut text: Vec<u8>,
        lines: &mut impl Iterator<Item = std::io::Result<Line>>,
    ) -> Result<Entry, String> {
        for _ in 0..OBJECT_LINES_MAX {
            match printed(&text) {
                Err(error) if error.is_eof() => match lines.next() {
                    Some(line) => {
                        text.push(b'\n');
                        text.extend(line.map_err(|error| error.to_string())?.bytes);
                    }
                    None => return Err(reason(&error)),
                },
                other => return other.map_err(|error| reason(&error))?.entry(),
            }
        }
        Err(format!("the object doesn't end within {OBJECT_LINES_MAX} lines"))
    }
}

/// Returns the index of the first separator.
fn find(line: &[u8], separator: &str) -> Option<usize> {
    line.windows(separator.len()).position(|window| window == separator.as_bytes())
}

fn printed(text: &[u8]) -> serde_json::Result<Printed> {
    if str::from_utf8(text).is_err() {
        return Err(serde_json::Error::custom("this isn't UTF-8, the encoding of JSON"));
    }
    // serde would also accept an array of the fields' values.
    if !text.trim_ascii_start().starts_with(b"{") {
        return Err(serde_json::Error::custom("write a JSON object as `quorate read -o json` prints it"));
    }
    let mut json = serde_json::Deserializer::from_slice(text);
    let printed = serde_path_to_error::deserialize(&mut json).map_err(|error| {
        // The text of this error begins with the field's name.
        if error.inner().is_data() { serde_json::Error::custom(&error) } else { error.into_inner() }
    })?;
    json.end().map(|()| printed)
}

/// Also accepts `3.0` and `"3"`, as exports of tables write them.
fn priority(value: &serde_json::Value) -> Result<u8, String> {
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let digits = text.strip_suffix(".0").unwrap_or(&text);
    digits.parse().map_err(|_| format!("priority: {value} isn't a whole number from 0 to 9"))
}

/// Formats a JSON error without its line number, which is relative to the object.
fn reason(error: &serde_json::Error) -> String {
    let text = error.to_string();
    match text.rsplit_once(" at line ") {
        Some((reason, _)) if error.line() == 1 => format!("{reason} at column {}", error.column()),
        Some((reason, _)) => reason.to_owned(),
        None => text,
    }
}

impl Printed {
    fn entry(self) -> Result<Entry, String> {
        let data = match (self.data, self.data_base64) {
            (Some(text), None) => text.into_bytes(),
            (None, Some(text)) => parse_base64(&text).ok_or("`data_base64` isn't valid Base64")?,
            (None, None) => return Err("`data` or `data_base64` is missing".to_owned()),
            (Some(_), Some(_)) => return Err("there are both `data` and `data_base64`".to_owned()),
        };
        let time = |name: &str, text: Option<String>| {
            text.map(|text| values::time(&text).map_err(|error| format!("{name}: {error}"))).transpose()
        };
        Ok(Entry {
            topic: self.topic,
            data,
            ordering_key: self.ordering_key.unwrap_or_default(),
            attributes: self.attributes.unwrap_or_default(),
            priority: self.priority.as_ref().map_or(Ok(0), priority)?,
            deliver_at: time("deliver_at", self.deliver_at)?,
            expire_at: time("expire_at", self.expire_at)?,
            deduplication_id: self.deduplication_id,
        })
    }
}

impl From<Entry> for Message {
    fn from(entry: Entry) -> Message {
        let message = Message::new(entry.data).ordering_key(entry.ordering_key).priority(entry.priority);
        let message = entry.attributes.into_iter().fold(message, |message, (key, value)| message.attribute(key, value));
        let message = entry.deliver_at.into_iter().fold(message, Message::deliver_at);
        let message = entry.deduplication_id.into_iter().fold(message, Message::deduplication_id);
        entry.expire_at.into_iter().fold(message, Message::expire_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Cursor;

    fn read(input: &Input, text: &str) -> Result<Vec<LocatedEntry>, String> {
        let mut found = Vec::new();
        input.each(Cursor::new(text.as_bytes().to_vec()), |next| {
            found.push(next);
            true
        })?;
        Ok(found)
    }

    fn json() -> Input {
        Input { format: Format::Json, ..Input::default() }
    }

    #[test]
    fn a_key_is_split_from_each_line() {
        let input = Input { key_separator: Some(": ".to_owned()), ..Input::default() };
        let found = read(&input, "table-7: tea\r\n  \r\n: no key\r\ntable-8: a: b\r\n").expect("well-formed");
        let found: Vec<(&str, &str, &[u8])> =
            found.iter().map(|it| (&*it.place, &*it.entry.ordering_key, &*it.entry.data)).collect();
        assert_eq!(
            found,
            [("line 1", "table-7", &b"tea"[..]), ("line 3", "", b"no key"), ("line 4", "table-8", b"a: b")]
        );
        let tab = Input { key_separator: Some("\t".to_owned()), ..Input::default() };
        assert_eq!(read(&tab, "\n\t\n").expect("well-formed").len(), 1, "neither key nor data, and not blank");
        let error = read(&input, "a: b\nno separator\n").expect_err("no key");
        assert!(error.contains("line 2") && error.contains("\": \""), "{error}");
    }

    #[test]
    fn empty_lines_are_messages_unless_skip_empty_is_set() {
        let lines =
            |skip_empty| read(&Input { skip_empty, ..Input::default() }, "a\n\n b\n").expect("well-formed").len();
        assert_eq!((lines(false), lines(true)), (3, 2));
    }

    #[test]
    fn base64_may_have_line_breaks_either_alphabet_and_no_padding() {
        let found = read(&json(), r#"{"data_base64":"aGVs\r\nbG8=\n"}"#).expect("well-formed");
        assert_eq!(found[0].entry.data, b"hello");
        let found = read(&json(), r#"{"data_base64":"-_8"}"#).expect("well-formed");
        assert_eq!(found[0].entry.data, [0xfb, 0xff]);
    }

    #[test]
    fn a_priority_may_be_written_with_a_point_or_in_quotes() {
        for written in ["3", "3.0", r#""3""#] {
            let found = read(&json(), &format!(r#"{{"data":"tea","priority":{written}}}"#)).expect("well-formed");
            assert_eq!(found[0].entry.priority, 3, "{written}");
        }
    }

    #[test]
    fn json_input_keeps_every_message_field() {
        let line = r#"{"message_id":"04","topic":"tea","partition":2,"offset":7,"ordering_key":"cup","attributes":{"kind":"green"},"publish_time":"2026-01-31T12:00:00.000Z","priority":3,"deliver_at":"2030-01-31T12:00:00.000Z","delivery_attempt":1,"data_base64":"/wA="}"#;
        let expected = Entry {
            deduplication_id: None,
            topic: Some("tea".to_owned()),
            data: vec![0xff, 0],
            ordering_key: "cup".to_owned(),
            attributes: BTreeMap::from([("kind".to_owned(), "green".to_owned())]),
            priority: 3,
            deliver_at: values::time("2030-01-31T12:00:00Z").ok(),
            expire_at: None,
        };
        let pretty = line.replace(',', ",\n  ");
        let found = read(&json(), &format!("{line}\n\n{pretty}\n{{\"data\":\"plain\"}}")).expect("well-formed");
        assert_eq!((&found[0].entry, &found[1].entry), (&expected, &expected), "on one line or on several");
        assert_eq!((&*found[1].place, &*found[2].entry.data), ("line 3", &b"plain"[..]));
    }

    #[test]
    fn invalid_json_input_is_reported_with_its_line() {
        let cases = [
            ("tea", "quorate read -o json"),
            (r#"["tea"]"#, "quorate read -o json"),
            (r#"{"key":"cup","data":"tea"}"#, "`key`"),
            (r#"{"ordering_key":"cup"}"#, "`data_base64` is missing"),
            (r#"{"data":"tea","data_base64":""}"#, "both"),
            (r#"{"data_base64":"?"}"#, "data_base64"),
            (r#"{"data":"tea","deliver_at":"soon"}"#, "deliver_at"),
            (r#"{"data":"tea""#, "EOF"),
            (r#"{"data":"tea"} x"#, "trailing"),
            (r#"{"data":"tea","priority":0.5}"#, "priority: 0.5 isn't"),
            (r#"{"data":"tea","attributes":{"cups":2}}"#, "attributes.cups: invalid type"),
        ];
        for (text, expected) in cases {
            let error = read(&json(), &format!("{{\"data\":\"\"}}\n{text}")).expect_err(text);
            assert!(error.starts_with("line 2: ") && error.contains(expected), "{text}: {error}");
            assert!(!error.contains("line 1"), "{error}");
        }
    }
}
