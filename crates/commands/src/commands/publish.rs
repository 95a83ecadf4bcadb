//! `quorate pub`: publishes arguments, a file or standard input.

pub(crate) mod input;
mod outcomes;

use self::input::{Entry, Format, Input, LocatedEntry};
use self::outcomes::{Sent, send};
use crate::connect::Connect;
use crate::envelope::SealOptions;
use crate::failure::Failure;
use crate::output::{Output, shows_progress};
use crate::stop;
use crate::values::{pair, time};
use clap::{Args, ValueEnum, value_parser};
use indicatif::{ProgressBar, ProgressStyle};
use quorate_client::{ClientError, Compression, Message, Publisher, PublisherBuilder, Reason};
use quorate_model::period::parse_duration;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::mpsc;

/// Publish messages from the arguments, a file or standard input
///
/// Ends when the outcome of every message is known. An acknowledged message is on disk on a majority of its replicas.
///
/// A line is published byte for byte, except that input with a byte-order mark is converted to UTF-8, and Windows line
/// ends are removed. For binary data, use --format whole or --format json. To copy the messages of a topic, with their
/// keys and attributes: quorate read a --exit -o json | quorate pub b --format json
#[derive(Debug, Args)]
pub(crate) struct Publish {
    /// Topic to publish to
    topic: String,
    /// Messages, one per argument [default: standard input]
    #[arg(conflicts_with = "file")]
    data: Vec<String>,
    /// File to publish, split into messages by --format; `-` is standard input
    #[arg(short, long)]
    file: Option<PathBuf>,
    /// File of any size to attach to one message; `-` is standard input. The cluster needs `blobs.store`
    #[arg(long, value_name = "FILE", conflicts_with_all = ["file", "format", "key_separator", "count", "keyring"])]
    blob: Option<PathBuf>,
    /// How the input is split into messages
    #[arg(long, value_enum, default_value_t = Format::Lines)]
    format: Format,
    /// Each line is an ordering key, this separator, and the data; `\t` is a tab. Blank lines are skipped
    #[arg(long, value_name = "SEPARATOR", value_parser = separator, allow_hyphen_values = true, conflicts_with = "key")]
    key_separator: Option<String>,
    /// Skip empty lines instead of publishing empty messages
    #[arg(long)]
    skip_empty: bool,
    /// Ordering key: messages with the same key go to one partition, and are delivered in order
    #[arg(short, long)]
    key: Option<String>,
    /// Deduplication id: within the topic's window, another message with this id and key isn't stored
    #[arg(long)]
    id: Option<String>,
    /// Attribute of every message; may be repeated
    #[arg(short = 'H', long = "attribute", value_name = "KEY=VALUE", value_parser = pair)]
    attributes: Vec<(String, String)>,
    /// Publish each argument this many times
    #[arg(long, requires = "data", default_value_t = 1)]
    count: u64,
    /// Partition to publish to [default: chosen by ordering key; without a key, round robin]
    #[arg(long)]
    partition: Option<u32>,
    /// Priority from 0 to 9; subscriptions deliver the ready messages of a partition by descending priority [default:
    /// 0]
    #[arg(long, value_parser = value_parser!(u8).range(..=9))]
    priority: Option<u8>,
    /// Delay delivery to subscriptions by this time, such as 30s or 2h
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    delay: Option<Duration>,
    /// Delay delivery to subscriptions until this time, such as 2030-01-31T08:00:00Z
    #[arg(long, value_name = "TIME", value_parser = time, conflicts_with = "delay")]
    deliver_at: Option<SystemTime>,
    /// Don't deliver the message to subscriptions after this time, such as 10m
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    expire_after: Option<Duration>,
    /// Compression of batches, in transit and on disk
    #[arg(long, value_enum, default_value_t = Codec::Auto, conflicts_with = "seal")]
    compression: Codec,
    #[command(flatten)]
    envelope: SealOptions,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Codec {
    /// lz4, for batches that it makes smaller by an eighth or more
    Auto,
    None,
    Lz4,
    Zstd,
}

impl Codec {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Codec::Auto => "auto",
            Codec::None => "none",
            Codec::Lz4 => "lz4",
            Codec::Zstd => "zstd",
        }
    }

    /// Configures a publisher with this codec.
    pub(crate) fn choose(self, publisher: PublisherBuilder) -> PublisherBuilder {
        match self {
            Codec::Auto => publisher,
            Codec::None => publisher.compression(Compression::None),
            Codec::Lz4 => publisher.compression(Compression::Lz4),
            Codec::Zstd => publisher.compression(Compression::Zstd),
        }
    }
}

