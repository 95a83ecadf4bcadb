//! Splits input into lines.

use crate::text;
use std::io::{self, BufRead, BufReader, Read};

/// No topic accepts longer messages, so a longer line need not be held in memory.
const LINE_BYTES_MAX: u64 = 16 << 20;

/// A line without its terminator.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Line {
    /// The line number, from 1.
    pub(crate) number: u64,
    pub(crate) bytes: Vec<u8>,
}

/// The lines of a text; the last one counts even without a newline.
pub(crate) struct Lines<R> {
    source: BufReader<R>,
    number: u64,
    /// Whether the first line ended with CRLF. Only then is a carriage return removed from the end of each line;
    /// otherwise it is part of the data.
    is_crlf: bool,
}

/// Returns the lines of `source`, after decoding UTF-16 and removing a byte-order mark.
pub(crate) fn of(source: impl Read + Send + 'static) -> io::Result<Lines<Box<dyn Read + Send>>> {
    let source = BufReader::with_capacity(1 << 16, text::decode(source)?);
    Ok(Lines { source, number: 0, is_crlf: false })
}

impl<R: Read> Lines<R> {
    fn read(&mut self) -> io::Result<Option<Line>> {
        let mut bytes = Vec::new();
        let read = self.source.by_ref().take(LINE_BYTES_MAX + 2).read_until(b'\n', &mut bytes)?;
        if read == 0 {
            return Ok(None);
        }
        self.number += 1;
        if bytes.pop_if(|last| *last == b'\n').is_some() {
            self.is_crlf |= self.number == 1 && bytes.last() == Some(&b'\r');
            bytes.pop_if(|last| self.is_crlf && *last == b'\r');
        }
        if bytes.len() as u64 > LINE_BYTES_MAX {
            let text = format!("longer than {} MiB, the maximum message size", LINE_BYTES_MAX >> 20);
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(Some(Line { number: self.number, bytes }))
    }
}

impl<R: Read> Iterator for Lines<R> {
    type Item = io::Result<Line>;

    fn next(&mut self) -> Option<io::Result<Line>> {
        let number = self.number + 1;
        let named = |error: io::Error| io::Error::new(error.kind(), format!("line {number}: {error}"));
        self.read().map_err(named).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &'static [u8]) -> Vec<Vec<u8>> {
        of(text).expect("readable").map(|line| line.expect("readable").bytes).collect()
    }

    #[test]
    fn input_lines_are_read_byte_for_byte() {
        assert_eq!(read(b""), Vec::<Vec<u8>>::new());
        assert_eq!(read(b"a\n\nb\r\n"), [&b"a"[..], b"", b"b\r"]);
        assert_eq!(read(b"\xff\x00\nlast"), [&b"\xff\x00"[..], b"last"]);
    }

    #[test]
    fn crlf_line_endings_are_stripped() {
        assert_eq!(read(b"a\r\n\r\nb\r\r\nc"), [&b"a"[..], b"", b"b\r", b"c"]);
        assert_eq!(read(b"\xff\xfea\0\r\0\n\0b\0\r\0\n\0"), [b"a", b"b"]);
    }

    #[test]
    fn a_line_is_accepted_up_to_the_length_limit_and_rejected_above_it() {
        let longest = usize::try_from(LINE_BYTES_MAX).expect("fits");
        for end in ["", "\n", "\r\n"] {
            let source = io::repeat(b'x').take(LINE_BYTES_MAX).chain(end.as_bytes());
            let lines: Vec<Line> = of(source).expect("readable").collect::<io::Result<_>>().expect("short enough");
            assert_eq!(lines.iter().map(|line| line.bytes.len()).collect::<Vec<_>>(), [longest], "{end:?}");
        }
        let mut lines = of(io::repeat(b'x').take(LINE_BYTES_MAX + 1)).expect("readable");
        let error = lines.next().expect("an answer").expect_err("too long");
        assert!(error.to_string().contains("line 1"), "{error}");
    }
}
