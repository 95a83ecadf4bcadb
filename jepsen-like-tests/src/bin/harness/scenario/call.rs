//! The role `call`.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use futures::TryStreamExt as _;
use quorate_client::{
    Aggregate, Bus, BusOptions, BusSettings, Client, ClientBuilder, ClientError, Delivery, Expected, Message,
    RetrySettings, Start, SubmitOptions, step,
};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::Outcome;
use super::billing::{Invoice, Purchase};
use crate::print_line;

const STREAM: &str = "key";

pub(super) async fn answer_lines(timeout: Duration) -> Outcome {
    // The timeout of an attempt is also that of the bus's requests.
    let retry = RetrySettings { total: timeout, attempt: timeout, ..RetrySettings::default() };
    let client = ClientBuilder::from_env()?.retry(retry).build()?;
    let mut caller = Caller { client, timeout, buses: BTreeMap::new() };
    for line in io::stdin().lines() {
        match caller.call(&line?.split(' ').collect::<Vec<_>>()).await {
            Ok(result) => print_line(format!("ok {result}").trim_end())?,
            Err(error) => print_line(format!("error {}", error.downcast::<ClientError>()?.reason()))?,
        }
    }
    Ok(())
}

struct Caller {
    client: Client,
    timeout: Duration,
    buses: BTreeMap<String, Bus>,
}

impl Caller {
    /// Returns the result to print, which may be empty.
    async fn call(&mut self, words: &[&str]) -> Outcome<String> {
        let client = &self.client;
        let timeout = self.timeout;
        let message = |data: &str| Message::new(data.to_owned());

        match *words {
            ["get", topic] => _ = client.topics().get(topic).await?,
            ["delete", topic] => _ = client.topics().delete(topic).await?,
            ["publish", topic, data] => {
                let publisher = client.publisher(topic).delivery_timeout(timeout).build().await?;
                publisher.publish(message(data)).await.map_err(|error| error.error().clone())?;
            }
            ["commit", topic, data] => {
                let mut transaction = client.transaction();
                transaction.publish(topic, message(data));
                transaction.commit().await?;
            }
            ["append", topic, data] => _ = client.streams(topic).append(STREAM, Expected::Any, [message(data)]).await?,
            ["snapshot", topic, number] => {
                let streams = client.streams(topic);
                let (_, version) = streams.last(STREAM).await?;
                streams.snapshot_checked(STREAM, version, &State { number: number.parse()? }).await?;
            }
            ["resume", topic, offset] => {
                let reader = client.reader(topic).from(Start::Latest).resume_from([(0, offset.parse()?)]);
                let messages: Vec<_> = reader.patience(timeout).stop_at_end().build().await?.try_collect().await?;
                return Ok(messages.len().to_string());
            }
            ["fetch", subscription, count] => {
                let mut subscriber = client.subscriber(subscription).patience(timeout).build().await?;
                let settled = Delivery::ack_all(subscriber.fetch(count.parse()?, timeout).await?).await?;
                subscriber.close(timeout).await;
                return Ok(settled.len().to_string());
            }
            _ => return self.call_bus(words).await,
        }
        Ok(String::new())
    }

    async fn call_bus(&mut self, words: &[&str]) -> Outcome<String> {
        match *words {
            ["request", bus, data] => Ok(self.bus(bus).await?.send_request("echo", data).await?),
            ["submit", bus, data] => {
                let options = SubmitOptions::default().deduplication_id(data).key(data);
                Ok(self.bus(bus).await?.submit("job", data, options).await?.to_string())
            }
            ["start", bus, id] => {
                let bus = self.bus(bus).await?;
                bus.start_saga(&bus.create_saga("scenario", [step("step")])?, id, id).await?;
                Ok(String::new())
            }
            ["buy", task, items, gate] => {
                let task = self.bus("shop").await?.task::<Purchase, Invoice>(task);
                let purchase = Purchase { items: items.parse()?, gate: gate.into() };
                let submitted = task.submit_with(&purchase, SubmitOptions::default().deduplication_id(items)).await?;
                Ok(format!("{} {}", submitted.id(), submitted.duplicate()))
            }
            ["invoice", task, id] => {
                let task = self.bus("shop").await?.task::<Purchase, Invoice>(task);
                let invoice = task.handle(id.parse()?).result(self.timeout).await?;
                Ok(format!("{} {}", invoice.cents, invoice.issuer))
            }
            _ => Err(format!("{words:?} isn't a call").into()),
        }
    }

    async fn bus(&mut self, name: &str) -> Result<&Bus, ClientError> {
        if !self.buses.contains_key(name) {
            let options = BusOptions::default().delivery_timeout(self.timeout);
            let bus = Bus::open_with_options(self.client.clone(), name, "scenario", BusSettings::default(), options);
            self.buses.insert(name.to_owned(), bus.await?);
        }
        Ok(&self.buses[name])
    }
}

/// A state that loads as it was saved only with the number 0.
#[derive(Default, PartialEq, Serialize, Deserialize)]
struct State {
    #[serde(skip)]
    number: u64,
}

impl Aggregate for State {
    const SCHEMA: &'static str = "scenario/1";
    type Event = IgnoredAny;

    fn apply(&mut self, _: IgnoredAny) {}
}