/// Where messages come from.
enum Source {
    Arguments(Vec<LocatedEntry>),
    Stream(Box<dyn Read + Send>),
}

impl Publish {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        if let Some(path) = &self.blob {
            let data = match &self.data[..] {
                [] => Vec::new(),
                [data] => data.clone().into_bytes(),
                _ => return Err(Failure::usage("--blob is for one message: give at most one argument as its data")),
            };
            let message = self.message(Entry { data, ..Entry::default() });
            return super::blob::publish(connect, output, &self.topic, message, path).await;
        }
        // Report wrong usage and missing files before connecting.
        let input = self.input()?;
        let progress = self.progress()?;
        let source = self.open(&input, &progress)?;
        let sealer = self.envelope.sealer()?;
        let client = connect.client()?;
        let mut publisher = self.compression.choose(client.publisher(&self.topic));
        if let Some(sealer) = sealer {
            publisher = publisher.keyring(sealer);
        }
        let publisher = publisher.delivery_timeout(connect.message_timeout()).build().await?;
        let started = Instant::now();
        let (fatal, mut failed) = mpsc::channel(1);
        let (receipts, tally) = outcomes::count(progress.clone(), fatal);
        let fed = tokio::select! {
            biased;
            Some(error) = failed.recv() => Err(self.fatal_error(error)),
            fed = self.feed(source, input, &publisher, &receipts) => fed,
            () = stop::requested()? => Err(Failure::new("stopped before the end of the input")),
        };
        drop(receipts);
        tokio::select! {
            _ = publisher.close() => {}
            () = stop::requested()? => {
                return Err(Failure::new("stopped before the outcome of every message was known"));
            }
        }
        let tally = tally.await.map_err(|error| Failure::new(error.to_string()))?;
        progress.finish_and_clear();

