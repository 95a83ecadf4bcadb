//! The messages of `quorate transaction commit` and `hold`.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use clap::Args;
use quorate_client::{Message, Transaction};

use crate::commands::publish::input::{Format, Input};
use crate::failure::Failure;

#[derive(Debug, Args)]
pub(super) struct Messages {
    /// Topic that gets every message, or every line of the input; may be repeated
    #[arg(long, value_name = "TOPIC")]
    pub(super) to: Vec<String>,
    /// Message for the topics of --to, in place of the input; may be repeated
    #[arg(short = 'm', long = "message", value_name = "DATA", requires = "to", conflicts_with = "file")]
    pub(super) messages: Vec<String>,
    /// Input: a JSON object for each message, or with --to, a line for each. `-` is standard input
    #[arg(short, long, default_value = "-")]
    file: PathBuf,
}

impl Messages {
    /// Adds all messages to a transaction; returns how many there are.
    pub(super) async fn add_to(&self, transaction: &mut Transaction) -> Result<u64, Failure> {
        let mut count = 0;
        let mut publish = |topic: &str, message: Message| {
            transaction.publish(topic, message);
            count += 1;
        };
        if !self.messages.is_empty() {
            for topic in &self.to {
                self.messages.iter().for_each(|data| publish(topic, Message::new(data.clone())));
            }
            return Ok(count);
        }
        let input =
            if self.to.is_empty() { Input { format: Format::Json, ..Input::default() } } else { Input::default() };
        let mut found = input.read(self.open()?);
        while let Some(next) = found.recv().await {
            let next = next.map_err(|error| self.error(&error).advise("nothing was published"))?;
            if !self.to.is_empty() {
                self.to.iter().for_each(|topic| publish(topic, Message::new(next.entry.data.clone())));
            } else if let Some(topic) = next.entry.topic.clone() {
                publish(&topic, next.entry.into());
            } else {
                return Err(self.error(&format!("{}: the message has no \"topic\"", next.place)));
            }
        }
        Ok(count)
    }

    pub(super) fn open(&self) -> Result<Box<dyn Read + Send>, Failure> {
        if self.file == Path::new("-") {
            return Ok(Box::new(io::stdin()));
        }
        let failed = |error: io::Error| self.error(&error.to_string()).advise("name a file, or use --to and --message");
        Ok(Box::new(File::open(&self.file).map_err(failed)?))
    }

    /// Returns an error about the input, with its name.
    pub(super) fn error(&self, error: &str) -> Failure {
        let source = if self.file == Path::new("-") { "standard input".into() } else { self.file.to_string_lossy() };
        Failure::new(format!("{source}: {error}"))
    }
}
