//! The survey's driver for the Rust SDK. Its loads are those of the same names in the Go driver.

use crate::cluster::wait_for_leaders;
use crate::failure::Failure;
use crate::usage::Usage;
use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::try_join_all;
use quorate_client::{Client, Message, Request, SubscriptionSpec, TopicSpec};
use std::cell::Cell;
use std::convert::Infallible;
use std::ops::Range;
use std::str::FromStr;
use std::time::{Duration, Instant};

/// The size of all payloads together, which then repeat. It is larger than a batch, so batches don't compress.
const PAYLOAD_POOL_BYTES: usize = 4 << 20;

/// The number of keys that `get` reads.
const KEYS_READ: usize = 100;

/// How long a subscriber may take to have its last acknowledgements confirmed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

struct RustLoad {
    client: Client,
    /// The name of the topic, the subscription and the replier.
    name: String,
    count: usize,
    callers: usize,
    duration: Duration,
    payloads: Vec<Bytes>,
}

/// Runs one load, given the arguments of a driver.
///
/// # Errors
/// If a call fails, or has a wrong result.
pub async fn drive(arguments: &[String]) -> Result<(), Failure> {
    let size: usize = setting(arguments, "size")?;
    let payload = |_| std::iter::repeat_with(|| fastrand::u8(..)).take(size).collect();
    let load = RustLoad {
        client: Client::from_env()?,
        name: setting(arguments, "name")?,
        count: setting(arguments, "count")?,
        callers: setting(arguments, "callers")?,
        duration: Duration::from_secs_f64(setting(arguments, "seconds")?),
        payloads: (0..=PAYLOAD_POOL_BYTES / size.max(1)).map(payload).collect(),
    };
    match arguments.get(1).map_or("", String::as_str) {
        name @ ("publish" | "send" | "consume" | "read") => load.on_topic(name).await,
        name @ ("put" | "get" | "list") => load.on_store(name).await,
        "request" => load.request().await,
        name => Err(Failure::new(format!("the Rust driver has no load {name}"))),
    }
}

impl RustLoad {
    async fn on_topic(&self, load: &str) -> Result<(), Failure> {
        self.client.topics().create(TopicSpec::named(&self.name)).await?;
        if load == "consume" {
            self.client.subscriptions().create(SubscriptionSpec::named(&self.name, &self.name)).await?;
        }
        let publisher = self.client.publisher(&self.name).build().await?;
        let message = |number| Message::new(self.payload(number));
        if load == "publish" {
            return self.repeat(async |number| Ok(publisher.publish(message(number)).await.map(drop)?)).await;
        }

        publisher.publish(message(0)).await?;
        let send = async {
            for number in 1..self.count {
                drop(publisher.send(message(number)).await?);
            }
            expect(publisher.flush().await.published == self.count as u64, "a message wasn't published")?;
            Ok::<_, Failure>(self.count - 1)
        };
        if load == "send" {
            return measure(send).await;
        }
        send.await?;
        if load == "consume" { measure(self.consume()).await } else { measure(self.read()).await }
    }

    async fn consume(&self) -> Result<usize, Failure> {
        let mut subscriber = self.client.subscriber(&self.name).build().await?;
        let mut is_seen = vec![false; self.count];
        for _ in 0..self.count {
            let delivery = subscriber.try_next().await?.ok_or_else(|| Failure::new("the subscriber has ended"))?;
            let number = usize::try_from(delivery.message.offset).unwrap_or(usize::MAX);
            let is_new = is_seen.get_mut(number).is_some_and(|is_seen| !std::mem::replace(is_seen, true));
            expect(is_new && delivery.message.data == self.payload(number), "a message is wrong or repeated")?;
            delivery.ack_later();
        }
        subscriber.close(CLOSE_TIMEOUT).await.into_result()?;
        Ok(self.count)
    }

    async fn read(&self) -> Result<usize, Failure> {
        let mut reader = self.client.reader(&self.name).stop_at_end().build().await?;
        for number in 0..self.count {
            let message = reader.try_next().await?;
            expect(message.is_some_and(|message| message.data == self.payload(number)), "a message is wrong")?;
        }
        Ok(self.count)
    }

