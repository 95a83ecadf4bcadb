//! Executes transcript commands on one partition and one metadata state machine. Commands are applied in encoded form,
//! as Raft applies them, so that the encodings are tested too.

mod cluster;
mod delivery;
mod subscriptions;

use std::collections::BTreeMap;
use std::fmt::Write;

use quorate_model::partition::subscription::Snapshot;
use quorate_model::{
    Applied, Change, Codec, Effect, IndexBlock, Machine, MachineKind, MetaCommand, MetaReply, NewTopic, Offset,
    PartitionCommand, PartitionId, ProducerId, ProducerStamp, Record, RecordBatchBuilder, Reply, Retention,
    TopicChange, TopicId, TopicName, TopicState,
};

use self::delivery::{Leader, SUBSCRIPTION};

const PARTITION: PartitionId = PartitionId::new(TopicId::new(1), 0);

pub(crate) struct World {
    partition: Machine,
    meta: Machine,
    index: u64,
    segments: Vec<IndexBlock>,
    leader: Leader,
    snapshot: Snapshot,
}

/// A parsed transcript command of the form `word word key=value key=value`.
struct Line<'a> {
    words: Vec<&'a str>,
    values: BTreeMap<&'a str, &'a str>,
}

impl<'a> Line<'a> {
    fn parse(line: &'a str) -> Self {
        let (values, words): (Vec<&str>, Vec<&str>) = line.split_whitespace().partition(|part| part.contains('='));
        Line { words, values: values.into_iter().map(|part| part.split_once('=').unwrap()).collect() }
    }

    fn word(&self, at: usize) -> &'a str {
        self.words.get(at).copied().unwrap_or_default()
    }

    fn number(&self, key: &str) -> Option<u64> {
        self.values.get(key).map(|value| value.parse().unwrap())
    }

    fn labels(&self) -> Option<BTreeMap<String, String>> {
        let labels = self.values.get("labels")?.split(',').map(|label| label.split_once(':').unwrap());
        Some(labels.map(|(key, value)| (key.to_owned(), value.to_owned())).collect())
    }

    fn text(&self, key: &str) -> String {
        self.values.get(key).copied().unwrap_or_default().to_owned()
    }
}

impl World {
    pub(crate) fn new() -> Self {
        World {
            partition: Machine::new(MachineKind::Partition(PARTITION)),
            meta: Machine::new(MachineKind::Meta),
            index: 0,
            segments: Vec::new(),
            leader: Leader::default(),
            snapshot: Snapshot::default(),
        }
    }

