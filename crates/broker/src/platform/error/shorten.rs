//! Shortens errors to fit HTTP/2 header limits. A status is sent in the response headers. Clients accept 8 KiB of
//! headers by default, and some close the connection if there is more.

use std::collections::BTreeMap;

/// Maximum bytes of a status in headers, leaving space for the other headers.
const HEADER_BYTES_MAX: usize = 7_500;
/// Maximum bytes of the human-readable message.
const MESSAGE_BYTES_MAX: usize = 900;
/// Metadata values are never cut below this size. An error has only a few of them.
const FACT_BYTES_MIN: usize = 128;
/// Bytes reserved for the keys and length prefixes of the metadata.
const FRAME_BYTES: usize = 300;

/// Shortens the message, and then the longest metadata values, until the status fits.
pub(super) fn shorten(message: &mut String, facts: &mut BTreeMap<String, String>) {
    cut(message, MESSAGE_BYTES_MAX);
    // The message is sent twice: percent-encoded in one header, and with the metadata in the Base64 of another.
    let encoded: usize =
        message.bytes().map(|byte| if (b' '..=b'~').contains(&byte) && byte != b'%' { 1 } else { 3 }).sum();
    let budget = ((HEADER_BYTES_MAX - encoded) / 4 * 3).saturating_sub(message.len() + FRAME_BYTES);
    let bytes = |longest: usize| facts.iter().map(|(key, value)| key.len() + value.len().min(longest)).sum::<usize>();
    let mut longest = budget;
    while longest > FACT_BYTES_MIN && bytes(longest) > budget {
        longest /= 2;
    }
    facts.values_mut().for_each(|value| cut(value, longest));
}

/// Removes the middle of the text, because an error starts with the field and ends with the expected value.
fn cut(text: &mut String, bytes_max: usize) {
    if text.len() <= bytes_max {
        return;
    }
    let note = format!("… ({} bytes in all) …", text.len());
    let budget = bytes_max.saturating_sub(note.len());
    let head = text.floor_char_boundary(budget / 2);
    let tail = text.ceil_char_boundary(text.len() - budget / 2);
    text.replace_range(head..tail, &note);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shortened(message: &str, facts: &[(&str, &str)]) -> (String, BTreeMap<String, String>) {
        let mut message = message.to_owned();
        let mut facts = facts.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        shorten(&mut message, &mut facts);
        (message, facts)
    }

    #[test]
    fn short_errors_are_unchanged() {
        let many: Vec<String> = (0..1_000).map(|partition| partition.to_string()).collect();
        let facts = [("field", "start"), ("moved_partitions", &many.join(",")[..])];
        let (message, kept) = shortened("some partitions were not moved", &facts);
        assert_eq!(message, "some partitions were not moved");
        assert!(facts.iter().all(|(key, value)| kept[*key] == *value));
    }

    #[test]
    fn a_long_error_message_is_truncated_in_the_middle() {
        for character in ["x", "å", "€", "\u{1}"] {
            let long = character.repeat(100_000);
            let text = format!("page_token: {long} isn't accepted; expected a token of a list");
            let (message, facts) = shortened(&text, &[("field", "page_token"), ("value", &long), ("other", &long)]);
            assert!(message.len() <= MESSAGE_BYTES_MAX, "{}", message.len());
            assert!(
                message.starts_with("page_token: ") && message.ends_with("expected a token of a list"),
                "{message}"
            );
            assert!(message.contains(&format!("({} bytes in all)", text.len())), "{message}");
            assert_eq!(facts["field"], "page_token");
            let bytes: usize = facts.values().map(String::len).sum();
            assert!((500..5_000).contains(&bytes), "{bytes}");
        }
    }
}
