//! [`Signer`]: adds a topic's new messages to its trees, and signs them.
//!
//! ```text
//!  read two replicas ─▶ create steps/SIZE ─▶ read it back ─▶ write tiles ─▶ sign ─▶ advance checkpoint
//! ```
//!
//! A *step* is a file with the entries that follow a tree of a given size. It is created only if it is missing, and
//! never changes. Tiles and checkpoint are computed from the stored step, so a restarted or a second signer signs the
//! same tree. That needs a store that refuses to create a file twice, so the signer tests its store before it opens a
//! tree.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use quorate_client::{Client, PartitionStatus, Reason, Topic};
use serde::Serialize;

use super::audit::compare;
use super::checkpoint::{Checkpoint, Origin};
use super::entry::{Entry, is_missed, missed};
use super::key::Key;
use super::log::{CHECKPOINT, Directory, Log};
use super::merkle::{leaf_hash, root_of};
use super::refused;
use super::source::{ENTRIES_MAX, Source, check_available};
use super::tree::Tile;
use crate::{Error, Result, Store, each};

/// Signs one topic, a round at a time.
pub struct Signer<'a> {
    context: Context<'a>,
    topic: String,
    /// The tree of each partition, once its history has been compared with the cluster.
    logs: Vec<Option<Log<'a>>>,
    /// `None` until the store has been tested.
    store_test: Option<StoreTest>,
}

/// The result of testing whether the store honours the condition of a write.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StoreTest {
    Passed,
    IgnoresConditions,
    /// The credentials may not write the test's file, so nothing is known.
    Denied,
}

struct Context<'a> {
    client: &'a Client,
    store: &'a Store,
    key: &'a Key,
    /// How many signed offsets of each partition are compared when its tree is opened.
    compared: u64,
}

/// The result of a round for one partition.
#[derive(Debug, Default, Serialize)]
pub struct Progress {
    /// The partition's index.
    pub partition: u32,
    /// The offset after the last signed one; `None` until the tree is open.
    pub end_offset: Option<u64>,
    /// Messages that the round signed.
    pub signed: u64,
    /// Offsets that the round signed as missed, because their messages were gone.
    pub missed: u64,
    /// Checkpoints that the round wrote without a lock or a condition. They may replace a newer one of another signer.
    pub unlocked_writes: u64,
    /// Whether the store ignores conditions, so that two signers can sign different trees.
    #[serde(skip)]
    pub ignores_conditions: bool,
    /// Whether the store's conditions are untested, because the credentials may not write the test's file.
    #[serde(skip)]
    pub is_test_denied: bool,
    /// Offsets that existed when the round began, and are still unsigned; `None`: unknown.
    pub lag: Option<u64>,
    /// Why the round stopped early. The next round tries again.
    pub error: Option<String>,
}

/// Whether a later round may succeed without any change.
#[must_use]
pub fn is_transient(error: &Error) -> bool {
    let lasting = [Reason::TopicNotFound, Reason::PermissionDenied, Reason::Unauthenticated, Reason::TlsRequired];
    match error {
        Error::Cluster(error) => !lasting.into_iter().any(|reason| error.is(reason)),
        Error::Store(quorate_objects::Error::NotSupported { .. }) => false,
        other => matches!(other, Error::Store(_) | Error::Source(_)),
    }
}

/// The result of a round that an error has stopped before any partition was opened.
fn failed_round(topic: &Topic, error: &Error) -> Vec<Progress> {
    let failed = |status: &PartitionStatus| Progress {
        partition: status.partition,
        error: Some(error.to_string()),
        ..Progress::default()
    };
    topic.partition_status.iter().map(failed).collect()
}

fn step_name(size: u64) -> String {
    format!("steps/{size:020}")
}

impl<'a> Signer<'a> {
    /// Creates a signer. Its first round opens or creates the trees.
    ///
    /// # Errors
    /// If the key is not the private one.
    pub fn new(client: &'a Client, store: &'a Store, key: &'a Key, topic: &str) -> Result<Self> {
        key.private()?;
        Ok(Self {
            context: Context { client, store, key, compared: u64::MAX },
            topic: topic.to_owned(),
            logs: Vec::new(),
            store_test: None,
        })
    }

    /// Lets the first round compare only the last `count` signed offsets of each partition.
    #[must_use]
    pub fn comparing_last(mut self, count: u64) -> Self {
        self.context.compared = count;
        self
    }

