//! Decodes input text: removes a byte-order mark, and converts UTF-16 to UTF-8. Other input is unchanged.

use std::io::{self, BufRead, BufReader, Cursor, Read};

/// Maximum number of bytes read to detect the encoding.
const LOOK_AHEAD_BYTES: usize = 64 << 10;

const NEWLINE: u16 = 0x0a;

/// Converts two bytes to a UTF-16 code unit.
type Unit = fn([u8; 2]) -> u16;

#[derive(Clone, Copy, Debug)]
enum Encoding {
    /// UTF-8 or binary data.
    Bytes,
    Utf16(Unit),
    Utf32,
}

/// The text of `source` in UTF-8. Reads ahead to the end of the first line.
pub(crate) fn decode(mut source: impl Read + Send + 'static) -> io::Result<Box<dyn Read + Send>> {
    let mut start = Vec::new();
    let mut chunk = [0; 4096];
    let (encoding, mark) = loop {
        let read = match source.read(&mut chunk) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            read => read?,
        };
        start.extend_from_slice(&chunk[..read]);
        if let Some(found) = recognise(&start, read == 0 || start.len() >= LOOK_AHEAD_BYTES) {
            break found;
        }
    };
    start.drain(..mark);
    let source = Cursor::new(start).chain(source);
    Ok(match encoding {
        Encoding::Bytes => Box::new(source),
        Encoding::Utf32 => {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "it is UTF-32; convert it to UTF-8, as with `iconv`",
            ));
        }
        Encoding::Utf16(unit) => Box::new(Utf16 { source: BufReader::new(source), unit, text: Cursor::default() }),
    })
}

/// Detects the encoding from the `start` of the input, and returns it with the length of its byte-order mark. Returns
/// `None` if more input is needed, which never happens if `complete` says that no more will be read.
fn recognise(start: &[u8], complete: bool) -> Option<(Encoding, usize)> {
    const BYTES: Option<(Encoding, usize)> = Some((Encoding::Bytes, 0));
    let (unit, mark): (Unit, usize) = match start {
        [0xef, 0xbb, 0xbf, ..] => return Some((Encoding::Bytes, 3)),
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => return Some((Encoding::Utf32, 4)),
        [0xff, 0xfe] | [0xff, 0xfe, _] | [0, 0] | [0, 0, 0xfe] if !complete => return None,
        [0xff, 0xfe, ..] => (u16::from_le_bytes, 2),
        [0xfe, 0xff, ..] => (u16::from_be_bytes, 2),
        [first, 0, ..] if *first > 0 => (u16::from_le_bytes, 0),
        [0, second, ..] if *second > 0 => (u16::from_be_bytes, 0),
        [] | [0xef, 0xbb] if !complete => return None,
        [only] if !complete && *only != b'\n' => return None,
        _ => return BYTES,
    };
    let text = &start[mark..];
    let units = || text.as_chunks().0.iter().map(|pair| unit(*pair));
    let ends_a_line = units().any(|unit| unit == NEWLINE);
    // Without a byte-order mark, only Latin letters distinguish UTF-16 from binary data.
    let is_latin = |unit| matches!(unit, 0x09 | 0x0d | 0x20..=0x7e | 0xa0..=0xff);
    if mark == 0 && (text.len() == 2 && complete || !units().take_while(|unit| *unit != NEWLINE).all(is_latin)) {
        return BYTES;
    }
    match (ends_a_line, complete) {
        (true, _) => Some((Encoding::Utf16(unit), mark)),
        // Binary data may start like a byte-order mark; its newlines then aren't whole code units.
        (false, true) if text.contains(&b'\n') => BYTES,
        (false, true) => Some((Encoding::Utf16(unit), mark)),
        (false, false) => None,
    }
}

/// A reader that converts UTF-16 to UTF-8.
struct Utf16<R> {
    source: BufReader<R>,
    unit: Unit,
    /// Decoded bytes that weren't read yet.
    text: Cursor<Vec<u8>>,
}

impl<R: Read> Utf16<R> {
    /// Decodes the next character, and any others that are buffered.
    fn refill(&mut self) -> io::Result<()> {
        let mut text = String::new();
        while let Some(first) = self.next_unit()? {
            let needs_second = (0xd800..0xdc00).contains(&first);
            let second = if needs_second { self.next_unit()? } else { None };
            for character in char::decode_utf16([first].into_iter().chain(second)) {
                text.push(character.map_err(|_| invalid())?);
            }
            if self.source.buffer().len() < 4 {
                break;
            }
        }
        self.text = Cursor::new(text.into_bytes());
        Ok(())
    }

    fn next_unit(&mut self) -> io::Result<Option<u16>> {
        if self.source.fill_buf()?.is_empty() {
            return Ok(None);
        }
        let mut pair = [0; 2];
        self.source.read_exact(&mut pair).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => invalid(),
            _ => error,
        })?;
        Ok(Some((self.unit)(pair)))
    }
}

impl<R: Read> Read for Utf16<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.text.fill_buf()?.is_empty() {
            self.refill()?;
        }
        self.text.read(out)
    }
}

fn invalid() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "it begins as UTF-16, and goes on with something else")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(bytes: &[u8]) -> Vec<u8> {
        let mut text = Vec::new();
        decode(Cursor::new(bytes.to_vec())).and_then(|mut source| source.read_to_end(&mut text)).expect("readable");
        text
    }

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn utf16_and_byte_order_marks_are_decoded() {
        let text = "Њ größer 🙂\r\nsecond\n";
        assert_eq!(decoded(format!("\u{feff}{text}").as_bytes()), text.as_bytes());
        for bytes in [u16::to_le_bytes, u16::to_be_bytes] {
            assert_eq!(decoded(&utf16(&format!("\u{feff}{text}"), bytes)), text.as_bytes());
            assert_eq!(decoded(&utf16("\u{feff}one line", bytes)), b"one line");
            assert_eq!(decoded(&utf16("no mark\nŁódź", bytes)), "no mark\nŁódź".as_bytes());
            let long = "line after line\n".repeat(20_000);
            assert_eq!(decoded(&utf16(&long, bytes)), long.as_bytes());
        }
    }

    #[test]
    fn binary_input_is_unchanged() {
        let cases: [&[u8]; 10] = [
            b"",
            b"a",
            b"plain\n",
            b"\xff\xfe raw \x00 bytes\n\nmore\r\n",
            b"\xff\xfe\xfd\n",
            b"\xef\xbb",
            b"a\0",
            b"\0\0\0\x01",
            b"a\0\x01\n",
            b"caf\xe9\n",
        ];
        for bytes in cases {
            assert_eq!(decoded(bytes), bytes, "{bytes:?}");
        }
    }

    #[test]
    fn an_unpaired_surrogate_is_an_error() {
        let mut broken = utf16("\u{feff}text\n", u16::to_le_bytes);
        broken.extend([0x00, 0xd8, b'a', 0]);
        let mut text = Vec::new();
        let read = decode(Cursor::new(broken)).and_then(|mut source| source.read_to_end(&mut text));
        assert!(read.expect_err("half a character").to_string().contains("UTF-16"));
    }
}
