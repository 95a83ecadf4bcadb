//! Fills a page of messages newest first, by merging the partitions from their ends.
//!
//! The merge keeps only the offset, time and size of each message, because the contents from 1,000 partitions could
//! take gigabytes. The messages that it has chosen are then read again.

use std::collections::{BTreeMap, BinaryHeap};

use futures::stream::{self, StreamExt, TryStreamExt};
use quorate_model::{Offset, Reason};

use super::cursor::{Cursor, Entry, Window, WindowContent};
use super::{Criteria, ListedMessage, Page};
use crate::log::convert::packing::encoded_bytes;
use crate::log::convert::paging;
use crate::log::read::{Fetch, Fetched, Start};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{LIST_BYTES, LIST_SCANNED_MAX, PEER_CALLS_AT_ONCE};
use crate::platform::partition::Partition;
use crate::session::Session;

/// Begins a page token. The rest is the [`Cursor::end`] of each partition, in hexadecimal and separated by dots.
const TOKEN_PREFIX: &str = "below:";

/// The merge reads one window at a time, and each read may be a call to another node. A page ends after this many
/// reads.
const MERGE_READS_MAX: usize = 200;

/// One partition of the merge.
struct Source {
    partition: Partition,
    cursor: Cursor,
    /// The offsets of this partition's messages that were chosen for the page, each with its position in the page.
    chosen: BTreeMap<u64, usize>,
}

impl Session {
    /// Fills `page`, and returns the token of the next page. Each partition is listed down to `start`.
    pub(super) async fn fill_newest_first(
        &self,
        page: &mut Page,
        partitions: Vec<Partition>,
        wanted: &Criteria,
        start: Start,
        page_token: &str,
        deadline: Deadline,
    ) -> Result<String, ApiError> {
        if let Start::Last(count) = start {
            // New messages would move this position between two pages.
            let expected = "another position together with `newest_first`; `page_size` limits the number of messages";
            return Err(ApiError::invalid(Reason::InvalidPosition, "start.last", &count, expected));
        }
        let ends = ends_in(page_token, partitions.len())?;

        let resumed = Vec::from_iter(partitions.into_iter().zip(ends));
        let opening = stream::iter(resumed).map(|(partition, end)| async move {
            self.open_merge_source(partition, start, end, wanted, deadline).await
        });
        let opened: Result<Vec<Source>, ApiError> = opening.buffered(PEER_CALLS_AT_ONCE).try_collect().await;
        // This error means that the token has an offset beyond the end of a log. It is replaced, because it must name
        // the token that the caller has sent.
        let mut sources = opened.map_err(|error| match error.reason() {
            Reason::InvalidPageToken => paging::invalid_token(page_token),
            _ => error,
        })?;

        self.choose_newest(&mut sources, page.size_max, wanted, deadline).await?;

        let mut by_position = BTreeMap::<usize, ListedMessage>::new();
        for source in &sources {
            by_position.extend(self.read_chosen(source, wanted, deadline).await?);
        }
        for listed in by_position.into_values() {
            page.push(listed);
        }
        Ok(token_of(&sources))
    }

    /// Reads the newest messages of a partition below `end`, which is `None` for the first page.
    async fn open_merge_source(
        &self,
        partition: Partition,
        start: Start,
        end: Option<u64>,
        wanted: &Criteria,
        deadline: Deadline,
    ) -> Result<Source, ApiError> {
        let end = match end {
            Some(end) => end,
            // Publish times don't follow the offsets, so a message before `end_time` can be anywhere in the log.
            None => self.cluster.offset_in(&partition, Start::Latest, "start", deadline).await?.get(),
        };
        let first = match start {
            Start::Offset(offset) => offset.get(),
            // The cursor finds the start of the log by itself.
            _ if start == Start::Earliest || end == 0 => 0,
            _ => self.cluster.offset_in(&partition, start, "start", deadline).await?.get(),
        };

        let mut source = Source { partition, cursor: Cursor::new(first..end), chosen: BTreeMap::new() };
        self.read_needed_windows(&mut source, wanted, deadline).await?;
        Ok(source)
    }

    /// Chooses the messages of one page. Each step takes the next message of the partition whose [`Cursor::time_ms`] is
    /// the latest.
    async fn choose_newest(
        &self,
        sources: &mut [Source],
        size_max: usize,
        wanted: &Criteria,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let mut by_time = BinaryHeap::<(u64, usize)>::new();
        for (index, source) in sources.iter().enumerate() {
            by_time.extend(source.cursor.time_ms().map(|time_ms| (time_ms, index)));
        }
        let mut messages = 0;
        let mut page_bytes = 0;
        let mut reads = 0;

        for _ in 0..LIST_SCANNED_MAX {
            let Some((_, index)) = by_time.pop() else { break };
            let source = &mut sources[index];
            if let Some(Entry { offset, bytes: Some(bytes), .. }) = source.cursor.next_entry() {
                page_bytes += bytes;
                if page_bytes > LIST_BYTES && messages > 0 {
                    break;
                }
                source.chosen.insert(offset, messages);
                messages += 1;
            }
            source.cursor.advance();
            if messages >= size_max || reads >= MERGE_READS_MAX {
                break;
            }

            reads += self.read_needed_windows(source, wanted, deadline).await?;
            by_time.extend(source.cursor.time_ms().map(|time_ms| (time_ms, index)));
        }
        Ok(())
    }