    /// Signs everything that the topic holds now. The first round compares all retained messages with their leaves.
    ///
    /// # Errors
    /// If the topic can't be looked up, its history contradicts the ledger, or the ledger is damaged. A
    /// [transient](is_transient) failure of one partition is in [`Progress::error`] instead.
    pub async fn round(&mut self) -> Result<Vec<Progress>> {
        let context = &self.context;
        let topic = self.context.client.topics().get(&self.topic).await?;
        let is_compacted = topic.compaction.is_some_and(|it| it.started);
        if is_compacted
            && self.logs.is_empty()
            && Directory::new(context.store, &topic.name, 0).get(CHECKPOINT).await?.is_none()
        {
            let name = &topic.name;
            return Err(refused(format!("topic {name} is compacted, so a ledger can't show that it lacks no message")));
        }

        let store_test = match self.store_test {
            Some(known) => known,
            None => match context.test_store(&topic).await {
                Err(error) if is_transient(&error) => return Ok(failed_round(&topic, &error)),
                tested => *self.store_test.insert(tested?),
            },
        };

        self.logs.resize_with(self.logs.len().max(topic.partition_status.len()), || None);
        let rounds = self.logs.iter_mut().zip(&topic.partition_status).map(async |(log, status)| {
            let mut progress = Progress {
                partition: status.partition,
                ignores_conditions: store_test == StoreTest::IgnoresConditions,
                is_test_denied: store_test == StoreTest::Denied,
                ..Progress::default()
            };
            match context.partition(&topic, status, log, &mut progress).await {
                Err(error) if is_transient(&error) => progress.error = Some(error.to_string()),
                outcome => outcome?,
            }
            progress.end_offset = log.as_ref().map(|log| log.checkpoint.end_offset());
            let end = progress.end_offset.filter(|_| !status.unavailable);
            progress.lag = end.map(|end| status.end_offset.saturating_sub(end));
            Ok(progress)
        });
        let mut rounds = each(rounds).await?;
        rounds.sort_by_key(|progress| progress.partition);
        Ok(rounds)
    }
}

impl<'a> Context<'a> {
    async fn partition(
        &self,
        topic: &Topic,
        status: &PartitionStatus,
        log: &mut Option<Log<'a>>,
        progress: &mut Progress,
    ) -> Result<()> {
        check_available(status)?;
        let log = match log {
            Some(log) => log,
            None => log.insert(self.open(topic, status, progress).await?),
        };
        log.check_topic(topic.topic_id)?;
        let source = Source::new(self.client, self.key.salt_secret()?, log.checkpoint.origin.clone(), status);
        let end = log.checkpoint.end_offset();
        if !source.reaches(end).await? {
            return Err(diverged(topic, &format!("partition {} ends before offset {end}", status.partition)));
        }
        let readable_end = if end < status.end_offset { source.readable_end().await? } else { end };
        while log.checkpoint.end_offset() < readable_end {
            let entries = next_entries(topic, &source, log, readable_end).await?;
            let name = step_name(log.tree.size);
            let entries = entries.as_flattened();
            let tag = self.key.private()?.step_tag(&log.checkpoint.text(), entries);
            log.directory.put_if_missing(&name, [&tag[..], entries].concat()).await?;
            if !self.apply_step(&source, log, progress).await? {
                return Err(log.directory.fault(&name, "the file is missing right after it was written"));
            }
        }
        Ok(())
    }

    /// Tests whether the store ignores the condition of a write. Refuses such a store, unless it has the topic's
    /// ledger already: stopping an existing ledger would make it miss messages.
    async fn test_store(&self, topic: &Topic) -> Result<StoreTest> {
        match Directory::new(self.store, &topic.name, 0).test_conditions().await {
            Ok(true) => Ok(StoreTest::Passed),
            Ok(false) => {
                let why = "the store ignores the condition of a write (If-None-Match), so two signers, or one that \
                           restarts, could sign different trees; begin the ledger in another store, or in a directory";
                let refusal = refused(format!("{}: {why}", self.store.location));
                if self.has_ledger(topic).await? { Ok(StoreTest::IgnoresConditions) } else { Err(refusal) }
            }
            // The store's access policy may allow only the files that earlier versions wrote, and so refuse the test's
            // file. That shows no fault of the store, so the signer continues without the test.
            Err(Error::Store(quorate_objects::Error::PermissionDenied { .. })) => Ok(StoreTest::Denied),
            Err(error) => Err(error),
        }
    }

