//! `RedriveDeadLetters`: reads a subscription's dead letters, has their original messages delivered again or else
//! appends copies, and marks the dead letters as redriven (docs/design/failing-consumers.md).

mod copies;
mod marks;
mod token;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use quorate_filter::Filter;
use quorate_model::access::Permission;
use quorate_model::limits::REDRIVE_MESSAGES_MAX;
use quorate_model::partition::subscription::{Lane, LanePosition, Position};
use quorate_model::{Executed, MessageId, Offset, Reason, Record, SubscriptionInfo, SubscriptionName, TopicState};
use quorate_proto::{internal as wire, v1};
use xxhash_rust::xxh3::xxh3_64;

use self::marks::{Mark, Marks};
use self::token::Cursor;
use crate::delivery::dispatch::content_bytes;
use crate::delivery::dispatch::redrive::{Letter, Redriven, RouteCondition};
use crate::log::convert;
use crate::log::read::filtering::{PacedFilter as _, Verdict};
use crate::log::read::{Fetch, Fetched, Start};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{LIST_SCANNED_MAX, TRANSACTION_DATA_BYTES};
use crate::platform::partition::Partition;
use crate::routing::cluster::Leader;
use crate::routing::router::Routing;
use crate::session::Session;
use crate::session::operations::unary_operations;

/// The longest time that a call waits for the ends of all partitions of the dead-letter topic.
const ENDS_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of one call of `RedriveDeadLetters`.
struct RedriveCall<'a> {
    session: &'a Session,
    subscription: Arc<SubscriptionInfo>,
    /// The subscription's topic.
    topic: Arc<TopicState>,
    marks: Marks<'a>,
    filter: Option<Filter>,
    /// How many more dead letters the call may take.
    remaining: usize,
    /// How many messages of the dead-letter topic the call has read.
    scanned: usize,
    /// Whether the call has seen a dead letter of the subscription, redriven or not.
    has_seen_letter: bool,
    /// When to stop reading, so that the rest of the work ends in time.
    read_until: Deadline,
    deadline: Deadline,
    response: v1::RedriveDeadLettersResponse,
}

/// A dead letter that is to be redriven.
struct FoundLetter {
    /// The dead letter's position in the dead-letter topic.
    position: Position,
    /// The index of the partition that holds the original message.
    source: u32,
    letter: Letter,
    record: Record,
}

unary_operations! {
    /// Delivers a subscription's dead-lettered messages to it again.
    redrive_dead_letters(RedriveDeadLettersRequest) -> RedriveDeadLettersResponse = handle_redrive_dead_letters;
}

impl Session {
    async fn handle_redrive_dead_letters(
        &self,
        request: v1::RedriveDeadLettersRequest,
        deadline: Deadline,
    ) -> Result<v1::RedriveDeadLettersResponse, ApiError> {
        let v1::RedriveDeadLettersRequest { name, filter, message_id, max_messages, page_token } = request;
        let name = SubscriptionName::parse(&name)?;
        if max_messages as usize > REDRIVE_MESSAGES_MAX {
            let expected = format!("1 to {REDRIVE_MESSAGES_MAX}");
            return Err(ApiError::invalid(Reason::InvalidArgument, "max_messages", &max_messages, &expected));
        }
        if !message_id.is_empty() && !filter.is_empty() {
            let expected = "none together with `message_id`";
            return Err(ApiError::invalid(Reason::InvalidArgument, "filter", &filter, expected));
        }
        let filter = Filter::optional(&filter)?;
        let cursor = Cursor::parse(&page_token)?;

        let map = self.cluster.known_map(deadline).await?;
        let missing = || ApiError::subscription_not_found(&name);
        let subscription = map.subscription(name.as_str()).cloned().ok_or_else(missing)?;
        let topic = map.topic_by_id(subscription.topic).cloned().ok_or_else(missing)?;
        let policy = subscription.dead_letter.as_ref().filter(|policy| !map.catalog.is_retired(policy.topic));
        let Some(letters) = policy.and_then(|policy| map.topic_by_id(policy.topic)) else {
            let text = format!("subscription {name} has no dead-letter policy, so there is no topic to redrive from");
            return Err(ApiError::new(Reason::InvalidArgument, text).with("subscription", &name));
        };
        self.require(&|needs| needs.on(Permission::TopicsRead, letters.name.as_str())).await?;
        self.cluster.check_open(topic.id).await?;
        self.cluster.check_open(letters.id).await?;

        let mut call = RedriveCall {
            session: self,
            subscription,
            topic,
            marks: Marks { session: self, holder: self.cluster.hold_dead_letters(letters, deadline).await? },
            filter,
            remaining: if max_messages == 0 { REDRIVE_MESSAGES_MAX } else { max_messages as usize },
            scanned: 0,
            has_seen_letter: false,
            read_until: deadline.within(deadline.remaining() / 3),
            deadline,
            response: v1::RedriveDeadLettersResponse::default(),
        };

        let next = if message_id.is_empty() {
            call.all(letters, cursor).await?
        } else {
            call.one(letters, &message_id).await?
        };
        let next_page_token = next.map(|cursor| cursor.token()).unwrap_or_default();
        Ok(v1::RedriveDeadLettersResponse { next_page_token, ..call.response })
    }
}

