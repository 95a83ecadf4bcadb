//! Reads a configuration file, which is UTF-8, or UTF-16 with a byte-order mark.

use std::path::Path;

use quorate_model::text;

use super::problem::ConfigError;

/// The text of the file at `path`.
pub(super) fn read(path: &Path) -> Result<String, ConfigError> {
    let bytes = std::fs::read(path).map_err(|source| ConfigError::Unreadable { path: path.to_owned(), source })?;
    text::decode(&bytes).map_err(|error| ConfigError::NotText { path: path.to_owned(), why: error.to_string() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_config_file_may_be_utf16_and_a_damaged_one_is_named() {
        const TEXT: &str = "[cluster]\r\nname = \"blå\"\r\n";
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let utf_16: Vec<u8> = format!("\u{feff}{TEXT}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(&file, &utf_16).expect("written");
        assert_eq!(read(file.path()).expect("text"), TEXT);

        std::fs::write(&file, &utf_16[..7]).expect("written");
        let error = read(file.path()).expect_err("cut off").to_string();
        assert!(error.contains(&*file.path().to_string_lossy()) && error.contains("isn't valid UTF-16"), "{error}");
    }
}
