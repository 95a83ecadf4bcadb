//! Reads a whole text file, which may have a byte-order mark, be in UTF-16, or have the line ends of Windows.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Reads a file, or standard input for `-`, and converts UTF-16 to UTF-8. Reads at most one byte more than `bytes_max`,
/// so that the caller can tell that the file is too large.
pub(crate) fn read_bytes(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let source: Box<dyn Read + Send> =
        if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
    let mut bytes = Vec::new();
    crate::text::decode(source)?.take(bytes_max + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Reads a text file of at most `bytes_max` bytes, and converts all its line ends to `\n`.
pub(crate) fn read(path: &Path, bytes_max: u64) -> Result<String, String> {
    let bytes = read_bytes(path, bytes_max).map_err(|error| error.to_string())?;
    if bytes.len() as u64 > bytes_max {
        return Err(format!("the file is larger than the limit of {bytes_max} bytes"));
    }
    let text = str::from_utf8(&bytes).map_err(|error| {
        let line = bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
        format!("line {line} has a character that isn't UTF-8; save the file with the encoding UTF-8")
    })?;
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}
