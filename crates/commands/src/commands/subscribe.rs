//! `quorate sub`: consumes messages of a subscription, prints them, and acks or nacks them.

use crate::connect::Connect;
use crate::envelope::{OpenOptions, Rejections};
use crate::failure::Failure;
use crate::messages;
use crate::output::{Format, Output};
use crate::{pipe, stop};
use clap::{Args, value_parser};
use futures::StreamExt;
use quorate_client::{
    Client, ClientError, Delivery, MessageId, Opener, Subscriber, SubscriptionNumbers, SubscriptionPartitionStatus,
    Unopened,
};
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

/// Idle time after which buffered output is flushed.
const FLUSH_AFTER: Duration = Duration::from_millis(5);

/// Buffered output is flushed at this many messages or bytes.
const FLUSH_MESSAGES: usize = 100;
const FLUSH_BYTES: usize = 64 << 10;

/// The first messages, up to this many, are written to a pipe one by one, each after the previous one was read. A
/// reader such as `head` may exit early, and messages that it didn't read must not be acknowledged.
const ONE_BY_ONE: u64 = 1_000;

/// Idle time after which `--exit` ends the command.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Longest wait for acknowledgements to be confirmed at the end, unless --timeout is shorter.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Consume messages of a subscription, and acknowledge them
///
/// The command waits for new messages until it is stopped. It then releases messages that it has fetched and not
/// printed to other subscribers; that doesn't count as a delivery attempt. With --keyring, a message
/// that can't be opened is nacked, with the reason as its error.
#[derive(Debug, Args)]
pub(crate) struct Subscribe {
    /// Subscription to consume
    subscription: String,
    /// Return each message for redelivery instead of acknowledging it, with REASON as the error
    #[arg(long, value_name = "REASON", num_args = 0..=1, default_missing_value = "", conflicts_with = "no_ack")]
    nack: Option<String>,
    /// With --nack: move each message to the dead-letter topic at once, if the subscription has one
    #[arg(long, requires = "nack")]
    dead_letter: bool,
    /// Print messages without acknowledging them; they are redelivered when the command ends, and the attempt doesn't
    /// count
    #[arg(long)]
    no_ack: bool,
    /// Maximum number of messages; exit after that many
    #[arg(short, long)]
    count: Option<u64>,
    /// Exit when no message has arrived for a second
    #[arg(short, long)]
    exit: bool,
    /// Maximum number of messages that are fetched and not yet acknowledged. With 1, slow consumers share the work
    /// evenly
    #[arg(long, value_name = "COUNT", default_value_t = 1_000, value_parser = value_parser!(u32).range(1..=100_000))]
    prefetch: u32,
    #[command(flatten)]
    envelope: OpenOptions,
}

/// Messages that were received and aren't acked or nacked yet.
#[derive(Default)]
struct UnsettledMessages {
    /// The output that hasn't been written yet.
    text: Vec<u8>,
    /// The messages in `text`. They are acknowledged or nacked once it is written.
    printed: Vec<Delivery>,
    /// The reason of `--nack`.
    nack: Option<String>,
    dead_letter: bool,
    /// The messages that are neither acknowledged nor nacked, as with `--no-ack`. They are released at the end.
    kept: Vec<Delivery>,
    /// Whether standard output is a pipe.
    is_pipe: bool,
    /// The number of messages that the pipe's reader has read.
    read: u64,
    has_acknowledged: bool,
    rejections: Rejections,
    /// With `--exit`: the messages that couldn't be opened, so that their redeliveries are recognised.
    rejected: BTreeSet<MessageId>,
}

impl Subscribe {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let opener = self.envelope.opener()?;
        let client = connect.client()?;
        let builder = client.subscriber(&self.subscription).patience(connect.timeout());
        let mut subscriber = match builder.outstanding_messages(self.prefetch()).build().await {
            Err(error)
                if error.is(quorate_client::Reason::SubscriptionNotFound)
                    && client.topics().get(&self.subscription).await.is_ok() =>
            {
                let topic = &self.subscription;
                return Err(Failure::from(error).advise(format!(
                    "{topic} is a topic: `quorate read {topic}` prints its messages, and `quorate subscription create \
                     NAME --topic {topic}` subscribes to it"
                )));
            }
            built => built?,
        };

        let stopped = stop::requested()?;
        let quiet = IdleCheck { client, subscription: &self.subscription, time_limit: connect.timeout() };
        let mut taken =
            UnsettledMessages { is_pipe: pipe::is_output(), nack: self.nack.clone(), ..UnsettledMessages::default() };
        taken.dead_letter = self.dead_letter;
        let ended = tokio::select! {
            ended = self.print(&mut subscriber, &mut taken, &quiet, opener, output.format) => ended,
            () = stopped => Ok(()),
        };

