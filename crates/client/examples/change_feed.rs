//! A change feed that keeps two stores in sync. Each product's stream is the source of truth; a store is a directory
//! with a file per product.
//!
//! ```text
//! cargo run -p quorate-client --features json --example change_feed -- sync stores     # until Ctrl-C
//! cargo run -p quorate-client --features json --example change_feed -- change tea=5 tea=-2 tea=-9
//! ```
//! `sync` may be killed at any time: each store counts every change once. Run one `sync` per directory.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use quorate_client::{Aggregate, Client, Message, Reason, ReceivedMessage, Streams, TopicSpec};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

type Outcome = Result<(), Box<dyn std::error::Error + Send + Sync>>;

#[derive(Default, Serialize, Deserialize)]
struct Stock {
    count: i64,
    changes: u64,
}

impl Aggregate for Stock {
    const SCHEMA: &'static str = "stock/1";
    type Event = i32;

    fn apply(&mut self, change: i32) {
        self.count += i64::from(change);
        self.changes += 1;
    }
}

/// A product in a store.
#[derive(Default, Serialize, Deserialize)]
struct Row {
    stock: Stock,
    /// Offset of the last event applied to `stock`.
    offset: Option<u64>,
}

/// Changes the stock of a product. It never drops below zero, even with concurrent writers.
async fn change(streams: &Streams, product: &str, by: i32) -> Outcome {
    loop {
        let (mut stock, version) = streams.load::<Stock>(product).await?;
        stock.apply(by);
        if stock.count < 0 {
            return Err(format!("there isn't enough {product}").into());
        }
        match streams.append(product, version, [Message::json(&by)?]).await {
            Err(error) if error.is(Reason::VersionMismatch) => {}
            Ok(version) if stock.changes.is_multiple_of(10) => {
                return Ok(streams.snapshot(product, version, &stock).await?);
            }
            appended => return Ok(appended.map(drop)?),
        }
    }
}

/// Applies an event to a store, unless the store has it already.
async fn update(store: PathBuf, event: ReceivedMessage) -> Outcome {
    // The lock simulates a database transaction: after a failover, an event may be redelivered while its handler still
    // runs.
    static TRANSACTION: Mutex<()> = Mutex::const_new(());
    let _transaction = TRANSACTION.lock().await;
    let product = event.ordering_key();
    if product.is_empty() || !product.chars().all(char::is_alphanumeric) {
        return Err(format!("{product:?} can't be a file name").into());
    }
    let file = store.join(product);
    let draft = store.with_extension("draft");
    let mut row = match tokio::fs::read(&file).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Row::default(),
        read => serde_json::from_slice(&read?)?,
    };
    if row.offset < Some(event.offset) {
        row.stock.apply(event.json()?);
        row.offset = Some(event.offset);
        tokio::fs::write(&draft, serde_json::to_vec(&row)?).await?;
        tokio::fs::rename(draft, &file).await?;
        println!("{}: {}", file.display(), row.stock.count);
    }
    Ok(())
}

async fn sync(client: &Client, directory: &str, name: &str) -> Outcome {
    let store = Path::new(directory).join(name);
    let projection = client.projection(format!("stock.{name}"), "stock");
    if !store.exists() {
        projection.replay().await?;
        tokio::fs::create_dir_all(&store).await?;
    }
    Ok(projection.run_until(tokio::signal::ctrl_c(), |event| update(store.clone(), event)).await?)
}

#[tokio::main]
async fn main() -> Outcome {
    let client = Client::from_env()?;
    client.topics().create_keyed_if_missing(TopicSpec::named("stock")).await?;
    match Vec::from_iter(std::env::args().skip(1)).as_slice() {
        [command, directory] if command == "sync" => {
            tokio::try_join!(sync(&client, directory, "shop"), sync(&client, directory, "search"))?;
        }
        [command, changes @ ..] if command == "change" => {
            for text in changes {
                let (product, by) = text.split_once('=').ok_or("a change looks like tea=-2")?;
                change(&client.streams("stock"), product, by.parse()?).await?;
            }
        }
        _ => return Err("usage: change_feed sync DIRECTORY | change_feed change PRODUCT=COUNT…".into()),
    }
    Ok(())
}