    /// Reads windows until the source's cursor can tell its next message. Returns the number of windows that were read.
    async fn read_needed_windows(
        &self,
        source: &mut Source,
        wanted: &Criteria,
        deadline: Deadline,
    ) -> Result<usize, ApiError> {
        let mut reads = 0;
        while let Some(window) = source.cursor.needed_window() {
            let content = self.read_window(&source.partition, &window, wanted, deadline).await?;
            source.cursor.add(&window, content);
            reads += 1;
        }
        Ok(reads)
    }

    async fn read_window(
        &self,
        partition: &Partition,
        window: &Window,
        wanted: &Criteria,
        deadline: Deadline,
    ) -> Result<WindowContent, ApiError> {
        let Fetch { start, mut content, .. } =
            self.fetch_again(partition, Offset::new(window.offsets.start), deadline).await?;
        let decoder = self.cluster.reads.decoder();
        let offsets = start.get()..window.offsets.end;

        let mut entries = Vec::new();
        while let Some(fetched) = content.try_next().await? {
            if let Fetched::Batch(stored) = &fetched {
                let (records, _memory) = decoder.records(stored, partition.id).await?;
                for (offset, record) in records {
                    if !offsets.contains(&offset.get()) {
                        continue;
                    }
                    if entries.len() >= window.messages_max {
                        return Ok(WindowContent::Overfull { offset: offset.get() });
                    }
                    tokio::task::consume_budget().await;
                    let publish_ms = record.timestamp_ms;
                    let matches = wanted.includes(partition, offset, &record).await?;
                    let bytes = matches.then(|| encoded_bytes(&wanted.listed(partition, offset, record).message));
                    entries.push(Entry { offset: offset.get(), publish_ms, bytes });
                }
            }
            if end_of(&fetched) >= offsets.end {
                break;
            }
        }
        Ok(WindowContent::Complete { first_offset: start.get(), entries })
    }

    /// Reads a partition's chosen messages, each with its position in the page. One may have been removed meanwhile.
    async fn read_chosen(
        &self,
        source: &Source,
        wanted: &Criteria,
        deadline: Deadline,
    ) -> Result<Vec<(usize, ListedMessage)>, ApiError> {
        let Source { partition, chosen, .. } = source;
        let (Some((&first, _)), Some((&last, _))) = (chosen.first_key_value(), chosen.last_key_value()) else {
            return Ok(Vec::new());
        };
        let Fetch { start, mut content, .. } = self.fetch_again(partition, Offset::new(first), deadline).await?;
        let decoder = self.cluster.reads.decoder();

        let mut found = Vec::new();
        while let Some(fetched) = content.try_next().await? {
            if let Fetched::Batch(stored) = &fetched {
                let (records, _memory) = decoder.records(stored, partition.id).await?;
                for (offset, record) in records.into_iter().filter(|(offset, _)| *offset >= start) {
                    if let Some(position) = chosen.get(&offset.get()) {
                        found.push((*position, wanted.listed(partition, offset, record)));
                    }
                }
            }
            if end_of(&fetched) > last {
                break;
            }
        }
        Ok(found)
    }
}

/// The offset up to which a fetch has delivered everything, once it has delivered this item.
fn end_of(fetched: &Fetched) -> u64 {
    match fetched {
        Fetched::Batch(stored) => stored.base_offset.get().saturating_add(u64::from(stored.count)),
        Fetched::Deleted(offsets, ..) => offsets.end.get(),
        Fetched::End(end) => end.get(),
    }
}

/// The token of the next page, or an empty one if no partition has a message left.
fn token_of(sources: &[Source]) -> String {
    if sources.iter().all(|source| source.cursor.end() == 0) {
        return String::new();
    }
    let ends = Vec::from_iter(sources.iter().map(|source| format!("{:x}", source.cursor.end())));
    format!("{TOKEN_PREFIX}{}", ends.join("."))
}

/// The offset below which each partition continues. The first page has none.
fn ends_in(token: &str, partitions: usize) -> Result<Vec<Option<u64>>, ApiError> {
    if token.is_empty() {
        return Ok(vec![None; partitions]);
    }
    let texts = token.strip_prefix(TOKEN_PREFIX).ok_or_else(|| paging::invalid_token(token))?;

    // A partition that was added since the first page has only messages that are newer than the list.
    let mut ends = vec![Some(0); partitions];
    for (index, text) in texts.split('.').enumerate() {
        let (Some(end), Ok(offset)) = (ends.get_mut(index), u64::from_str_radix(text, 16)) else {
            return Err(paging::invalid_token(token));
        };
        *end = Some(offset);
    }
    Ok(ends)
}