    #[expect(clippy::too_many_lines, reason = "a flat table of transcript commands")]
    pub(crate) fn run(&mut self, line: &str) -> String {
        let line = Line::parse(line);
        if let Some(answer) = self.leader.execute(&line, self.partition.as_partition().unwrap()) {
            return answer;
        }

        match line.word(0) {
            "append" => self.append(&line),
            "publish" => {
                self.leader.published(&line);
                self.append(&line)
            }
            "release-due" => {
                let time_ms = self.leader.now_ms();
                self.apply_partition(&PartitionCommand::Release { time_ms }.encode())
            }
            "begin" => self.begin(Offset::new(line.number("at").unwrap_or(0))),
            "end" => self.apply_partition(&PartitionCommand::EndSubscription { subscription: SUBSCRIPTION }.encode()),
            "commit" => match self.leader.proposal() {
                Some(proposal) => self.apply_partition(&proposal.encode()) + &self.leader.committed(),
                None => "nothing to propose\n".to_owned(),
            },
            "seek" => {
                let subscription = SUBSCRIPTION;
                let to = Offset::new(line.number("to").unwrap());
                let request = line.number("request").unwrap();
                self.apply_partition(&PartitionCommand::Seek { subscription, request, to }.encode())
            }
            "delete-messages" => {
                let offsets = line.words[1..].iter().map(|word| Offset::new(word.parse().unwrap()));
                let ranges = offsets.map(|offset| offset..offset.next()).collect();
                self.apply_partition(&PartitionCommand::Delete { ranges }.encode())
            }
            "snapshot" => {
                let partition = self.partition.as_partition().unwrap();
                self.snapshot = partition.subscriptions().get(SUBSCRIPTION).unwrap().snapshot();
                "taken\n".to_owned()
            }
            "restore" => {
                let subscription = SUBSCRIPTION;
                let request = line.number("request").unwrap();
                let snapshot = self.snapshot.clone();
                self.apply_partition(&PartitionCommand::Restore { subscription, request, snapshot }.encode())
            }
            "letters-sent" => {
                let subscription = SUBSCRIPTION;
                let next = line.number("next").unwrap() as u32;
                self.apply_partition(&PartitionCommand::DeadLettersSent { subscription, next }.encode())
            }
            "drain" => self.drain(),
            // The proposal is applied, but the leader that made it never gets the reply.
            "commit-unheard" => {
                let proposal = self.leader.proposal().unwrap();
                self.apply_partition(&proposal.encode())
            }
            "subscription" => {
                let partition = self.partition.as_partition().unwrap();
                partition.subscriptions().get(SUBSCRIPTION).map_or("unknown\n".to_owned(), delivery::state_text)
            }
            "append-each" => self.append_each(&line),
            "garbage" => self.apply_partition(&b"\x63garbage"[..].into()),
            "malformed" => {
                let batch = b"not a batch"[..].into();
                self.apply_partition(&PartitionCommand::Append { time_ms: 0, batch }.encode())
            }
            "blank" => self.blank(line.number("entries").unwrap_or(1)),
            "mark" => self.apply_partition(&PartitionCommand::CloseSegment.encode()),
            "trim" => {
                let offset = Offset::new(line.number("to").unwrap());
                self.apply_partition(&PartitionCommand::TrimTo { offset }.encode())
            }
            "restart" => self.restart(),
            "partition" => self.show_partition(),
            "index" => self.show_index(),
            "create" | "update" | "delete" => self.apply_meta(&meta_command(&line)),
            "plan" => cluster::plan(&line, &self.meta.as_meta().unwrap().cluster_map()),
            verb if cluster::VERBS.contains(&verb) => self.apply_meta(&cluster::command(&line)),
            "subscribe" | "change" | "unsubscribe" => self.apply_meta(&subscriptions::command(&line)),
            "map" => self.show_map(),
            other => panic!("unknown command {other:?}"),
        }
    }

    fn append(&mut self, line: &Line<'_>) -> String {
        let producer = line.number("producer").map(|id| ProducerStamp {
            id: ProducerId::new(id),
            epoch: line.number("epoch").unwrap_or(0) as u32,
            base_sequence: line.number("sequence").unwrap_or(0),
        });
        let mut batch = RecordBatchBuilder::new(PARTITION, Codec::None, producer);
        let time = line.number("time").unwrap_or(0);
        let bytes = line.number("bytes").unwrap_or(1) as usize;
        let data = line.text("data") + &".".repeat(bytes);
        let options = delivery::options(line);
        for _ in 0..line.number("records").unwrap_or(1) {
            batch.push(Record { options, ..Record::new(time, "", [], data.clone()) }).unwrap();
        }
        let batch = batch.build().unwrap().bytes().clone();
        self.apply_partition(&PartitionCommand::Append { time_ms: time, batch }.encode())
    }

    /// Delivers and acknowledges until no message is left. Prints the rereads and the size of each round of deliveries.
    fn drain(&mut self) -> String {
        let mut out = String::new();
        let mut delivered = Vec::new();
        loop {
            let partition = self.partition.as_partition().unwrap();
            let told = self.leader.execute(&Line::parse("deliver"), partition).unwrap();
            told.lines().filter(|line| line.starts_with("read")).for_each(|line| writeln!(out, "{line}").unwrap());
            let acknowledged = self.leader.acknowledge_all();
            let (Some(first), Some(last)) = (acknowledged.first(), acknowledged.last()) else { break };
            writeln!(out, "{} of {first}..={last}", acknowledged.len()).unwrap();
            delivered.extend(acknowledged);
            let proposal = self.leader.proposal().unwrap().encode();
            self.apply_partition(&proposal);
            self.leader.committed();
        }
        assert!(delivered.is_sorted(), "out of order: {delivered:?}");
        out
    }

    fn begin(&mut self, start: Offset) -> String {
        let subscription = SUBSCRIPTION;
        self.apply_partition(
            &PartitionCommand::BeginSubscription { subscription, start, counts_removed: false }.encode(),
        )
    }

