//! Converts between bytes and text: the content of text files, hexadecimal digits and Base64.

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine, alphabet};
use data_encoding::HEXLOWER;
use encoding_rs::{Encoding, UTF_8};

/// Why the content of a file isn't text. The error never quotes the content, which may be a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotText {
    /// The file has no byte-order mark of UTF-16, and isn't valid UTF-8.
    #[error("line {line} has a character that isn't UTF-8; save the file with the encoding UTF-8")]
    Utf8 {
        /// The line of the first invalid byte, from 1.
        line: usize,
    },
    /// The file has a byte-order mark of UTF-16, and isn't valid UTF-16.
    #[error("it has a byte-order mark of UTF-16, but isn't valid UTF-16; save the file with the encoding UTF-8")]
    Utf16,
}

/// Decodes the content of a text file. It is UTF-8, unless a byte-order mark says that it is UTF-16.
pub fn decode(file: &[u8]) -> Result<String, NotText> {
    match Encoding::for_bom(file) {
        Some((encoding, mark)) if encoding != UTF_8 => {
            let text = encoding.decode_without_bom_handling_and_without_replacement(&file[mark..]);
            text.map(String::from).ok_or(NotText::Utf16)
        }
        _ => match str::from_utf8(file) {
            Ok(text) => Ok(text.trim_start_matches('\u{feff}').to_owned()),
            Err(error) => Err(NotText::Utf8 { line: file[..error.valid_up_to()].split(|byte| *byte == b'\n').count() }),
        },
    }
}

/// Formats bytes as lowercase hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

/// Decodes Base64 as Protobuf's JSON form allows it: in either alphabet, with or without padding. Line breaks are
/// ignored, because the command `base64` writes one after every 76 characters.
pub fn parse_base64(text: &str) -> Option<Vec<u8>> {
    const CONFIG: GeneralPurposeConfig =
        GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
    static ENGINES: [GeneralPurpose; 2] =
        [GeneralPurpose::new(&alphabet::STANDARD, CONFIG), GeneralPurpose::new(&alphabet::URL_SAFE, CONFIG)];
    let decode = |text: &str| ENGINES.iter().find_map(|engine| engine.decode(text).ok());
    decode(text).or_else(|| decode(&text.replace(['\r', '\n'], "")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "[cluster]\r\nname = \"blå 北 🦀 \u{fffd}\"\r\n";

    fn utf_16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn a_byte_order_mark_chooses_the_encoding_and_is_removed() {
        let marked = format!("\u{feff}{TEXT}");
        let little = utf_16(&marked, u16::to_le_bytes);
        let big = utf_16(&marked, u16::to_be_bytes);
        for file in [TEXT.as_bytes(), marked.as_bytes(), &little, &big] {
            assert_eq!(decode(file).as_deref(), Ok(TEXT), "{:?}", &file[..4]);
        }
        for empty in [&b""[..], b"\xef\xbb\xbf", b"\xff\xfe"] {
            assert_eq!(decode(empty).as_deref(), Ok(""));
        }
    }

    #[test]
    fn no_encoding_is_guessed() {
        assert_eq!(decode(b"A\0B\0").as_deref(), Ok("A\0B\0"));
        assert_eq!(decode(b"[cluster]\nname = \"bl\xe5\""), Err(NotText::Utf8 { line: 2 }));
    }

    #[test]
    fn damaged_utf16_is_an_error() {
        for file in [&b"\xff\xfea\0b"[..], b"\xff\xfe\x00\xd8a\0", b"\xfe\xff\xdc\x00"] {
            assert_eq!(decode(file), Err(NotText::Utf16), "{file:?}");
        }
    }

    #[test]
    fn base64_may_have_either_alphabet_no_padding_and_line_breaks() {
        for text in ["+/8=", "+/8", "-_8=", "-_8", "+/\r\n8=\n"] {
            assert_eq!(parse_base64(text), Some(vec![0xfb, 0xff]), "{text}");
        }
        for wrong in ["?", "+_8=", "aGk=aGk=", "a"] {
            assert_eq!(parse_base64(wrong), None, "{wrong}");
        }
    }
}
