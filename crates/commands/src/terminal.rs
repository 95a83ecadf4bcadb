//! Escapes text that users wrote, so that a terminal shows it instead of executing it, and hides secrets in errors.
//!
//! Commands don't call the escaping functions: [`crate::output`], [`crate::messages`] and [`notice`] do it for them.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::io::{self, IsTerminal, Write};
use std::sync::LazyLock;

/// The shortest text after a prefix such as `qk_` that is hidden as a secret. It is below the 32 characters of a key,
/// because an error may quote only a part of one.
const SECRET_CHARACTERS_MIN: usize = 16;

/// Prints one line on standard error, escaped and without secrets. Takes the arguments of `format!`.
#[macro_export]
macro_rules! notice {
    ($($argument:tt)*) => { $crate::print_error_line(&format!($($argument)*)) };
}
pub(crate) use notice;

/// Implements [`notice`].
pub fn print_error_line(line: &str) {
    // There is nowhere to report that standard error is closed.
    _ = writeln!(io::stderr(), "{}", escape(&redact(line)));
}

/// Whether a character is a control character (C0, DEL, C1), a line separator or a bidirectional control.
fn is_unsafe(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn replace_unsafe(text: &str, write: impl Fn(&mut String, char)) -> Cow<'_, str> {
    if !text.contains(is_unsafe) {
        return Cow::Borrowed(text);
    }
    let mut safe = String::with_capacity(text.len());
    for character in text.chars() {
        if is_unsafe(character) { write(&mut safe, character) } else { safe.push(character) }
    }
    Cow::Owned(safe)
}

/// Escapes text for one line, as in `\n` and `\u{1b}`. Backslashes stay, so escaping twice changes nothing.
pub(crate) fn escape(text: &str) -> Cow<'_, str> {
    replace_unsafe(text, |safe, character| safe.extend(character.escape_default()))
}

/// Escapes the characters that JSON allows unescaped in strings. The values of compact JSON stay the same.
pub(crate) fn escape_json(json: &str) -> Cow<'_, str> {
    replace_unsafe(json, |safe, character| _ = write!(safe, "\\u{:04x}", u32::from(character)))
}

/// Writes data meant for standard output: byte for byte to a pipe or file, and escaped to a terminal.
/// Newlines and tabs are kept in both cases.
pub(crate) fn write_raw(out: &mut impl Write, data: &[u8]) -> io::Result<()> {
    static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());
    if !*IS_TERMINAL {
        return out.write_all(data);
    }
    let write = |safe: &mut String, character: char| match character {
        '\n' | '\t' => safe.push(character),
        _ => safe.extend(character.escape_default()),
    };
    out.write_all(replace_unsafe(&String::from_utf8_lossy(data), write).as_bytes())
}

/// Splits an error text into lines, and marks those after the first, so that none can pose as this program's own.
pub(crate) fn marked_lines(text: &str) -> Vec<String> {
    let mark = |(index, line): (usize, &str)| if index == 0 { line.to_owned() } else { format!("  | {line}") };
    text.lines().enumerate().map(mark).collect()
}

/// Hides API keys, invitations and JSON Web Tokens. Their prefixes stay, to show what was pasted.
pub(crate) fn redact(text: &str) -> String {
    let mut text = text.to_owned();
    for (prefix, punctuation, needs_dot) in [("qk_", "", false), ("qi1_", "._-+/=", false), ("eyJ", "._-", true)] {
        let mut redacted = String::with_capacity(text.len());
        let mut rest = text.as_str();
        while let Some((before, after)) = rest.split_once(prefix) {
            let end = after.find(|it: char| !it.is_ascii_alphanumeric() && !punctuation.contains(it));
            let (secret, tail) = after.split_at(end.unwrap_or(after.len()));
            let is_secret = secret.len() >= SECRET_CHARACTERS_MIN && (!needs_dot || secret.contains('.'));
            redacted.extend([before, prefix, if is_secret { "[hidden]" } else { "" }]);
            rest = if is_secret { tail } else { after };
        }
        text = redacted + rest;
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_control_characters_are_escaped() {
        let escaped = escape("a\n\r\t\u{1b}\u{7f}\u{9b}\u{202e}\u{2066}");
        assert_eq!(escaped, r"a\n\r\t\u{1b}\u{7f}\u{9b}\u{202e}\u{2066}");
        assert_eq!(escape(&escaped), escaped);
        let ordinary = "größer שלום 👩\u{200d}🔧 \"a\\b\"";
        assert_eq!(escape(ordinary), ordinary);
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let text: String = ('\0'..='\u{2100}').flat_map(|character| ['\\', character]).collect();
        let json = serde_json::to_string(&text).expect("a string");
        let escaped = escape_json(&json);
        assert!(!escaped.contains(is_unsafe));
        assert_eq!(serde_json::from_str::<String>(&escaped).expect("valid JSON"), text);
    }

    #[test]
    fn secrets_are_redacted_but_similar_names_are_not() {
        let secret = "0123456789abcdef".repeat(2);
        assert_eq!(redact(&format!("\"qk_{secret}\", qk_qk_{secret}.")), "\"qk_[hidden]\", qk_qk_[hidden].");
        assert_eq!(redact(&format!("qi1_{secret}.a-b_c= x")), "qi1_[hidden] x");
        assert_eq!(redact(&format!("eyJhbGc.eyJzdWI.{secret}: x")), "eyJ[hidden]: x");
        let names = "qk_orders, qk_$(openssl rand), qi1_, eyJ0b3BpYyI6Im9yZGVycyJ9";
        assert_eq!(redact(names), names);
    }
}
