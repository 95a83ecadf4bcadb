//! Reads a configuration file, which may have a byte-order mark or be in UTF-16.

use std::path::Path;

use super::problem::ConfigError;

const UTF_8_MARK: &[u8] = &[0xef, 0xbb, 0xbf];

/// The text of the file at `path`.
pub(super) fn read(path: &Path) -> Result<String, ConfigError> {
    let bytes = std::fs::read(path).map_err(|source| ConfigError::Unreadable { path: path.to_owned(), source })?;
    text(&bytes).map_err(|why| ConfigError::NotText { path: path.to_owned(), why })
}

fn text(bytes: &[u8]) -> Result<String, String> {
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf_16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf_16(rest, u16::from_be_bytes),
        // UTF-16 without a byte-order mark: the first character is ASCII, so one of its two bytes is zero.
        [first, 0, ..] if *first != 0 => utf_16(bytes, u16::from_le_bytes),
        [0, second, ..] if *second != 0 => utf_16(bytes, u16::from_be_bytes),
        _ => {
            let bytes = bytes.strip_prefix(UTF_8_MARK).unwrap_or(bytes);
            let valid = std::str::from_utf8(bytes).map_err(|error| {
                let line = 1 + bytes[..error.valid_up_to()].iter().filter(|byte| **byte == b'\n').count();
                format!("line {line} has a character that isn't UTF-8; save the file with the encoding UTF-8")
            })?;
            Ok(valid.to_owned())
        }
    }
}

fn utf_16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let damaged = || "it looks like UTF-16, and is damaged; save the file with the encoding UTF-8".to_owned();
    let (pairs, rest) = bytes.as_chunks();
    if !rest.is_empty() {
        return Err(damaged());
    }
    char::decode_utf16(pairs.iter().map(|pair| unit(*pair))).collect::<Result<_, _>>().map_err(|_| damaged())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_config_file_is_read_as_utf8_or_utf16() {
        const TEXT: &str = "[cluster]\r\nname = \"blå\"\r\n";
        let utf_16 = |bytes: fn(u16) -> [u8; 2]| TEXT.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
        let little = utf_16(u16::to_le_bytes);
        let big = utf_16(u16::to_be_bytes);
        let files = [
            TEXT.as_bytes().to_vec(),
            [UTF_8_MARK, TEXT.as_bytes()].concat(),
            [&[0xff, 0xfe], &little[..]].concat(),
            [&[0xfe, 0xff], &big[..]].concat(),
            little.clone(),
            big,
        ];
        for file in files {
            assert_eq!(text(&file).as_deref(), Ok(TEXT), "{:?}", &file[..4]);
        }
        assert_eq!(text(b"").as_deref(), Ok(""));
        let latin_1 = text(b"[cluster]\nname = \"bl\xe5\"").expect_err("not UTF-8");
        assert!(latin_1.starts_with("line 2 has a character that isn't UTF-8"), "{latin_1}");
        let cut = text(&[&[0xff, 0xfe], &little[..7]].concat()).expect_err("cut off");
        assert!(cut.contains("UTF-16"), "{cut}");
    }
}