    /// Appends one record for each producer id in a range.
    fn append_each(&mut self, line: &Line<'_>) -> String {
        let from = line.number("from").unwrap();
        let to = line.number("to").unwrap();
        for producer in from..=to {
            let answer = self.run(&format!("append producer={producer}"));
            assert!(answer.contains("appended"), "{answer}");
        }
        let machine = self.partition.as_partition().unwrap();
        format!("remembered producers: {}\n", machine.producer_count())
    }

    fn apply_partition(&mut self, command: &bytes::Bytes) -> String {
        let index = self.index;
        self.index += 1;
        let applied = self.partition.apply(index, command);
        format!("index {index}: {}", self.describe(applied))
    }

    fn apply_meta(&mut self, command: &MetaCommand) -> String {
        let applied = self.meta.apply(0, &command.encode());
        self.describe(applied)
    }

    fn blank(&mut self, entries: u64) -> String {
        let mut out = String::new();
        for _ in 0..entries {
            let changes = self.partition.skip(self.index);
            self.index += 1;
            self.keep(&changes, &mut out);
        }
        out
    }

    /// Simulates a restart: restores both state machines from their checkpoints.
    fn restart(&mut self) -> String {
        for machine in [&mut self.partition, &mut self.meta] {
            let checkpoint = machine.checkpoint();
            let restored = Machine::restore(machine.kind(), &checkpoint).unwrap();
            assert_eq!(&restored, machine);
            assert_eq!(restored.checkpoint(), checkpoint);
            *machine = restored;
        }
        String::new()
    }

    fn show_partition(&self) -> String {
        let machine = self.partition.as_partition().unwrap();
        let start = machine.log_start();
        let end = machine.next_offset();
        let bytes = machine.bytes();
        format!("offsets {start}..{end}, {bytes} bytes, {} producers\n", machine.producer_count())
    }

    fn show_index(&self) -> String {
        let mut out = String::new();
        for segment in &self.segments {
            writeln!(out, "closed {}", segment_text(segment)).unwrap();
        }
        let open = self.partition.as_partition().unwrap().open_index_block();
        writeln!(out, "open   {}", segment_text(open)).unwrap();
        out
    }

    fn show_map(&self) -> String {
        let map = self.meta.as_meta().unwrap().cluster_map();
        let mut out = format!("version {}\n", map.version);
        out.push_str(&cluster::text(&map));
        for topic in map.topics.values() {
            out.push_str(&topic_text(topic));
        }
        for subscription in map.subscriptions.values() {
            out.push_str(&subscriptions::text(subscription));
        }
        let deleted: Vec<String> = map.tombstones.iter().map(|group| group.to_string()).collect();
        if !deleted.is_empty() {
            writeln!(out, "deleted groups {}", deleted.join(" ")).unwrap();
        }
        out
    }

    fn describe(&mut self, applied: Applied) -> String {
        let mut out = match applied.reply {
            Reply::Partition(Ok(appended)) => {
                let base = appended.base_offset.get();
                let end = base + u64::from(appended.count);
                let what = if appended.duplicate { "duplicate of" } else { "appended" };
                format!("{what} {base}..{end}\n")
            }
            Reply::Partition(Err(rejected)) => format!("{}: {rejected}\n", rejected.reason()),
            Reply::Meta(Ok(reply)) => meta_reply(&reply),
            Reply::Meta(Err(rejected)) => format!("{}: {rejected}\n", rejected.reason()),
            Reply::Subscription(outcome) => delivery::reply_text(&outcome),
            Reply::Released(time_ms) => format!("released to {time_ms} ms\n"),
            Reply::LogStart(offset) => format!("log starts at {offset}\n"),
            Reply::Seeked(offset) => format!("stands at {offset}\n"),
            Reply::Deleted(Ok(count)) => format!("deleted {count}\n"),
            Reply::Deleted(Err(rejected)) => format!("{rejected}\n"),
            Reply::Transacted(Ok(committed)) => format!("staged {:?}\n", committed.batches),
            Reply::GroupCommitted(Ok(offset)) => format!("committed at {offset}\n"),
            Reply::Transacted(Err(rejected)) | Reply::GroupCommitted(Err(rejected)) => {
                format!("{}: {rejected}\n", rejected.reason())
            }
            Reply::Coordinated(replies) => format!("{replies:?}\n"),
            Reply::CleanedUp(outcome) => format!("cleaned up: {outcome:?}\n"),
            Reply::Refused(why) => format!("refused: {why}\n"),
        };

        self.keep(&applied.changes, &mut out);
        for effect in applied.effects {
            if effect == Effect::MapChanged {
                let version = self.meta.as_meta().unwrap().version();
                writeln!(out, "map version {version}").unwrap();
            }
        }
        out
    }