        let summary = tally.summary(&self.topic, started.elapsed().as_secs_f64());
        output.result(&summary, || summary.text())?;
        fed?;
        tally.into_result()
    }

    fn fatal_error(&self, error: ClientError) -> Failure {
        if !error.is(Reason::TopicNotFound) {
            return error.into();
        }
        Failure::new(format!("topic {} was deleted, or this caller has lost all rights on it", self.topic))
            .advise("messages that weren't published are counted as failed or weren't read; start the command again to publish to a new topic of that name")
    }

    fn input(&self) -> Result<Input, Failure> {
        let is_one = self.data.len() == 1 || (self.data.is_empty() && self.format == Format::Whole);
        if self.id.is_some() && !is_one {
            return Err(Failure::usage("--id is for one message: one argument, or --format whole")
                .advise("for several messages use --format json, with a \"deduplication_id\" in each"));
        }
        if self.key_separator.is_some() && self.format != Format::Lines {
            return Err(Failure::usage("--key-separator only works with --format lines"));
        }
        let key_separator = self.key_separator.clone();
        Ok(Input { format: self.format, key_separator, skip_empty: self.skip_empty })
    }

    fn open(&self, input: &Input, progress: &ProgressBar) -> Result<Source, Failure> {
        if !self.data.is_empty() {
            let found = |data: &String| {
                let place = shortened(data);
                match input.entry(data.clone().into_bytes()) {
                    Ok(entry) => Ok(LocatedEntry { place, entry }),
                    Err(error) => Err(Failure::usage(error).during(place)),
                }
            };
            return Ok(Source::Arguments(self.data.iter().map(found).collect::<Result<_, _>>()?));
        }
        Ok(Source::Stream(match self.path() {
            Some(path) => Box::new(progress.wrap_read(File::open(path).map_err(|error| self.unreadable(error))?)),
            None => Box::new(progress.wrap_read(io::stdin())),
        }))
    }

    /// Queues every message in the publisher. Fails if the input can't be read to its end.
    async fn feed(
        &self,
        source: Source,
        input: Input,
        publisher: &Publisher,
        receipts: &mpsc::Sender<Sent>,
    ) -> Result<(), Failure> {
        let enqueue = async |LocatedEntry { place, entry }: LocatedEntry| {
            let is_empty = entry.data.is_empty();
            send(publisher, receipts, self.message(entry), place, is_empty).await;
        };
        match source {
            Source::Arguments(arguments) => {
                for _ in 0..self.count {
                    for found in &arguments {
                        enqueue(found.clone()).await;
                    }
                }
            }
            Source::Stream(source) => {
                let mut messages = input.read(source);
                while let Some(found) = messages.recv().await {
                    let advice = "earlier messages were published, except those reported as failed";
                    enqueue(found.map_err(|error| self.unreadable(error).advise(advice))?).await;
                }
            }
        }
        Ok(())
    }

    /// Builds a message from an input entry. Command-line options override the entry's fields.
    fn message(&self, entry: Entry) -> Message {
        let is_given = |key: &String| self.attributes.iter().any(|(given, _)| given == key);
        let own = entry.attributes.into_iter().filter(|(key, _)| !is_given(key));
        let mut message = own.chain(self.attributes.iter().cloned()).fold(
            Message::new(entry.data)
                .ordering_key(self.key.clone().unwrap_or(entry.ordering_key))
                .priority(self.priority.unwrap_or(entry.priority)),
            |message, (key, value)| message.attribute(key, value),
        );
        if let Some(id) = self.id.clone().or(entry.deduplication_id) {
            message = message.deduplication_id(id);
        }
        if let Some(partition) = self.partition {
            message = message.partition(partition);
        }
        if let Some(time) = self.deliver_at.or(entry.deliver_at) {
            message = message.deliver_at(time);
        }
        if let Some(delay) = self.delay {
            message = message.deliver_after(delay);
        }
        if let Some(time) = entry.expire_at {
            message = message.expire_at(time);
        }
        if let Some(time) = self.expire_after {
            message = message.expire_after(time);
        }
        message
    }

    /// The file to read, or `None` for standard input.
    fn path(&self) -> Option<&Path> {
        self.file.as_deref().filter(|path| *path != Path::new("-"))
    }

    fn unreadable(&self, error: impl Display) -> Failure {
        let source = self.path().map_or_else(|| "standard input".to_owned(), |path| path.display().to_string());
        Failure::new(format!("{source}: {error}"))
    }

    /// Creates the progress bar, which is hidden without a terminal.
    fn progress(&self) -> Result<ProgressBar, Failure> {
        if !shows_progress() || !self.data.is_empty() {
            return Ok(ProgressBar::hidden());
        }
        let (bar, template) = match self.path() {
            Some(path) => {
                let length = path.metadata().map_err(|error| self.unreadable(error))?.len();
                (ProgressBar::new(length), "{msg} {wide_bar} {bytes}/{total_bytes} {bytes_per_sec}, {eta} left")
            }
            None => (ProgressBar::new_spinner(), "{spinner} {msg} {bytes} {bytes_per_sec}"),
        };
        let style = ProgressStyle::with_template(template).map_err(|error| Failure::new(error.to_string()))?;
        Ok(bar.with_style(style).with_message("publishing"))
    }
}

/// Shortens an argument for error messages.
fn shortened(data: &str) -> String {
    let start: String = data.chars().take(20).collect();
    if start == data { format!("{start:?}") } else { format!("{start:?}…") }
}

fn separator(text: &str) -> Result<String, String> {
    match text {
        "" => Err("write one or more characters".to_owned()),
        text => Ok(text.replace("\\t", "\t")),
    }
}