    async fn on_store(&self, load: &str) -> Result<(), Failure> {
        self.client.topics().create_store(TopicSpec::named(&self.name)).await?;
        wait_for_leaders(&self.client, &self.name).await?;
        let store = self.client.store(&self.name);
        let get = async |number: usize| {
            let entry = store.get(&number.to_string()).await?;
            expect(entry.is_some_and(|entry| entry.value == self.payload(number)), "a value is wrong")
        };
        match load {
            "put" => {
                self.repeat(async |number| Ok(store.put(&number.to_string(), self.payload(number)).await.map(drop)?))
                    .await?;
                get(1).await
            }
            "get" => {
                self.fill_store(0..KEYS_READ).await?;
                self.repeat(async |number| get(number % KEYS_READ).await).await
            }
            _ => {
                self.fill_store(0..self.count).await?;
                measure(async {
                    let entries: Vec<_> = store.list("").try_collect().await?;
                    let is_right = |key: &str, value| key.parse().is_ok_and(|number| self.payload(number) == value);
                    let right = entries.iter().filter(|entry| is_right(&entry.key, entry.value.clone())).count();
                    expect(right == self.count, "a value is wrong or missing").map(|()| right)
                })
                .await
            }
        }
    }

    async fn fill_store(&self, numbers: Range<usize>) -> Result<(), Failure> {
        let publisher = self.client.publisher(&self.name).build().await?;
        let messages = numbers.map(|number| Message::new(self.payload(number)).ordering_key(number.to_string()));
        for outcome in publisher.publish_all(messages).await {
            outcome?;
        }
        Ok(())
    }

    async fn request(&self) -> Result<(), Failure> {
        let replier = Client::from_env()?.replier(&self.name);
        let request = async |number| {
            let reply = self.client.request(&self.name, self.payload(number)).await?;
            expect(reply.data == self.payload(number), "a reply is wrong")
        };
        let requests = async {
            replier.ready().await;
            self.repeat(request).await
        };
        tokio::select! {
            ended = replier.run(|request: Request| async { Ok::<_, Infallible>(request.data) }) => Ok(ended?),
            outcome = requests => outcome,
        }
    }

    fn payload(&self, number: usize) -> Bytes {
        self.payloads[number % self.payloads.len()].clone()
    }

    /// Measures callers that each run one operation at a time. Operation 0 warms up.
    async fn repeat(&self, operation: impl AsyncFn(usize) -> Result<(), Failure>) -> Result<(), Failure> {
        operation(0).await?;
        let begun = Cell::new(0);
        measure(async {
            let end = Instant::now() + self.duration;
            let callers = (0..self.callers).map(|_| async {
                while Instant::now() < end {
                    begun.set(begun.get() + 1);
                    operation(begun.get()).await?;
                }
                Ok::<_, Failure>(())
            });
            try_join_all(callers).await?;
            Ok(begun.get())
        })
        .await
    }
}

/// Measures `work`, which returns its number of operations.
async fn measure(work: impl Future<Output = Result<usize, Failure>>) -> Result<(), Failure> {
    let tell = |line: &str| {
        println!("{line}");
        std::io::stdin().read_line(&mut String::new())
    };
    let cpu = || Usage::of(std::process::id().cast_signed()).map(|usage| usage.cpu.as_secs_f64());
    tell("begin")?;
    let before = cpu()?;
    let began = Instant::now();
    let operations = work.await?;
    tell(&format!("end {operations} {} {}", began.elapsed().as_secs_f64(), cpu()? - before))?;
    Ok(())
}

fn setting<T: FromStr>(arguments: &[String], name: &str) -> Result<T, Failure> {
    let value = arguments.iter().find_map(|argument| argument.strip_prefix(name)?.strip_prefix('=')?.parse().ok());
    value.ok_or_else(|| Failure::new(format!("the setting {name} is missing or malformed")))
}

fn expect(holds: bool, otherwise: &str) -> Result<(), Failure> {
    if holds { Ok(()) } else { Err(Failure::new(otherwise)) }
}