    async fn has_ledger(&self, topic: &Topic) -> Result<bool> {
        for status in &topic.partition_status {
            if Directory::new(self.store, &topic.name, status.partition).get(CHECKPOINT).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Opens or creates a tree, completes its interrupted steps, and compares it with the partition.
    async fn open(&self, topic: &Topic, status: &PartitionStatus, progress: &mut Progress) -> Result<Log<'a>> {
        let directory = Directory::new(self.store, &topic.name, status.partition);
        // The origin names the topic, the partition and the offset of the tree's first leaf, so it must never change
        // once the directory has a step. A checkpoint of the empty tree, which fixes the origin, is therefore written
        // before the first step.
        if directory.get(&step_name(0)).await?.is_none() {
            let origin = Origin {
                key_name: self.key.name().to_owned(),
                topic: topic.name.clone(),
                topic_id: topic.topic_id,
                partition: status.partition,
                first_offset: status.log_start_offset,
            };
            let empty = self.key.sign(&Checkpoint { origin, size: 0, root: root_of(&[]) }.text())?;
            directory.put_if_missing(CHECKPOINT, empty.into_bytes()).await?;
        }
        let missing = directory.fault(CHECKPOINT, "the file is missing; put any earlier checkpoint in its place");
        let mut log = Log::open(directory, self.key).await?.ok_or(missing)?;
        log.check_topic(topic.topic_id)?;
        let source = Source::new(self.client, self.key.salt_secret()?, log.checkpoint.origin.clone(), status);
        source.connect().await?;
        while self.apply_step(&source, &mut log, progress).await? {}
        match compare(&source, &mut log, 0, self.compared).await?.contradiction() {
            Some(contradiction) => Err(diverged(topic, &contradiction)),
            None => Ok(log),
        }
    }

    /// Adds the entries of the next stored step to the tree, and signs the result. Returns `false` if the store has no
    /// such step.
    async fn apply_step(&self, source: &Source<'_>, log: &mut Log<'_>, progress: &mut Progress) -> Result<bool> {
        let directory = &log.directory;
        let name = step_name(log.tree.size);
        let Some(step) = directory.get(&name).await? else { return Ok(false) };
        let (tag, entries) = step.split_at(step.len().min(32));
        let expected = self.key.private()?.step_tag(&log.checkpoint.text(), entries);
        if verify_slices_are_equal(tag, &expected).is_err() {
            return Err(directory.fault(&name, "the step is damaged, or wasn't written with this key for this tree"));
        }

        let entries: &[Entry] = entries.as_chunks().0;
        let absent = (log.checkpoint.end_offset()..).zip(entries).filter(|(_, entry)| is_missed(entry));
        let absent = Vec::from_iter(absent.map(|(offset, _)| offset));
        let aborted = source.aborted_among(&absent).await?.len();

        // The tree is computed twice, because a signature is permanent and must not cover a bit that flipped in memory.
        let extended = log.tree.extended(entries);
        let root = extended.0.root();
        let again = log.tree.extended(entries);
        if log.tree.root() != log.checkpoint.root || again != extended || again.0.root() != root {
            return Err(refused("two computations of one tree differ; check this machine's memory"));
        }

        let (tree, tiles) = extended;
        each(tiles.into_iter().map(async |(tile, content)| directory.put(&tile.path(), content).await)).await?;
        let checkpoint = Checkpoint { origin: log.checkpoint.origin.clone(), size: tree.size, root };
        let note = self.key.sign(&checkpoint.text())?;
        progress.unlocked_writes += u64::from(!directory.advance_checkpoint(&checkpoint, &note, self.key).await?);

        for level in (0..log.tree.edge.len()).map(Some).chain([None]) {
            let before = Tile::last(level, log.tree.size);
            if before.width > 0 && before.index < Tile::last(level, tree.size).index {
                // The error is ignored, because partial tiles only take space, and a store may forbid deleting.
                _ = directory.delete_partial(before).await;
            }
        }

        progress.missed += (absent.len() - aborted) as u64;
        progress.signed += (entries.len() - absent.len()) as u64;
        log.tree = tree;
        log.checkpoint = checkpoint;
        log.note = note;
        Ok(true)
    }
}

/// Computes the entries of the next step. Reads the last signed message again, to notice a replaced history.
async fn next_entries(topic: &Topic, source: &Source<'_>, log: &mut Log<'_>, end: u64) -> Result<Vec<Entry>> {
    let start = log.checkpoint.end_offset();
    let has_last = log.tree.size > 0;
    let offsets = start - u64::from(has_last)..end.min(start.saturating_add(ENTRIES_MAX));
    let mut entries = source.agreed_entries(offsets, has_last.into()).await?;
    if has_last {
        let last = entries.remove(0);
        let signed = log.leaf(start - 1).await?;
        if !is_missed(&last) && signed != leaf_hash(&last) && signed != leaf_hash(&missed(start - 1)) {
            let partition = source.status.partition;
            return Err(diverged(topic, &format!("partition {partition}: offset {} has changed", start - 1)));
        }
    }
    Ok(entries)
}

fn diverged(topic: &Topic, how: &str) -> Error {
    refused(format!("the history of topic {} differs from the ledger, so signing stops: {how}", topic.name))
}