    fn keep(&mut self, changes: &[Change], out: &mut String) {
        for change in changes {
            match change {
                Change::IndexBlock(segment) => {
                    writeln!(out, "segment {}", segment_text(segment)).unwrap();
                    self.segments.push(*segment);
                }
                Change::Checkpoint => out.push_str("checkpoint\n"),
                Change::Ids(_) | Change::Aborted(_) | Change::Streams(_) | Change::StreamsTrimmed(_) => {}
                Change::Block(_) => out.push_str("block\n"),
                Change::Rewritten => out.push_str("rewritten\n"),
                Change::Lanes(rows) => self.leader.placed(rows),
                Change::LanesTrimmed(trimmed) => self.leader.trimmed(trimmed),
            }
        }
    }
}

fn segment_text(segment: &IndexBlock) -> String {
    let marks: String = segment.indices().map(|index| if segment.is_accepted(index) { '+' } else { '.' }).collect();
    format!(
        "indices {}..{} [{marks}] offsets {}..{} until {} ms",
        segment.first_index,
        segment.indices().end,
        segment.base_offset,
        segment.end_offset,
        segment.max_timestamp_ms
    )
}

fn meta_command(line: &Line<'_>) -> MetaCommand {
    let topic = || TopicName::parse(line.word(1)).unwrap();
    let labels = || line.labels();
    match line.word(0) {
        "create" => MetaCommand::CreateTopic(NewTopic {
            time_ms: 0,
            request_id: line.text("request"),
            name: topic(),
            partitions: line.number("partitions").unwrap_or(1) as u32,
            replication_factor: line.number("replication").map(|factor| factor as u32),
            retention: Retention::default(),
            max_message_bytes: line.number("max").unwrap_or(1 << 20),
            labels: labels().unwrap_or_default(),
        }),
        "update" => MetaCommand::UpdateTopic(TopicChange {
            request_id: line.text("request"),
            name: topic(),
            etag: line.number("etag"),
            partitions: line.number("partitions").map(|partitions| partitions as u32),
            replication_factor: line.number("replication").map(|factor| factor as u32),
            retention: line.number("age").map(|age| Retention { age_ms: Some(age), ..Retention::default() }),
            max_message_bytes: line.number("max"),
            labels: labels(),
        }),
        "delete" => MetaCommand::DeleteTopic { request_id: line.text("request"), name: topic() },
        other => panic!("unknown command {other:?}"),
    }
}

fn meta_reply(reply: &MetaReply) -> String {
    match reply {
        MetaReply::NodeRegistered { node, version } => format!("node {node} registered as of version {version}\n"),
        MetaReply::Updated { version } => format!("so as of version {version}\n"),
        MetaReply::TopicCreated { topic, existing } => {
            let what = if *existing { "exists from an earlier attempt" } else { "created" };
            format!("{what}: {}", topic_text(topic))
        }
        MetaReply::TopicUpdated { topic } => format!("updated: {}", topic_text(topic)),
        MetaReply::TopicDeleted { topic } => format!("deleted topic {topic}\n"),
        MetaReply::SubscriptionCreated { subscription, existing } => {
            let what = if *existing { "exists from an earlier attempt" } else { "created" };
            format!("{what}: {}", subscriptions::text(subscription))
        }
        MetaReply::SubscriptionUpdated { subscription } => format!("updated: {}", subscriptions::text(subscription)),
        MetaReply::SubscriptionDeleted { subscription, version } => {
            format!("deleted subscription {subscription} as of version {version}\n")
        }
    }
}

fn topic_text(topic: &TopicState) -> String {
    let mut out = format!(
        "topic {} {}, etag {}, messages up to {} bytes, kept {:?} ms, labels {:?}\n",
        topic.id,
        topic.name,
        topic.etag,
        topic.max_message_bytes,
        topic.retention.age_ms.unwrap_or(quorate_model::meta::kept_time::KEPT_MS_DEFAULT),
        topic.labels
    );
    for (partition, state) in topic.partition_ids() {
        writeln!(out, "  {partition} {}", cluster::group_text(state)).unwrap();
    }
    out
}
