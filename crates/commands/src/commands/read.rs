//! `quorate read`: prints messages of a topic, without changing any state on the server.

use crate::connect::Connect;
use crate::envelope::{OpenOptions, Rejections};
use crate::failure::Failure;
use crate::messages;
use crate::output::{Format, Output};
use crate::values::position;
use clap::Args;
use futures::StreamExt;
use quorate_client::{Opener, Reader, Start};
use std::io::{self, BufWriter, Write};
use std::time::Duration;
use tokio::time::timeout;

/// Idle time after which buffered output is flushed.
const FLUSH_AFTER: Duration = Duration::from_millis(5);

/// Read messages of a topic without acknowledging anything
///
/// Messages are in order within each partition. Without --exit the command waits for new messages until it is stopped.
#[derive(Debug, Args)]
pub(crate) struct Read {
    /// Topic to read
    topic: String,
    /// Partition to read; may be repeated [default: all]
    #[arg(short, long)]
    partition: Vec<u32>,
    /// Position to start from: `earliest`, `latest`, an offset, or a time such as 2026-01-31T12:00:00Z or `2h ago`
    /// [default: latest; with --exit earliest]
    #[arg(long, value_name = "POSITION", default_value = "latest", default_value_if("exit", "true", "earliest"),
          hide_default_value = true,
          value_parser = position, allow_hyphen_values = true)]
    from: Start,
    /// Start with the last COUNT messages of each partition
    #[arg(long, value_name = "COUNT", conflicts_with = "from")]
    last: Option<u64>,
    /// Print only messages that match this CEL expression, such as 'attributes["region"] == "eu"'
    #[arg(long, value_name = "EXPRESSION", hide_default_value = true, default_value = "")]
    filter: String,
    /// Exit after the messages that are in the topic now, instead of waiting for new ones
    #[arg(short, long)]
    exit: bool,
    /// Read from followers to spare the leaders: only committed messages, but the newest may be missing
    #[arg(long)]
    from_follower: bool,
    /// Maximum number of messages; exit after that many
    #[arg(short, long)]
    count: Option<u64>,
    #[command(flatten)]
    envelope: OpenOptions,
}

impl Read {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let start = self.last.map_or(self.from, Start::Last);
        let opener = self.envelope.opener()?;
        let client = connect.client()?;
        let mut builder = client.reader(&self.topic).from(start).patience(connect.timeout()).filter(&self.filter);
        for partition in &self.partition {
            builder = builder.partition(*partition, start);
        }
        if self.from_follower {
            builder = builder.from_follower();
        }
        if self.exit {
            builder = builder.stop_at_end();
        }
        self.print(builder.build().await?, opener, output.format).await
    }

    async fn print(&self, mut reader: Reader, opener: Option<Opener>, format: Format) -> Result<(), Failure> {
        let mut rejections = Rejections::default();
        let mut out = BufWriter::with_capacity(1 << 16, io::stdout());
        let mut left = self.count.unwrap_or(u64::MAX);
        while left > 0 {
            let next = match timeout(FLUSH_AFTER, reader.next()).await {
                Ok(next) => next,
                Err(_) => {
                    out.flush()?;
                    reader.next().await
                }
            };
            match next {
                None => break,
                Some(Ok(message)) => match &opener {
                    None => messages::write_message(&mut out, &message, format)?,
                    Some(opener) => match opener.open(&message).await {
                        Ok(opened) => messages::write_message(&mut out, &opened, format)?,
                        Err(error) => rejections.report(&message, &error),
                    },
                },
                Some(Err(error)) => {
                    out.flush()?;
                    return Err(error.into());
                }
            }
            left -= 1;
        }
        out.flush()?;
        rejections.into_result()
    }
}
