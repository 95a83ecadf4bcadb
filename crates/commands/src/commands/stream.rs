//! `quorate stream`: appends to, reads and deletes the event streams of a keyed topic.

use crate::connect::Connect;
use crate::failure::Failure;
use crate::messages;
use crate::output::Output;
use crate::values::{counted, pair};
use clap::{Args, Subcommand};
use quorate_client::{Expected, Message, Version};
use std::io::{self, BufWriter, Write};

#[derive(Debug, Subcommand)]
pub(crate) enum StreamCommand {
    /// Append events, all or none, if the stream has the expected version; print the new version
    Append {
        #[command(flatten)]
        stream: Stream,
        /// Data of each event
        #[arg(required = true)]
        events: Vec<String>,
        /// Version that the stream must have, `none` for a new stream, or `any`
        #[arg(long, value_name = "VERSION")]
        expect: Expected,
        /// Attribute of each event; may be repeated
        #[arg(short = 'H', long = "attribute", value_name = "KEY=VALUE", value_parser = pair)]
        attributes: Vec<(String, String)>,
    },
    /// Print the events of a stream, the oldest first
    Read {
        #[command(flatten)]
        stream: Stream,
        /// Print only the events after this version
        #[arg(long, value_name = "VERSION", default_value_t = Version::NONE)]
        after: Version,
    },
    /// Permanently delete the events and snapshots of a stream. The stream keeps its version
    Delete {
        #[command(flatten)]
        stream: Stream,
        /// Version that the stream must have, or `any`
        #[arg(long, value_name = "VERSION", default_value = "any")]
        expect: Expected,
    },
    /// Print the version of a stream: the message id of its last event, or `none`
    Version {
        #[command(flatten)]
        stream: Stream,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Stream {
    /// Topic that was created with --keyed
    topic: String,
    /// Ordering key of the stream
    key: String,
}

impl StreamCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let (Self::Append { stream, .. }
        | Self::Read { stream, .. }
        | Self::Delete { stream, .. }
        | Self::Version { stream }) = self;
        let streams = connect.client()?.streams(&stream.topic);
        let key = &stream.key;
        let version = match self {
            Self::Append { events, expect, attributes, .. } => {
                let event = |data: &String| {
                    attributes
                        .iter()
                        .fold(Message::new(data.clone()), |event, (name, value)| event.attribute(name, value))
                };
                streams.append(key, *expect, events.iter().map(event)).await?
            }
            Self::Delete { expect, .. } => {
                let (deleted, version) = streams.delete(key, *expect).await?;
                let object = serde_json::json!({ "deleted": deleted, "version": version.to_string() });
                let text = || format!("{} deleted; the stream's version is {version}", counted(deleted, "event"));
                return output.result(&object, text);
            }
            Self::Version { .. } => streams.last(key).await?.1,
            Self::Read { after, .. } => {
                let mut out = BufWriter::new(io::stdout());
                let write = |event| messages::write_message(&mut out, &event, output.format);
                streams.for_each(key, *after, write).await?;
                return Ok(out.flush()?);
            }
        };
        output.result(&serde_json::json!({ "version": version.to_string() }), || version.to_string())
    }
}
