//! [`Scanner`]: estimates the decoded size of the messages in a gRPC body, part by part, without keeping any of it.

use super::shapes::{Field, Method, SHAPES};

/// The cost of each byte that follows something malformed in a message. The decoder will probably stop there, but it
/// may be more tolerant than the scanner.
const MALFORMED_BYTE_COST: usize = 256;

/// The decoder's own limit on nesting.
const DEPTH_MAX: usize = 100;

/// A gRPC message begins with a flag and its length.
const HEADER_BYTES: u32 = 5;

pub(super) struct Scanner {
    input: usize,
    state: State,
    /// The nested Protobuf messages that have begun but not ended, outermost first. Each has the index of its message
    /// type, and the value of `position` at which it ends.
    open: Vec<(usize, u64)>,
    /// The number of bytes scanned.
    position: u64,
    /// The varint or header that is being read: its value so far, and how many of its bytes have arrived.
    number: (u64, u32),
    /// The estimated decoded bytes of all gRPC messages that have arrived completely. `partial` is the estimate for the
    /// message that is still arriving.
    complete: usize,
    partial: usize,
}

#[derive(Clone, Copy)]
enum State {
    Header,
    Tag,
    /// The value of a numeric field.
    Varint,
    Length(Field),
    /// The bytes up to the position `end` are skipped. Each costs `per_byte` bytes of memory in addition to itself.
    Skip {
        end: u64,
        per_byte: usize,
    },
}

impl Scanner {
    pub(super) fn new(method: Method) -> Self {
        Self {
            input: method.input,
            state: State::Header,
            open: Vec::new(),
            position: 0,
            number: (0, 0),
            complete: 0,
            partial: 0,
        }
    }

    /// The estimate so far, including the encoded bytes.
    pub(super) fn bytes(&self) -> usize {
        self.complete + self.partial
    }

    /// Whether the message that is arriving isn't valid Protobuf.
    pub(super) fn is_malformed(&self) -> bool {
        matches!(self.state, State::Skip { per_byte: MALFORMED_BYTE_COST, .. })
    }

    /// Stops counting the complete messages. Returns whether there were any.
    pub(super) fn forget_complete(&mut self) -> bool {
        std::mem::take(&mut self.complete) > 0
    }

    /// Scans the next part of the body. Stops once the estimate exceeds `limit`.
    pub(super) fn scan(&mut self, mut data: &[u8], limit: usize) {
        while let Some(&byte) = data.first().filter(|_| self.bytes() <= limit) {
            let (length, per_byte) = match self.state {
                State::Skip { end, per_byte } => {
                    (usize::try_from(end - self.position).map_or(data.len(), |left| left.min(data.len())), per_byte)
                }
                _ => (1, 0),
            };
            data = &data[length..];
            self.position += length as u64;
            self.partial += length * (1 + per_byte);
            self.state = self.after(byte).unwrap_or_else(|| self.skip_malformed());
            self.close_messages();
        }
    }

    /// The state after a byte, or after skipped bytes. `None`: the message is malformed.
    fn after(&mut self, byte: u8) -> Option<State> {
        let (value, count) = self.number;
        match self.state {
            State::Skip { .. } => return Some(self.state),
            State::Header => {
                self.number = (value << 8 | u64::from(byte), count + 1);
                if self.number.1 < HEADER_BYTES {
                    return Some(State::Header);
                }
                let length = std::mem::take(&mut self.number).0 & u64::from(u32::MAX);
                self.open.push((self.input, self.position + length));
                return Some(State::Tag);
            }
            _ => self.number = (value | u64::from(byte & 0x7f).checked_shl(7 * count)?, count + 1),
        }

        // The byte belongs to a varint: a tag, a length or a value. The state changes only with its last byte.
        let &(message, end) = self.open.last()?;
        if byte >= 0x80 {
            return (self.position < end).then_some(self.state);
        }
        let number = std::mem::take(&mut self.number).0;
        let left = end - self.position;
        let skip =
            |position, length, per_byte| (length <= left).then(|| State::Skip { end: position + length, per_byte });

        match self.state {
            State::Tag => {
                let field = SHAPES.field(message, number >> 3);
                self.partial += field.bytes;
                match number & 7 {
                    0 if left > 0 => Some(State::Varint),
                    1 => skip(self.position, 8, 0),
                    2 if left > 0 => Some(State::Length(field)),
                    5 => skip(self.position, 4, 0),
                    _ => None,
                }
            }
            State::Length(Field { message: Some(inner), .. }) if number <= left && self.open.len() <= DEPTH_MAX => {
                self.open.push((inner, self.position + number));
                Some(State::Tag)
            }
            State::Length(Field { message: Some(_), .. }) => None,
            State::Length(field) => skip(self.position, number, field.per_byte),
            _ => Some(State::Tag),
        }
    }

