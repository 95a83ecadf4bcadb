//! `harness scenario`: the scenarios' program for the Rust SDK. `sdks/scenarios/README.md` describes its roles.

mod billing;
mod call;
mod saga;
mod workers;

use std::error::Error;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use futures::StreamExt as _;
use quorate_client::{Client, Keyring, Message, Opener, Sealer};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tracing::Level;

use crate::print_line;

type Outcome<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

/// Takes part in a scenario that all SDKs run, at the cluster in `QUORATE_SERVER`.
#[derive(Debug, Subcommand)]
pub(crate) enum Role {
    /// Publishes each line `KEY DATA` of the input.
    Publish { topic: String, keyring: Option<PathBuf> },
    /// Follows a topic.
    Read { topic: String, keyring: Option<PathBuf> },
    /// Handles messages until SIGTERM.
    Work { subscription: String, concurrency: usize, limit_seconds: Option<u64> },
    /// Publishes a blob.
    Upload { topic: String, file: PathBuf },
    /// Prints a blob.
    Download { message_id: String },
    /// Does and undoes a step of sagas until SIGTERM.
    Saga { action: String, previous: Option<String> },
    /// Runs a request, a task and a saga's action of a bus until SIGTERM.
    Serve { bus: String },
    /// Runs a task with a result until SIGTERM.
    Bill { task: String },
    /// Makes one call for each line of the input.
    Call { timeout_seconds: u64 },
}

impl Role {
    pub(crate) fn run(&self) -> Outcome {
        tracing_subscriber::fmt().with_max_level(Level::WARN).with_ansi(false).with_writer(io::stderr).try_init()?;
        // This future has the main thread to itself, so it may block on standard input and output.
        Runtime::new()?.block_on(async {
            let client = Client::from_env;
            match self {
                Self::Publish { topic, keyring } => {
                    publish(&client()?, topic, keyring.as_ref().map(Keyring::open).transpose()?).await
                }
                Self::Read { topic, keyring } => {
                    read(&client()?, topic, keyring.as_ref().map(Keyring::open).transpose()?).await
                }
                Self::Work { subscription, concurrency, limit_seconds } => {
                    workers::work(&client()?, subscription, *concurrency, limit_seconds.map(Duration::from_secs)).await
                }
                Self::Upload { topic, file } => {
                    let stored = client()?.blobs().publish_file(topic, Message::new(""), file).await?;
                    Ok(print_line(stored.published.message_id)?)
                }
                Self::Download { message_id } => download(&client()?, message_id).await,
                Self::Saga { action, previous } => saga::work(client()?, action, previous.as_deref()).await,
                Self::Serve { bus } => workers::serve(client()?, bus).await,
                Self::Bill { task } => billing::work(client()?, task).await,
                Self::Call { timeout_seconds } => call::answer_lines(Duration::from_secs(*timeout_seconds)).await,
            }
        })
    }
}

async fn publish(client: &Client, topic: &str, keyring: Option<Keyring>) -> Outcome {
    let mut publisher = client.publisher(topic);
    if let Some(keyring) = keyring {
        publisher = publisher.keyring(Sealer::new(keyring).compress());
    }
    let publisher = publisher.build().await?;
    let mut unconfirmed = JoinSet::<Outcome>::new();
    for line in io::stdin().lines() {
        let line = line?;
        let (key, data) = line.split_once(' ').ok_or("a line must be `KEY DATA`")?;
        let data = data.to_owned();
        let receipt = publisher.send(Message::new(data.clone()).ordering_key(key)).await?;
        unconfirmed.spawn(async move {
            let id = receipt.await?.message_id;
            Ok(print_line(format!("{data} {id}"))?)
        });
    }
    unconfirmed.join_all().await.into_iter().collect()
}

async fn read(client: &Client, topic: &str, keyring: Option<Keyring>) -> Outcome {
    let reader = client.reader(topic);
    let mut items = match keyring {
        Some(keyring) => {
            let reader = reader.keyring(Opener::new(keyring).signed()).build().await?;
            reader.map(|item| item.map(|message| message.data.clone())).left_stream()
        }
        None => reader.build().await?.map(|item| item.map(|message| message.data)).right_stream(),
    };
    while let Some(item) = items.next().await {
        match item {
            Ok(data) => print_line(String::from_utf8_lossy(&data))?,
            Err(error) => print_line(error.reason())?,
        }
    }
    Ok(())
}

async fn download(client: &Client, message_id: &str) -> Outcome {
    let mut blob = client.blobs().read(message_id);
    while let Some(chunk) = blob.next_chunk().await? {
        io::stdout().write_all(&chunk)?;
    }
    Ok(io::stdout().flush()?)
}
