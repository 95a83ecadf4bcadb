//! Tolerant reading of PEM files.

/// Error text for an unparsable PEM file. It replaces the parser's own error, which may quote a private key.
pub const BROKEN: &str =
    "is cut off, or its line breaks are missing; each -----BEGIN …----- and -----END …----- needs a line of its own";

/// Normalizes a PEM file: keeps only ASCII, and starts every section on a new line. This copes with UTF-16, byte-order
/// marks and comments in any encoding, even inside concatenated files.
#[must_use]
pub fn text(file: &[u8]) -> String {
    let characters = file.iter().filter(|byte| byte.is_ascii() && **byte != 0);
    let text: String = characters.map(|byte| char::from(*byte)).collect();
    text.replace("-----BEGIN ", "\n-----BEGIN ")
}

#[cfg(test)]
mod tests {
    use super::text;

    #[test]
    fn concatenated_utf16_and_latin1_pem_files_are_normalized() {
        let section = "-----BEGIN CERTIFICATE-----\r\nAAAA\r\n-----END CERTIFICATE-----";
        let expected = format!("\n{section}");
        assert_eq!(text(section.as_bytes()), expected);
        assert_eq!(text(format!("{section}\u{feff}{section}").as_bytes()), expected.repeat(2));
        let utf_16: Vec<u8> = format!("\u{feff}{section}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(text(&utf_16), expected);
        assert_eq!(text(&[b"Herk\xf6mmlich\n", section.as_bytes()].concat()), format!("Herkmmlich\n{expected}"));
    }
}