    fn skip_malformed(&mut self) -> State {
        self.open.truncate(1);
        self.number = (0, 0);
        State::Skip { end: self.open.first().map_or(self.position, |(_, end)| *end), per_byte: MALFORMED_BYTE_COST }
    }

    fn close_messages(&mut self) {
        if matches!(self.state, State::Skip { end, .. } if end == self.position) {
            self.state = State::Tag;
        }
        if matches!(self.state, State::Tag) {
            while self.open.pop_if(|(_, end)| *end == self.position).is_some() {}
            if self.open.is_empty() {
                self.state = State::Header;
                self.complete += std::mem::take(&mut self.partial);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use quorate_proto::v1;

    use super::*;

    fn framed(message: &[u8]) -> Vec<u8> {
        [&[0], &u32::try_from(message.len()).expect("small").to_be_bytes()[..], message].concat()
    }

    fn scanned(body: &[u8], part: usize) -> Scanner {
        let mut scanner = Scanner::new(SHAPES.method("/quorate.v1.PublisherService/Publish"));
        body.chunks(part).for_each(|part| scanner.scan(part, usize::MAX));
        scanner
    }

    fn publish(message: &v1::Message, count: usize) -> Vec<u8> {
        let messages = vec![message.clone(); count];
        framed(&v1::PublishRequest { topic: "orders".to_owned(), messages, ..Default::default() }.encode_to_vec())
    }

    #[test]
    fn the_decoded_size_estimate_counts_payloads_once_and_empty_messages_at_struct_size() {
        let large = publish(&v1::Message { data: vec![0xff; 1 << 20].into(), ..Default::default() }, 1);
        assert!((large.len()..large.len() + 1_000).contains(&scanned(&large, 4_096).bytes()));
        let bytes = scanned(&publish(&v1::Message::default(), 1_000), 7).bytes();
        let least = 1_000 * size_of::<v1::Message>();
        assert!((least..4 * least).contains(&bytes), "{bytes}");
    }

    #[test]
    fn a_publish_of_10_000_messages_with_100_attributes_fits_the_decoded_size_limit() {
        let attributes = (0..100).map(|number| (format!("key-{number}"), "value".to_owned())).collect();
        let bytes = scanned(&publish(&v1::Message { attributes, ..Default::default() }, 100), 4_096).bytes();
        assert!(100 * bytes < quorate_broker::limits::DECODED_REQUEST_BYTES_MAX, "{bytes}");
    }

    #[test]
    fn the_scanner_finds_the_end_of_mutated_messages_at_any_chunk_size() {
        let mut random = fastrand::Rng::with_seed(49);
        let attributes = [("a".to_owned(), "b".to_owned())].into();
        let valid = publish(&v1::Message { attributes, data: "data".into(), ..Default::default() }, 3);
        for _ in 0..3_000 {
            let mut message = valid[5..random.usize(6..=valid.len())].to_vec();
            for _ in 0..random.usize(..4) {
                let at = random.usize(..message.len());
                message[at] = *random.choice(&[0, 1, 0x12, 0x13, 0x7f, 0x80, 0xff]).expect("not empty");
            }
            let body = [framed(&message), framed(&[]), valid.clone()].concat();
            let whole = scanned(&body, body.len());
            let mut split = scanned(&body, random.usize(1..9));
            assert_eq!(whole.bytes(), split.bytes(), "{message:?}");
            assert!(split.forget_complete() && split.bytes() == 0, "{message:?}");
        }
    }
}