        taken.printed.into_iter().chain(taken.kept).for_each(Delivery::release);
        let closed = subscriber.close(CLOSE_TIMEOUT.min(connect.timeout())).await.into_result();
        ended?;
        match closed {
            Err(error) if taken.has_acknowledged => {
                Err(Failure::new(format!("acknowledgements weren't confirmed: {}", error.message()))
                    .advise("printed messages may be redelivered; see `quorate cluster health`"))
            }
            _ => taken.rejections.into_result(),
        }
    }

    /// Limits the prefetch to `--count`, so that further messages go to other subscribers.
    fn prefetch(&self) -> u32 {
        self.count.map_or(self.prefetch, |count| u32::try_from(count).unwrap_or(u32::MAX).min(self.prefetch))
    }

    async fn print(
        &self,
        subscriber: &mut Subscriber,
        taken: &mut UnsettledMessages,
        quiet: &IdleCheck<'_>,
        opener: Option<Opener>,
        format: Format,
    ) -> Result<(), Failure> {
        let flush_messages = usize::try_from(self.prefetch()).unwrap_or(usize::MAX).min(FLUSH_MESSAGES);
        let mut left = self.count.unwrap_or(u64::MAX);
        while left > 0 {
            let next = match timeout(FLUSH_AFTER, subscriber.next()).await {
                Ok(next) => next,
                Err(_) => {
                    taken.flush().await?;
                    if self.exit { quiet.next(subscriber).await? } else { subscriber.next().await }
                }
            };
            let Some(next) = next else { break };
            let delivery = match next {
                Ok(delivery) => delivery,
                Err(error) => {
                    taken.flush().await?;
                    return Err(error.into());
                }
            };
            left -= 1;

            let opened = match &opener {
                Some(opener) => opener.open_delivery(delivery).await,
                None => Ok(delivery),
            };
            let delivery = match opened {
                Ok(delivery) => delivery,
                Err(unopened) => {
                    self.reject(unopened, taken).await?;
                    continue;
                }
            };

            messages::write_delivery(&mut taken.text, &delivery, format)?;
            if self.no_ack {
                taken.kept.push(delivery)
            } else {
                taken.printed.push(delivery)
            }
            let is_one_by_one = taken.is_pipe && taken.read < ONE_BY_ONE;
            if is_one_by_one || taken.printed.len() >= flush_messages || taken.text.len() >= FLUSH_BYTES {
                taken.flush().await?;
            }
        }
        taken.flush().await
    }

    /// Reports a message that can't be opened, and nacks it.
    async fn reject(&self, unopened: Unopened, taken: &mut UnsettledMessages) -> Result<(), Failure> {
        let error = unopened.error().clone();
        let delivery = unopened.into_delivery();
        // With `--exit`, a message that is redelivered is held and not nacked again, because its endless redeliveries
        // would prevent the exit.
        let is_repeated = self.exit && !taken.rejected.insert(delivery.message.message_id);
        if !is_repeated {
            taken.rejections.report(&delivery.message, &error);
        }
        if is_repeated || self.no_ack {
            taken.kept.push(delivery);
            return Ok(());
        }
        // Acknowledge earlier messages first: a nack revokes the later ones of its ordering key.
        taken.flush().await?;
        delivery.nack(error.to_string()).await?;
        Ok(())
    }
}

/// Distinguishes an empty subscription from an unavailable one, for `--exit`.
struct IdleCheck<'a> {
    client: Client,
    subscription: &'a str,
    time_limit: Duration,
}

impl IdleCheck<'_> {
    /// The next message, or `None` if none has arrived for a second although every partition delivers.
    async fn next(&self, subscriber: &mut Subscriber) -> Result<Option<Result<Delivery, ClientError>>, Failure> {
        let deadline = Instant::now() + self.time_limit;
        let mut is_served = false;
        loop {
            if let Ok(next) = timeout(IDLE_TIMEOUT, subscriber.next()).await {
                return Ok(next);
            }
            let was_served = is_served;
            let partitions = self.client.subscriptions().get(self.subscription).await?.partition_status;
            let unserved: Vec<String> =
                partitions.iter().filter(|it| !is_delivering(it)).map(|it| it.partition.to_string()).collect();
            is_served = unserved.is_empty();
            // If every partition has a leader but messages are ready, wait for one more round before ending, because a
            // newly elected leader needs a moment until it delivers.
            if is_served && (was_served || !partitions.iter().any(has_ready)) {
                return Ok(timeout(FLUSH_AFTER, subscriber.next()).await.unwrap_or_default());
            }
            if !is_served && Instant::now() >= deadline {
                let name = self.subscription;
                let unserved = unserved.join(", ");
                let why = format!("subscription {name:?}: no leader delivers from partitions {unserved}");
                return Err(Failure::new(why).advise("see `quorate cluster health`, then try again"));
            }
        }
    }
}

/// Whether the partition's leader has a connected subscriber.
fn is_delivering(partition: &SubscriptionPartitionStatus) -> bool {
    partition.numbers.as_ref().is_some_and(|numbers| numbers.subscribers > 0)
}

/// Whether the partition has messages that could be delivered now.
fn has_ready(partition: &SubscriptionPartitionStatus) -> bool {
    let taken = |numbers: &SubscriptionNumbers| numbers.in_flight_messages + numbers.delayed_messages;
    partition.numbers.as_ref().is_some_and(|numbers| numbers.backlog_messages > taken(numbers))
}

impl UnsettledMessages {
    /// Writes the output, then acks or nacks its messages.
    async fn flush(&mut self) -> Result<(), Failure> {
        let text = std::mem::take(&mut self.text);
        // Write on another thread: the reader of the output may be slow, and the command must still be able to stop.
        let written = spawn_blocking(move || {
            let mut out = io::stdout().lock();
            out.write_all(&text)?;
            out.flush()
        });
        written.await.map_err(io::Error::other)??;
        if self.is_pipe {
            pipe::wait_until_read().await?;
            self.read += self.printed.len().max(1) as u64;
        }
        self.has_acknowledged |= self.nack.is_none() && !self.printed.is_empty();
        for delivery in self.printed.drain(..) {
            match &self.nack {
                Some(reason) if self.dead_letter => _ = delivery.dead_letter(reason).await?,
                Some(reason) => _ = delivery.nack(reason).await?,
                None => delivery.ack_later(),
            }
        }
        Ok(())
    }
}
