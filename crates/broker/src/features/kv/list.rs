//! `ListValues`: reads a store's partitions one after another, each at its leader.

mod batches;
mod by_key;
mod by_offset;
mod indexing;
mod sorted;

use std::fmt;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use quorate_consensus::RaftGroup;
use quorate_model::{Executed, MessageId, Offset, PartitionId, Reason, Record};
use quorate_proto::internal::FetchValuesRequest;
use quorate_proto::v1;
use tonic::Response;

use self::batches::LedStore;
use super::entry;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::cluster::Leader;
use crate::routing::router::Routing;
use crate::session::Session;
use crate::session::operations::unary_operations;

const PAGE_SIZE_DEFAULT: usize = 100;
const PAGE_SIZE_MAX: u32 = 1_000;
/// A page ends after this time, even if it is empty.
const PAGE_TIME: Duration = Duration::from_millis(250);

/// The feature level from which lists are in the order of keys. Older nodes refuse a token with a key.
const SORTED_LEVEL: u32 = 7;

/// The most partitions that one call reads while it finds only empty ones.
const PARTITIONS_PER_PAGE: u32 = 16;

/// The number of hexadecimal digits of [`KeyPlace::place`] in a page token. It is fixed, so that a truncated token is
/// refused instead of ending the list early.
const PLACE_DIGITS: usize = 32;

/// A page token: the position at which a list continues.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Token {
    ByKey(PartitionId, Cursor),
    /// The list continues at this message. Used for a list by revision.
    ByOffset(MessageId),
}

/// The keys of a partition that a list has passed. The default is the partition's beginning.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Cursor {
    /// The keys up to this one were listed in their order.
    after: Bytes,
    /// Set once the list has gone on with the other keys in the order of the stream index.
    place: Option<KeyPlace>,
}

/// A key's place in the stream index of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct KeyPlace {
    /// The replica's [`RaftGroup::stream_order`]. `place` is valid only in an index with the same order.
    order: u32,
    place: u128,
}

impl Token {
    /// Parses `ID[~ORDER~PLACE][~~KEY~]`. The last `~` shows that the key wasn't truncated.
    fn parse(text: &str) -> Option<Self> {
        let (text, after) = text.split_once("~~").unwrap_or((text, "~"));
        let after = Bytes::from(URL_SAFE_NO_PAD.decode(after.strip_suffix('~')?).ok()?);
        let Some((id, key)) = text.split_once('~') else {
            let id = MessageId::parse(text).ok()?;
            if id.offset == Offset::ZERO {
                return Some(Self::ByKey(id.partition_id(), Cursor { after, place: None }));
            }
            return after.is_empty().then_some(Self::ByOffset(id));
        };
        let (order, place) = key.split_once('~').filter(|(_, place)| place.len() == PLACE_DIGITS)?;
        let order = u32::from_str_radix(order, 16).ok()?;
        let place = Some(KeyPlace { order, place: u128::from_str_radix(place, 16).ok()? });
        Some(Self::ByKey(MessageId::parse(id).ok()?.partition_id(), Cursor { after, place }))
    }

    /// Whether the token continues a partition after some of its keys. A list by revision can't use such a token.
    fn follows_key(&self) -> bool {
        matches!(self, Self::ByKey(_, cursor) if *cursor != Cursor::default())
    }

    fn partition(&self) -> PartitionId {
        match self {
            Self::ByKey(partition, _) => *partition,
            Self::ByOffset(id) => id.partition_id(),
        }
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Cursor { after, place } = match self {
            Self::ByKey(_, cursor) => cursor,
            Self::ByOffset(id) => return write!(f, "{id}"),
        };
        write!(f, "{}", MessageId::new(self.partition(), Offset::ZERO))?;
        if let Some(KeyPlace { order, place }) = place {
            write!(f, "~{order:x}~{place:0PLACE_DIGITS$x}")?;
        }
        if after.is_empty() { Ok(()) } else { write!(f, "~~{}~", URL_SAFE_NO_PAD.encode(after)) }
    }
}

unary_operations! {
    /// Returns a page of a store's values.
    list_values(ListValuesRequest) -> ListValuesResponse = handle_list_values;
}

impl Session {
    async fn handle_list_values(
        &self,
        mut request: v1::ListValuesRequest,
        deadline: Deadline,
    ) -> Result<v1::ListValuesResponse, ApiError> {
        let mut skipped = 1..PARTITIONS_PER_PAGE;
        loop {
            let page = list_in_partition(self, request.clone(), Routing::Forward, deadline).await?;
            let [from, next] = [&request.page_token, &page.next_page_token]
                .map(|token| Token::parse(token).map_or(0, |token| token.partition().index));
            let starts_partition = next > from;
            if !page.entries.is_empty() || !starts_partition || skipped.next().is_none() {
                return Ok(page);
            }
            request.page_token = page.next_page_token;
        }
    }
}

