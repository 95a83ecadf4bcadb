//! Reads a whole text file, which is UTF-8, or UTF-16 with a byte-order mark.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use quorate_model::text;

/// Opens a file, or standard input for `-`.
pub(crate) fn open(path: &Path) -> io::Result<Box<dyn Read>> {
    Ok(if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(path)?) })
}

/// Reads a text of at most `bytes_max` bytes, and keeps its line ends.
pub(crate) fn read_from(source: impl Read, bytes_max: u64) -> Result<String, String> {
    let mut bytes = Vec::new();
    source.take(bytes_max + 1).read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    if bytes.len() as u64 > bytes_max {
        return Err(format!("the file is larger than the limit of {bytes_max} bytes"));
    }
    text::decode(&bytes).map_err(|error| error.to_string())
}

/// Reads a text file of at most `bytes_max` bytes, or standard input for `-`, and converts all line ends to `\n`.
pub(crate) fn read(path: &Path, bytes_max: u64) -> Result<String, String> {
    let text = read_from(open(path).map_err(|error| error.to_string())?, bytes_max)?;
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}