impl RedriveCall<'_> {
    /// Redrives from `cursor` on. Returns where the next call continues.
    async fn all(&mut self, letters: &TopicState, mut cursor: Cursor) -> Result<Option<Cursor>, ApiError> {
        let session = self.session;
        // Later dead letters are left for the next redrive: they may be messages that have failed again. Such a letter
        // can go to another partition than the message's earlier one, so all ends are read before anything is redriven.
        if cursor.ends.is_empty() {
            cursor.ends = self.read_ends(letters).await;
        }

        let first = cursor.partition;
        for partition in Partition::all(letters)?.into_iter().skip(first as usize) {
            let index = partition.id.index;
            let known_end = cursor.ends.get(index as usize).copied();
            if known_end.is_none() && !cursor.ends.is_empty() {
                // The partition was added after the ends were read, so it has only later dead letters.
                break;
            }
            if index > first && self.is_done() {
                return Ok(Some(Cursor { partition: index, offsets: None, ends: cursor.ends }));
            }
            let (fetch, end) = match cursor.offsets.take() {
                Some(offsets) => (session.fetch_again(&partition, offsets.start, self.deadline).await?, offsets.end),
                None => {
                    let end = match known_end {
                        Some(end) => end,
                        None => {
                            session.cluster.offset_in(&partition, Start::Latest, "page_token", self.deadline).await?
                        }
                    };
                    (session.fetch_from(&partition, Start::Earliest, self.deadline).await?, end)
                }
            };
            if let Some(offsets) = self.range(&partition, fetch, end).await? {
                return Ok(Some(Cursor { partition: index, offsets: Some(offsets), ends: cursor.ends }));
            }
        }
        Ok(None)
    }

    /// Reads the end of each partition. Returns no ends unless all can be read quickly, because a partition without a
    /// leader must not hold up the partitions before it. Each end is then read when the redrive reaches its partition,
    /// and that read reports an error that persists.
    async fn read_ends(&self, letters: &TopicState) -> Vec<Offset> {
        let timeout = ENDS_TIMEOUT.min(self.read_until.remaining() / 2);
        let reading = self.session.starts(letters, Start::Latest, self.deadline);
        match self.deadline.within(timeout).limit(reading).await {
            Ok(Ok(ends)) => ends,
            Ok(Err(_)) | Err(_) => Vec::new(),
        }
    }

    /// Redrives the dead letter with this id.
    async fn one(&mut self, letters: &TopicState, text: &str) -> Result<Option<Cursor>, ApiError> {
        let expected = format!("the id of a message in the dead-letter topic {}", letters.name);
        let id = MessageId::parse(text).ok().filter(|id| id.topic == letters.id);
        let id = id.ok_or_else(|| ApiError::invalid(Reason::InvalidArgument, "message_id", text, &expected))?;
        let why = format!("there is no dead letter {text} of subscription {}", self.subscription.name);
        let missing = || ApiError::new(Reason::MessageNotFound, why.clone());
        let partition = Partition::of(letters, id.partition).map_err(|_| missing())?;
        let fetch = self.session.fetch_from(&partition, Start::Offset(id.offset), self.deadline).await;
        let fetch =
            fetch.map_err(|error| if error.reason() == Reason::OffsetOutOfRange { missing() } else { error })?;
        let rest = self.range(&partition, fetch, id.offset.next()).await?;
        if !self.has_seen_letter {
            return Err(missing());
        }
        Ok(rest.map(|offsets| Cursor { partition: id.partition, offsets: Some(offsets), ends: Vec::new() }))
    }

    fn is_done(&self) -> bool {
        self.remaining == 0 || self.scanned >= LIST_SCANNED_MAX || self.read_until.expired()
    }

    /// Redrives the dead letters of one partition before `end`. Returns the offsets that remain.
    async fn range(
        &mut self,
        partition: &Partition,
        fetch: Fetch,
        end: Offset,
    ) -> Result<Option<Range<Offset>>, ApiError> {
        if fetch.start >= end {
            return Ok(None);
        }
        let deadline = self.deadline;
        let (found, unread) =
            deadline.limit(self.find(partition, fetch, end)).await.map_err(|_| ApiError::expired())??;
        if found.is_empty() {
            return Ok(unread.map(|next| next..end));
        }

        let detail = format!("{} dead letters of {}", found.len(), partition.label());
        self.session.audit("subscriptions.redrive", self.subscription.name.as_str(), detail, deadline).await?;
        let waiting = self.redrive(partition, &found).await?;
        self.response.backlog_full = waiting.is_some();
        Ok(waiting.or(unread).map(|next| next..end))
    }

    /// Reopens the originals of these letters, or else copies the letters, and marks them. Returns the offset of the
    /// first letter that must wait, because the subscription has no room for another retry.
    async fn redrive(&mut self, partition: &Partition, found: &[FoundLetter]) -> Result<Option<Offset>, ApiError> {
        let mut by_source: BTreeMap<u32, Vec<Letter>> = BTreeMap::new();
        found.iter().for_each(|it| by_source.entry(it.source).or_default().push(it.letter));
        let mut outcome = Redriven::default();
        for (source, letters) in by_source {
            let Redriven { redriven, unavailable } = self.redrive_in(source, &letters).await?;
            outcome.redriven.extend(redriven);
            outcome.unavailable.extend(unavailable);
        }

        let condition = RouteCondition::of(&self.subscription, &self.session.cluster.map.current())?;
        let mut marks = Vec::new();
        let mut waiting = None;
        for letter in found {
            let position = letter.position;
            if outcome.redriven.contains(&letter.letter.id) {
                marks.push(Mark { position, copy: None });
            } else if waiting.is_some() || !outcome.unavailable.contains(&letter.letter.id) {
                waiting.get_or_insert(position.offset());
            } else {
                match self.copy_of(letter, &condition).await {
                    Ok(copy) => marks.push(Mark { position, copy: Some(copy) }),
                    Err(refusal) => self.count_unavailable(&refusal),
                }
            }
        }

        // The letters are marked only after their originals were reopened. If the call fails in between, the next call
        // finds them again, and the source partitions recognise the letters that they have already redriven.
        self.admit_copies(&Vec::from_iter(marks.iter().filter_map(|mark| Some(&mark.copy.as_ref()?.1)))).await?;
        self.response.redriven += u32::try_from(marks.len()).unwrap_or(u32::MAX);
        self.marks.add(partition, marks, self.deadline).await?;
        Ok(waiting)
    }

    fn count_unavailable(&mut self, refusal: &ApiError) {
        if self.response.unavailable == 0 {
            refusal.message().clone_into(&mut self.response.unavailable_reason);
        }
        self.response.unavailable += 1;
    }

    /// Reads the dead letters to redrive. Also returns the first offset that is left for the next call.
    async fn find(
        &mut self,
        partition: &Partition,
        Fetch { start, mut content, .. }: Fetch,
        end: Offset,
    ) -> Result<(Vec<FoundLetter>, Option<Offset>), ApiError> {
        let marked = self.marks.load(partition, self.deadline).await?;
        let decoder = self.session.cluster.reads.decoder();

        let mut found = Vec::new();
        let mut bytes = 0;
        while let Some(fetched) = content.try_next().await? {
            let Fetched::Batch(stored) = fetched else { continue };
            let (records, _memory) = decoder.records(&stored, partition.id).await?;
            for (offset, record) in records.into_iter().filter(|(offset, _)| *offset >= start) {
                if offset >= end {
                    return Ok((found, None));
                }
                // Every call reads at least one message, so that a redrive makes progress.
                if self.scanned > 0 && self.is_done() {
                    return Ok((found, Some(offset)));
                }
                self.scanned += 1;
                tokio::task::consume_budget().await;

                let Some(letter) = self.letter(partition, offset, record) else { continue };
                self.has_seen_letter = true;
                if marked.is_settled(letter.position) {
                    continue;
                }
                if let Some(filter) = &self.filter
                    && !matches!(filter.verdict(partition, offset, &letter.record).await, Verdict::Take)
                {
                    continue;
                }
                // The letters stay in memory, and their copies must fit into one transaction.
                bytes += content_bytes(&letter.record) + letter.record.overhead_bytes();
                if bytes > TRANSACTION_DATA_BYTES && !found.is_empty() {
                    return Ok((found, Some(offset)));
                }
                self.remaining -= 1;
                found.push(letter);
            }
        }
        Ok((found, None))
    }

    /// Reads the origin of a dead letter; `None` if the message isn't one of this subscription.
    fn letter(&self, partition: &Partition, offset: Offset, record: Record) -> Option<FoundLetter> {
        let attribute = |name: &str| record.attributes.iter().find(|(key, _)| key == name).map(|(_, it)| it.as_str());
        let lane = Lane::of(&record).unwrap_or(Lane::LOG);
        if record.source_topic()? != self.topic.name.as_str()
            || attribute("quorate.subscription")? != self.subscription.name.as_str()
            || lane.delayed
        {
            return None;
        }
        let letter = Letter {
            id: xxh3_64(convert::message_id(partition.id, offset).as_bytes()),
            offset: Offset::new(attribute("quorate.source_offset")?.parse().ok()?),
            content: Letter::content_of(&record),
        };
        let source = attribute("quorate.source_partition")?.parse().ok()?;
        // The data is copied, because a slice would keep its whole batch in memory.
        let data = Bytes::copy_from_slice(&record.data);
        let record = Record { data, ordering_key: Bytes::copy_from_slice(&record.ordering_key), ..record };
        Some(FoundLetter { position: Position { lane, place: LanePosition::at(offset) }, source, letter, record })
    }

    /// Asks the leader of the partition with the index `source` to deliver the original messages of these dead letters
    /// again.
    async fn redrive_in(&self, source: u32, letters: &[Letter]) -> Result<Redriven, ApiError> {
        let Ok(partition) = &Partition::of(&self.topic, source) else {
            return Ok(Redriven { unavailable: letters.iter().map(|it| it.id).collect(), ..Redriven::default() });
        };

        let session = self.session;
        let subscription = &*self.subscription;
        let deadline = self.deadline;
        let ask = |leader: Leader| async move {
            match leader {
                Leader::Local(group) => {
                    session.broker.dispatch.redrive(&group, partition, subscription, letters, deadline).await
                }
                Leader::Remote(leader, mut client) => {
                    let wire = |it: &Letter| wire::redrive_request::Letter {
                        id: it.id,
                        offset: it.offset.get(),
                        content: it.content,
                    };
                    let mut request = tonic::Request::new(wire::RedriveRequest {
                        group_id: partition.group.get(),
                        topic_id: partition.id.topic.get(),
                        partition: partition.id.index,
                        subscription_id: subscription.id.get(),
                        letters: letters.iter().map(wire).collect(),
                    });
                    request.set_timeout(deadline.remaining());
                    let response = client.redrive(request).await;
                    let response = response.map_err(|status| ApiError::from_peer(leader.node, &status))?.into_inner();
                    let redriven = response.redriven.into_iter().collect();
                    Ok(Redriven { redriven, unavailable: response.unavailable.into_iter().collect() })
                }
            }
        };
        session.cluster.ask_leader(partition, Routing::Forward, deadline, Executed::Maybe, ask).await
    }
}
