//! `quorate group seek`: sets the committed offsets of consumer groups, from options or from a file.

use super::offsets_file::{self, Column, Row};
use super::share;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::Output;
use crate::terminal::notice;
use crate::values::{counted, position};
use clap::Args;
use quorate_client::{ClientError, GroupPosition, Reason, Start};
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Set the committed offsets of a group that has no members. Creates the group if it doesn't exist
///
/// With --file, takes the offsets from the output of Kafka's `kafka-consumer-groups --describe`, or from lines of
/// TOPIC,PARTITION,OFFSET, as `--reset-offsets --export` writes them.
///
/// To move a share group, use `quorate subscription seek` on its subscriptions.
#[derive(Debug, Args)]
pub(crate) struct Seek {
    /// Name of the group [default with --file: all groups in the file]
    #[arg(required_unless_present = "file")]
    name: Option<String>,
    /// New position: `earliest`, `latest`, an offset, or a time such as 2026-01-31T12:00:00Z or `2h ago`
    #[arg(long, value_name = "POSITION", value_parser = position, allow_hyphen_values = true,
          required_unless_present = "file")]
    to: Option<Start>,
    /// Topic to seek in; may be repeated [default: the group's topics, or all in the file]
    #[arg(short, long)]
    topic: Vec<String>,
    /// Partition to seek; may be repeated [default: all]
    #[arg(short, long, requires = "topic")]
    partition: Vec<u32>,
    /// File with the offsets; `-` for standard input
    #[arg(short, long, conflicts_with_all = ["to", "partition"])]
    file: Option<PathBuf>,
    /// Use the file's column LAG, and count back from the end of each partition. For copies of Kafka's topics that
    /// have other offsets
    #[arg(long, requires = "file", conflicts_with = "to")]
    by_lag: bool,
    /// Show the offsets, and change nothing
    #[arg(long)]
    dry_run: bool,
}

#[derive(Serialize)]
struct NewOffset {
    group: String,
    topic: String,
    partition: u32,
    offset: u64,
}

/// The positions to seek to, by the name of the consumer group.
type Positions = BTreeMap<String, Vec<GroupPosition>>;

impl Seek {
    pub(super) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let wanted = match &self.file {
            Some(file) => self.positions_in(file)?,
            None => self.positions_of_options(connect).await?,
        };
        let groups = connect.client()?.consumer_groups();

        // Test the seeks of all groups first, because a mistake in the file must not leave only some of its groups
        // moved.
        for (group, positions) in wanted.iter().filter(|_| wanted.len() > 1 && !self.dry_run) {
            groups.test_seek(group, positions).await.map_err(|error| self.failed(group, error))?;
        }

        let mut moved = Vec::new();
        let mut outcome = Ok(());
        for (group, positions) in &wanted {
            let offsets = if self.dry_run {
                groups.test_seek(group, positions).await
            } else {
                groups.seek(group, positions).await
            };
            match offsets {
                Ok(offsets) => moved.extend(offsets.into_iter().map(|it| NewOffset {
                    group: group.clone(),
                    topic: it.topic,
                    partition: it.partition,
                    offset: it.offset,
                })),
                Err(error) => {
                    outcome = Err(self.failed(group, error));
                    break;
                }
            }
        }

        if !moved.is_empty() {
            output.list(&["group", "topic", "partition", "offset"], &moved, |it| {
                vec![it.group.clone(), it.topic.clone(), it.partition.to_string(), it.offset.to_string()]
            })?;
        }
        if self.dry_run && outcome.is_ok() {
            notice!("dry run: nothing was changed");
        }
        outcome
    }

    async fn positions_of_options(&self, connect: &Connect) -> Result<Positions, Failure> {
        let name = self.name.clone().unwrap_or_default();
        let to = self.to.unwrap_or_default();
        let mut topics = self.topic.clone();
        if topics.is_empty() {
            topics = match connect.client()?.consumer_groups().get(&name).await {
                Err(error) if share::is_refusal(&error) => return Err(share::seek_failure(error)),
                Err(error) if error.is(Reason::GroupNotFound) => {
                    return Err(Failure::from(error).advise("to create the group, name its topics with --topic"));
                }
                group => group?.topics,
            };
        }
        if topics.is_empty() {
            return Err(Failure::new(format!("group {name} has no offsets")).advise("name its topics with --topic"));
        }
        let in_topic = |topic: &String| match self.partition.as_slice() {
            [] => vec![GroupPosition::topic(topic, to)],
            partitions => partitions.iter().map(|index| GroupPosition::partition(topic, *index, to)).collect(),
        };
        Ok(Positions::from([(name, topics.iter().flat_map(in_topic).collect())]))
    }

    fn positions_in(&self, file: &Path) -> Result<Positions, Failure> {
        let column = if self.by_lag { Column::Lag } else { Column::Offset };
        let invalid = |why: String| Failure::new(format!("{}: {why}", file.display()));
        let rows = offsets_file::read(file, column).map_err(invalid)?;

        // If the file has only one group, its offsets are used for the group on the command line, even under another
        // name.
        let has_one_group = rows.iter().all(|row| row.group == rows[0].group);
        let mut wanted = Positions::new();
        let mut uncommitted = 0_u64;
        for Row { group, topic, partition, value } in rows {
            let group = match (&self.name, group) {
                (Some(name), group) if has_one_group || group.as_ref() == Some(name) => name.clone(),
                (Some(_), _) => continue,
                (None, Some(group)) => group,
                (None, None) => {
                    return Err(
                        invalid("it names no group".to_owned()).advise("run `quorate group seek GROUP --file …`")
                    );
                }
            };
            if !self.topic.is_empty() && !self.topic.contains(&topic) {
                continue;
            }
            match value.map(if self.by_lag { Start::Last } else { Start::Offset }) {
                Some(start) => wanted.entry(group).or_default().push(GroupPosition::partition(topic, partition, start)),
                None => uncommitted += 1,
            }
        }

        if uncommitted > 0 {
            notice!("note: skipped {} without a committed offset", counted(uncommitted, "partition"));
        }
        if wanted.is_empty() {
            return Err(invalid("it has no offsets of the selected groups and topics".to_owned()));
        }
        Ok(wanted)
    }

    fn failed(&self, group: &str, error: ClientError) -> Failure {
        if share::is_refusal(&error) {
            return share::seek_failure(error);
        }

        let has_other_offsets = error.is(Reason::OffsetOutOfRange) && self.file.is_some();
        let failure = Failure::from(error).during(format!("group {group}"));
        if has_other_offsets {
            return failure.advise("if the topic was copied from Kafka, its offsets may differ; see --by-lag");
        }
        failure
    }
}
