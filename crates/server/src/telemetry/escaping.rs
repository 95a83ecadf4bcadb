//! Keeps users' text from forging lines of the log or controlling a terminal, and keeps API keys out of the log.

use std::{fmt, io};

use quorate_broker::hide_keys;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{FormatFields, MakeWriter};

/// Formats the message and fields of an event with their control characters escaped. JSON does that by itself.
pub(super) struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        text.chars().try_for_each(|character| match character {
            // These are Unicode's separators of lines, and the marks that change the direction of text.
            '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => write!(writer, "{}", character.escape_unicode()),
            _ if character.is_control() => write!(writer, "{}", character.escape_default()),
            _ => writer.write_char(character),
        })
    }
}

/// Hides API keys in what is written. Each event is written with one call.
pub(super) struct WithoutKeys<W>(pub(super) W);

impl<'a, W: MakeWriter<'a>> MakeWriter<'a> for WithoutKeys<W> {
    type Writer = WithoutKeys<W::Writer>;

    fn make_writer(&'a self) -> Self::Writer {
        WithoutKeys(self.0.make_writer())
    }
}

impl<W: io::Write> io::Write for WithoutKeys<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.write_all(&hide_keys(line)).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_event_is_one_line_without_control_characters_or_api_keys() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let writer = WithoutKeys(file.reopen().expect("it exists"));
        let logs = tracing_subscriber::fmt().with_ansi(false).without_time().with_target(false);
        let name = "a\nINFO forged\r\u{9b}\u{202e}é";
        let key = format!("qk_{}", "7".repeat(64));
        let log = || tracing::warn!(%name, key, "b\nc");
        tracing::subscriber::with_default(logs.fmt_fields(EscapedFields).with_writer(writer).finish(), log);
        let written = std::fs::read_to_string(file.path()).expect("text");
        assert_eq!(written, " WARN b\\nc name=a\\nINFO forged\\r\\u{9b}\\u{202e}é key=\"qk_hidden\"\n");
    }
}
