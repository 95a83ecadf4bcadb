//! [`Cursor`]: decides which offsets to read, to go backwards through a log that can only be read forwards.
//!
//! The cursor asks for one window of offsets after another, each directly below the last. The windows grow, so that a
//! short list reads little and a long one needs few reads. A cleanup can leave a gap of any length. The cursor crosses
//! it with ever wider windows, and halves a window that turns out to hold too many messages.

use std::collections::VecDeque;
use std::ops::Range;

/// The most messages in the first window, and in any later one.
const FIRST_WINDOW_MESSAGES: usize = 8;
const WINDOW_MESSAGES_MAX: usize = 1_024;

/// After a window without messages, the next window spans this many times as many offsets.
const GAP_GROWTH: u64 = 4;

/// The merge compares partitions by the latest publish time among this many of their next messages. With only one
/// message, a producer whose clock is behind would put the rest of its partition at the end of the list.
const COMPARED_MESSAGES: usize = 4;

/// A message that was read, without its content.
#[derive(Clone, Copy)]
pub(super) struct Entry {
    pub(super) offset: u64,
    pub(super) publish_ms: u64,
    /// The message's size in a page. `None` if the message doesn't match the request.
    pub(super) bytes: Option<usize>,
}

/// The offsets to read next.
pub(super) struct Window {
    pub(super) offsets: Range<u64>,
    pub(super) messages_max: usize,
}

/// The result of reading a [`Window`].
pub(super) enum WindowContent {
    /// All messages of the window, the oldest first. `first_offset` is the window's start, or the log's start if that
    /// is higher.
    Complete { first_offset: u64, entries: Vec<Entry> },
    /// The window has more than `messages_max` messages. The read has stopped at the message with this offset.
    Overfull { offset: u64 },
}

/// The messages of one partition that a list hasn't passed yet.
pub(super) struct Cursor {
    /// The messages from `unread.end` on, the newest first.
    entries: VecDeque<Entry>,
    unread: Range<u64>,
    window_messages: usize,
    /// The number of offsets in the next window. It exceeds `window_messages` only in a gap.
    window_offsets: u64,
    /// The offset of a message below the present gap, once an overfull window has shown one.
    below_gap: Option<u64>,
}

impl Cursor {
    pub(super) fn new(unread: Range<u64>) -> Self {
        Self {
            entries: VecDeque::new(),
            unread,
            window_messages: FIRST_WINDOW_MESSAGES,
            window_offsets: FIRST_WINDOW_MESSAGES as u64,
            below_gap: None,
        }
    }

    /// The window that must be read before [`Cursor::next_entry`] and [`Cursor::time_ms`] are valid.
    pub(super) fn needed_window(&self) -> Option<Window> {
        if self.entries.len() >= COMPARED_MESSAGES || self.unread.is_empty() {
            return None;
        }
        let end = self.unread.end;
        let half_of_gap = self.below_gap.map_or(u64::MAX, |offset| end.saturating_sub(offset) / 2);
        let length = self.window_offsets.min(half_of_gap).max(self.window_messages as u64);
        let start = end.saturating_sub(length).max(self.unread.start);
        Some(Window { offsets: start..end, messages_max: self.window_messages })
    }

    pub(super) fn add(&mut self, window: &Window, content: WindowContent) {
        let (first_offset, entries) = match content {
            WindowContent::Complete { first_offset, entries } => (first_offset, entries),
            WindowContent::Overfull { offset } => {
                self.below_gap = Some(offset);
                return;
            }
        };

        self.unread.end = window.offsets.start;
        if first_offset > window.offsets.start {
            self.unread.start = first_offset;
        }
        self.below_gap = self.below_gap.filter(|offset| *offset < window.offsets.start);

        if entries.is_empty() {
            self.window_offsets = self.window_offsets.saturating_mul(GAP_GROWTH);
        } else {
            self.window_messages = (2 * self.window_messages).min(WINDOW_MESSAGES_MAX);
            self.window_offsets = self.window_messages as u64;
            self.entries.extend(entries.into_iter().rev());
        }
    }

    /// The newest message that the list hasn't passed.
    pub(super) fn next_entry(&self) -> Option<Entry> {
        self.entries.front().copied()
    }

    pub(super) fn advance(&mut self) {
        self.entries.pop_front();
    }

