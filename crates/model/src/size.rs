//! Parses sizes such as `64MiB`, for the command line and for the settings of a node.

use bytesize::ByteSize;

/// Parses a number of bytes, with or without a unit: `4096`, `64KiB`, `1.5 GB`.
pub fn parse_size(text: &str) -> Option<u64> {
    // `ByteSize` would read `1.5` as one byte, although its author has only forgotten the unit.
    if !text.contains(char::is_alphabetic) {
        return text.trim().parse().ok();
    }

    // A size that is pasted from a document can have a no-break space, which `ByteSize` refuses.
    let size: ByteSize = text.replace(char::is_whitespace, " ").parse().ok()?;
    Some(size.as_u64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_white_space_may_stand_before_the_unit() {
        for text in ["10GB", " 10 GB\r\n", "10\tGB", "10\u{a0}GB", "10\u{202f}GB", "10\u{3000}GB"] {
            assert_eq!(parse_size(text), Some(10_000_000_000), "{text:?}");
        }
        assert_eq!(parse_size("10\u{a0}000"), None, "a separator of thousands must not cut the number short");
    }

    #[test]
    fn a_size_without_a_unit_must_be_a_whole_number() {
        assert_eq!(parse_size(" 4096 "), Some(4096));
        for text in ["1.5", "500.0", "5.", "99999999999999999999"] {
            assert_eq!(parse_size(text), None, "{text}");
        }
    }
}
