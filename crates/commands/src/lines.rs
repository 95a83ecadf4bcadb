//! Splits input into lines.

use encoding_rs::{Encoding, UTF_8};
use encoding_rs_rw::{DecodingReader, MalformedError};
use std::io::{self, BufRead, BufReader, Cursor, Read};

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
    /// Whether the input began with a byte-order mark of UTF-16, and is therefore converted to UTF-8.
    pub(crate) is_utf16: bool,
}

/// Returns the lines of `source`. A byte-order mark is removed, and one of UTF-16 has the rest converted to UTF-8. All
/// other input stays as it is, because it may be binary data.
pub(crate) fn of(source: impl Read + Send + 'static) -> io::Result<Lines<Box<dyn Read + Send>>> {
    const BUFFER_BYTES: usize = 64 << 10;
    const MARK_BYTES_MAX: u64 = 4;

    // Stop at a newline, so that a short first line doesn't wait for the next one.
    let mut source = BufReader::new(source);
    let mut start = Vec::new();
    source.by_ref().take(MARK_BYTES_MAX).read_until(b'\n', &mut start)?;
    // This mark begins with that of UTF-16, so the input would be converted to other characters.
    if start == b"\xff\xfe\0\0" {
        let text = "it has a byte-order mark of UTF-32; convert it to UTF-8, as with `iconv`";
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    let (encoding, mark) = Encoding::for_bom(&start).unwrap_or((UTF_8, 0));
    let rest = Cursor::new(start.split_off(mark)).chain(source);

    let is_utf16 = encoding != UTF_8;
    let text: Box<dyn Read + Send> = if is_utf16 {
        Box::new(DecodingReader::new(rest, encoding.new_decoder_without_bom_handling()))
    } else {
        Box::new(rest)
    };
    Ok(Lines { source: BufReader::with_capacity(BUFFER_BYTES, text), number: 0, is_crlf: false, is_utf16 })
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
        let named = |error: io::Error| {
            let why = match MalformedError::wrapped_in(&error) {
                Some(_) => "the input has a byte-order mark of UTF-16, but isn't valid UTF-16".to_owned(),
                None => error.to_string(),
            };
            io::Error::new(error.kind(), format!("line {number}: {why}"))
        };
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
    fn no_encoding_is_guessed() {
        assert_eq!(read(b"A\0B\0"), [b"A\0B\0"]);
        assert_eq!(read(b"\0A\0\n\0B"), [&b"\0A\0"[..], b"\0B"]);
        assert_eq!(read(b"\xef\xbb"), [b"\xef\xbb"]);
        assert_eq!(read(b"\xef\xbb\xbfcaf\xe9\n\xff\xfe"), [&b"caf\xe9"[..], b"\xff\xfe"]);
    }

    #[test]
    fn utf16_is_converted_also_if_it_arrives_byte_by_byte() {
        for bytes in [u16::to_le_bytes, u16::to_be_bytes] {
            let empty: Box<dyn Read + Send> = Box::new(io::empty());
            let encoded = "\u{feff}上 🦀\n\u{fffd}".encode_utf16().flat_map(bytes);
            let source = encoded.fold(empty, |source, byte| Box::new(source.chain(Cursor::new([byte]))));
            let lines: Vec<_> = of(source).expect("readable").map(|line| line.expect("valid").bytes).collect();
            assert_eq!(lines, ["上 🦀", "\u{fffd}"].map(str::as_bytes));
        }
    }

    #[test]
    fn damaged_utf16_is_an_error_that_names_its_line() {
        for text in [&b"\xff\xfea\0\n\0\x00\xd8b\0"[..], b"\xff\xfea\0\n\0b"] {
            let mut lines = of(text).expect("readable");
            assert_eq!(lines.next().expect("a line").expect("valid").bytes, b"a");
            let error = lines.next().expect("an answer").expect_err("damaged").to_string();
            assert!(error.starts_with("line 2: ") && error.contains("isn't valid UTF-16"), "{error}");
        }
    }

    #[test]
    fn utf32_is_not_taken_for_utf16() {
        let refused = of(&b"\xff\xfe\0\0A\0\0\0"[..]).map(drop);
        assert!(refused.is_err_and(|error| error.to_string().contains("UTF-32")));
    }

    #[test]
    fn a_short_first_line_does_not_wait_for_more_input() {
        struct Unavailable;
        impl Read for Unavailable {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                Err(io::ErrorKind::WouldBlock.into())
            }
        }
        let mut lines = of(b"1\n".chain(Unavailable)).expect("readable");
        assert_eq!(lines.next().expect("a line").expect("readable").bytes, b"1");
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