/// Reads a page of the partition that the request's token names.
pub(crate) async fn list_in_partition(
    session: &Session,
    request: v1::ListValuesRequest,
    routing: Routing,
    deadline: Deadline,
) -> Result<v1::ListValuesResponse, ApiError> {
    if request.page_size > PAGE_SIZE_MAX {
        let expected = format!("1 to {PAGE_SIZE_MAX}");
        return Err(ApiError::invalid(Reason::InvalidArgument, "page_size", &request.page_size, &expected));
    }
    let topic = session.store(&request.store).await?;
    let from = match request.page_token.as_str() {
        "" => Some(Token::ByKey(PartitionId::new(topic.id, 0), Cursor::default())),
        token => Token::parse(token).filter(|it| it.partition().topic == topic.id),
    };
    let expected = "the `next_page_token` of this store";
    let from =
        from.ok_or_else(|| ApiError::invalid(Reason::InvalidArgument, "page_token", &request.page_token, expected))?;
    if request.by_revision && from.follows_key() {
        let expected = "the `next_page_token` of a request that had `by_revision` too";
        return Err(ApiError::invalid(Reason::InvalidArgument, "page_token", &request.page_token, expected));
    }
    let partition = Partition::of(&topic, from.partition().index)?;
    let ask = |leader| async {
        match leader {
            Leader::Local(group) => page(session, &group, &partition, from.clone(), &request).await,
            Leader::Remote(leader, mut client) => {
                let page = client.fetch_values(FetchValuesRequest { request: Some(request.clone()) }).await;
                page.map(Response::into_inner).map_err(|status| ApiError::from_peer(leader.node, &status))
            }
        }
    };
    session.cluster.ask_leader(&partition, routing, deadline, Executed::No, ask).await
}

async fn page(
    session: &Session,
    group: &RaftGroup,
    partition: &Partition,
    from: Token,
    request: &v1::ListValuesRequest,
) -> Result<v1::ListValuesResponse, ApiError> {
    let _place = session.reads().enter()?;
    group.read_barrier().await.map_err(|error| ApiError::from_barrier(error, &partition.label()))?;
    let offset = match from {
        Token::ByOffset(id) => id.offset,
        Token::ByKey(..) if request.by_revision => Offset::ZERO,
        Token::ByKey(_, cursor) => {
            let decoder = session.cluster.reads.decoder();
            let store = LedStore { group: group.clone(), partition: partition.clone(), decoder };
            if cursor.place.is_none()
                && session.cluster.map.current().level >= SORTED_LEVEL
                && let Some(page) = Box::pin(sorted::page(session, &store, &cursor.after, request)).await?
            {
                return Ok(page);
            }
            return Box::pin(by_key::page(&store, cursor, request)).await;
        }
    };
    Box::pin(by_offset::page(session, group, partition, offset, request)).await
}

fn page_size(request: &v1::ListValuesRequest) -> usize {
    if request.page_size == 0 { PAGE_SIZE_DEFAULT } else { request.page_size as usize }
}

fn listed(request: &v1::ListValuesRequest, partition: PartitionId, offset: Offset, record: Record) -> v1::KeyValue {
    let mut entry = entry(partition, offset, record);
    // The value is copied, because a slice would keep its whole batch in memory.
    entry.value = if request.keys_only { Default::default() } else { entry.value.to_vec().into() };
    entry
}

/// The page with a partition's last entries. Its token names the next partition.
fn last_page_of(partition: &Partition, entries: Vec<v1::KeyValue>) -> v1::ListValuesResponse {
    let next = Some(partition.id.index + 1).filter(|index| *index < partition.count);
    let token = next.map(|index| Token::ByKey(PartitionId::new(partition.id.topic, index), Cursor::default()));
    v1::ListValuesResponse { entries, next_page_token: token.map(|token| token.to_string()).unwrap_or_default() }
}

#[cfg(test)]
mod tests {
    use quorate_model::TopicId;

    use super::*;

    #[test]
    fn tokens_match_golden_text_and_a_truncated_key_is_refused() {
        let partition = PartitionId::new(TopicId::new(7), 1);
        let start = MessageId::new(partition, Offset::ZERO);
        let place = Some(KeyPlace { order: 10, place: 11 });
        let digits = format!("{:032x}", 11);
        let after = Bytes::from_static(b"a~.\xff");
        for (cursor, golden) in [
            (Cursor::default(), start.to_string()),
            (Cursor { place, ..Cursor::default() }, format!("{start}~a~{digits}")),
            (Cursor { after: after.clone(), place: None }, format!("{start}~~YX4u_w~")),
            (Cursor { after, place }, format!("{start}~a~{digits}~~YX4u_w~")),
        ] {
            let token = Token::ByKey(partition, cursor);
            assert_eq!(token.to_string(), golden);
            assert_eq!(Token::parse(&golden), Some(token));
        }
        assert_eq!(Token::parse(&format!("{start}~~YX4u")), None);
    }
}