    /// The time by which this partition is compared with the others. `None`: it has no further message.
    pub(super) fn time_ms(&self) -> Option<u64> {
        self.entries.iter().take(COMPARED_MESSAGES).map(|entry| entry.publish_ms).max()
    }

    /// The offset below which the next page continues. 0: no message is left.
    pub(super) fn end(&self) -> u64 {
        match self.next_entry() {
            Some(entry) => entry.offset + 1,
            None if self.unread.is_empty() => 0,
            None => self.unread.end,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log with messages at these offsets, each published at the time that equals its offset.
    struct Log {
        start: u64,
        runs: Vec<Range<u64>>,
        reads: usize,
        messages_read: usize,
    }

    impl Log {
        fn new(start: u64, runs: &[(u64, u64)]) -> Self {
            let runs = runs.iter().map(|(start, end)| *start..*end).collect();
            Self { start, runs, reads: 0, messages_read: 0 }
        }

        fn read(&mut self, window: &Window) -> WindowContent {
            let Range { start, end } = window.offsets;
            let offsets = self.runs.iter().flat_map(|run| run.start.max(start)..run.end.min(end));
            let entries = offsets.map(|offset| Entry { offset, publish_ms: offset, bytes: None });
            let entries = Vec::from_iter(entries.take(window.messages_max + 1));
            self.reads += 1;
            self.messages_read += entries.len();
            match entries.get(window.messages_max).map(|entry| entry.offset) {
                Some(offset) => WindowContent::Overfull { offset },
                None => WindowContent::Complete { first_offset: start.max(self.start), entries },
            }
        }

        /// The offsets of up to `count` messages, and the end of the next page.
        fn page(&mut self, unread: Range<u64>, count: usize) -> (Vec<u64>, u64) {
            let mut cursor = Cursor::new(unread);
            let mut offsets = Vec::new();
            while offsets.len() < count {
                while let Some(window) = cursor.needed_window() {
                    cursor.add(&window, self.read(&window));
                }
                let Some(entry) = cursor.next_entry() else { break };
                offsets.push(entry.offset);
                cursor.advance();
            }
            (offsets, cursor.end())
        }
    }

    #[test]
    fn a_page_reads_as_much_of_a_long_log_as_of_a_short_one() {
        for length in [1_000, 1_u64 << 40] {
            let mut log = Log::new(0, &[(0, length)]);
            assert_eq!(log.page(0..length, 50), (Vec::from_iter((length - 50..length).rev()), length - 50));
            assert_eq!((log.reads, log.messages_read), (3, 56));
        }
    }

    #[test]
    fn a_long_gap_above_many_messages_takes_few_reads() {
        let end: u64 = 1 << 40;
        let mut log = Log::new(0, &[(0, 1_000_000_000), (end - 1, end)]);
        assert_eq!(log.page(0..end, 3).0, [end - 1, 999_999_999, 999_999_998]);
        assert!(log.reads < 100 && log.messages_read < 1_000, "{} reads of {}", log.reads, log.messages_read);
    }

    #[test]
    fn pages_of_any_size_list_each_message_once_down_to_the_start() {
        let runs = [(100, 130), (131, 132), (5_000, 5_003), (5_020, 5_100), (90_000, 90_001)];
        for (start, page_size) in [(0, 1), (0, 7), (0, 1_000), (125, 3), (5_001, 2)] {
            let mut log = Log::new(100, &runs);
            let mut listed = Vec::new();
            let mut end = 95_000;
            while end > 0 {
                let (offsets, next_end) = log.page(start..end, page_size);
                listed.extend(offsets);
                end = next_end;
            }
            let expected = runs.iter().flat_map(|(first, end)| *first..*end).filter(|offset| *offset >= start);
            assert_eq!(listed, Vec::from_iter(expected.rev()), "from {start} in pages of {page_size}");
        }
    }

    #[test]
    fn one_message_with_an_early_publish_time_does_not_move_its_partition_back_in_a_newest_first_list() {
        let times = [(0, 500), (1, 510), (2, 7)];
        let entries = Vec::from_iter(times.map(|(offset, publish_ms)| Entry { offset, publish_ms, bytes: None }));
        let window = Window { offsets: 0..3, messages_max: FIRST_WINDOW_MESSAGES };
        let mut cursor = Cursor::new(0..3);
        cursor.add(&window, WindowContent::Complete { first_offset: 0, entries });
        assert_eq!(cursor.time_ms(), Some(510));
    }
}
