//! How a name in this broker encodes a Pub/Sub project and id: `projects/shop/topics/orders` is the topic
//! `shop.orders`. The Pub/Sub front end and filters both read names in this way.

/// The project whose names have no prefix.
pub const DEFAULT_PROJECT: &str = "default";

/// Prefix for a project id that doesn't begin with a letter.
pub const NUMBERED: &str = "p_-";

/// Characters of an id that local names can't contain, and their escapes.
pub const ID_ESCAPES: [(&str, &str); 3] = [("~", "_7E-"), ("+", "_2B-"), ("%", "_25-")];

/// Characters of a project that a prefix can't contain, and their escapes.
pub const PROJECT_ESCAPES: [(&str, &str); 2] = [(".", "_2E-"), (":", "_3A-")];

/// Splits a local name into project and id.
pub fn split(local: &str) -> (String, String) {
    match local.split_once('.') {
        Some((project, id)) if begins_with_letter(id) && project != DEFAULT_PROJECT => {
            (unescape(project.strip_prefix(NUMBERED).unwrap_or(project), &PROJECT_ESCAPES), unescape_id(id))
        }
        _ => (DEFAULT_PROJECT.to_owned(), unescape_id(local)),
    }
}

/// Restores the escaped characters of an id.
pub fn unescape_id(id: &str) -> String {
    unescape(id, &ID_ESCAPES)
}

/// Whether a text begins with an ASCII letter, as every id does.
pub fn begins_with_letter(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphabetic())
}

fn unescape(text: &str, escapes: &[(&str, &str)]) -> String {
    escapes.iter().fold(text.to_owned(), |text, (plain, escaped)| text.replace(escaped, plain))
}
