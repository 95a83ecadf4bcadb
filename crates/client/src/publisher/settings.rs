//! [`PublisherBuilder`]: how a publisher batches, buffers and gives up.

use std::time::Duration;

use quorate_types::limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, PRODUCER_WINDOW_BATCHES};
use quorate_types::{Codec, CodecChoice, NameError, ProducerId, TopicName};

use super::Publisher;
use super::lane::LaneSettings;
use super::worker::WorkerSettings;
use crate::client::Client;
use crate::error::ClientError;
use crate::routing::TopicRef;

/// The most batches in flight per partition. The broker remembers more batches than this for each producer, so it
/// recognises the retry of any of them.
const IN_FLIGHT_BATCHES: usize = 5;
const _: () = assert!(IN_FLIGHT_BATCHES < PRODUCER_WINDOW_BATCHES);

/// Builds a [`Publisher`]; from [`Client::publisher`].
#[derive(Debug, Clone)]
#[must_use = "a builder does nothing before `build`"]
pub struct PublisherBuilder {
    client: Client,
    topic: String,
    settings: Settings,
}

#[derive(Debug, Clone)]
pub(super) struct Settings {
    pub(super) batch_records: usize,
    pub(super) batch_bytes: usize,
    pub(super) linger: Duration,
    pub(super) buffer_bytes: u32,
    pub(super) delivery_timeout: Duration,
    pub(super) attempt_timeout: Duration,
    pub(super) compression: CodecChoice,
    pub(super) idempotent: bool,
    pub(super) pauses_keys: bool,
    /// The attribute whose value names the span of a message.
    pub(super) span_attribute: Option<&'static str>,
    #[cfg(feature = "envelope")]
    pub(super) sealer: Option<crate::Sealer>,
}

impl PublisherBuilder {
    pub(crate) fn new(client: Client, topic: String) -> Self {
        let settings = Settings {
            batch_records: 500,
            batch_bytes: 1_000_000,
            linger: Duration::from_millis(5),
            buffer_bytes: 64 << 20,
            delivery_timeout: Duration::from_secs(60),
            attempt_timeout: Duration::from_secs(10),
            compression: CodecChoice::WhenItPays,
            idempotent: true,
            pauses_keys: false,
            span_attribute: None,
            #[cfg(feature = "envelope")]
            sealer: None,
        };
        Self { client, topic, settings }
    }

    /// Messages in a full batch, 1 to 10,000. Default 500.
    pub fn batch_records(mut self, records: usize) -> Self {
        self.settings.batch_records = records;
        self
    }

    /// Bytes in a full batch, before compression. Default 1,000,000; a larger message travels alone.
    pub fn batch_bytes(mut self, bytes: usize) -> Self {
        self.settings.batch_bytes = bytes;
        self
    }

    /// Longest wait for a batch to fill while an earlier one of its partition is under way. Default 5 ms.
    ///
    /// If no batch of the partition is in flight, the messages that have arrived together are sent at once, so an idle
    /// publisher adds no delay. While 64 batches are in flight to a node, messages with an ordering key wait for one of
    /// those batches to end, for at most 200 times the linger time.
    pub fn linger(mut self, linger: Duration) -> Self {
        self.settings.linger = linger;
        self
    }

    /// The most bytes of messages that are accepted but have no outcome yet. At this limit, `send` waits. Default
    /// 64 MiB.
    pub fn buffer_bytes(mut self, bytes: u32) -> Self {
        self.settings.buffer_bytes = bytes;
        self
    }

    /// Every message has its outcome within this time, all retries included. Default 60 s.
    pub fn delivery_timeout(mut self, timeout: Duration) -> Self {
        self.settings.delivery_timeout = timeout;
        self
    }

    /// An attempt without any answer is repeated after this time. Default 10 s.
    pub fn attempt_timeout(mut self, timeout: Duration) -> Self {
        self.settings.attempt_timeout = timeout;
        self
    }

    /// Compresses every batch with this codec, or none with [`Compression::None`](crate::Compression::None); batches
    /// stay compressed on disk and on the way to readers. By default batches are compressed with lz4 if that saves an
    /// eighth or more.
    pub fn compression(mut self, compression: Codec) -> Self {
        self.settings.compression = compression.into();
        self
    }

    /// Whether the broker recognises repeats by producer id and sequence. Default true.
    ///
    /// Without idempotence, a batch whose outcome is unclear is not repeated: its messages are
    /// [`PublishError::Unknown`](super::PublishError::Unknown) at once. The order within a partition may also break, if
    /// a batch is refused while later batches are in flight.
    pub fn idempotent(mut self, idempotent: bool) -> Self {
        self.settings.idempotent = idempotent;
        self
    }

    /// Keeps ordering keys free of gaps. Once a message has failed, the key's buffered messages always fail with
    /// `KEY_PAUSED`. With this option, so do later ones, until [`Publisher::resume_key`]. A partition then has one
    /// batch in flight instead of five.
    pub fn pause_keys_on_failure(mut self) -> Self {
        self.settings.pauses_keys = true;
        self
    }

    /// Names the span of each message after the value of this attribute instead of the topic.
    #[cfg(feature = "bus")]
    pub(crate) fn name_spans_after(mut self, attribute: &'static str) -> Self {
        self.settings.span_attribute = Some(attribute);
        self
    }

    /// Encrypts the data of each message, and signs it if the keyring has a current signer. Takes a
    /// [`Keyring`](crate::Keyring), or a [`Sealer`](crate::Sealer) with options. Batches of encrypted messages aren't
    /// compressed. With the feature `envelope`.
    #[cfg(feature = "envelope")]
    pub fn keyring(mut self, sealer: impl Into<crate::Sealer>) -> Self {
        let sealer = sealer.into();
        if sealer.encrypts() {
            self.settings.compression = Codec::None.into();
        }
        self.settings.sealer = Some(sealer);
        self
    }

    /// Looks the topic up and starts the publisher, on the current tokio runtime.
    ///
    /// # Errors
    /// `TOPIC_NOT_FOUND`, `INVALID_SETTING`, or why no node could be asked within the client's deadline.
    pub async fn build(self) -> Result<Publisher, ClientError> {
        self.settings.check()?;
        // System topics can be read, but only the cluster publishes to them.
        let invalid = |error: NameError| ClientError::known(error.reason(), error.to_string());
        TopicName::parse(&self.topic).map_err(invalid)?;
        // Report a keyring without a current key now, instead of with every message.
        #[cfg(feature = "envelope")]
        if let Some(sealer) = &self.settings.sealer {
            sealer.seal_bytes(&self.topic, &[]).await?;
        }
        let (topic, view) = self.client.resolve(&self.topic).await?;
        Publisher::start(&self.client, topic, &view, self.settings)
    }
}

impl Settings {
    fn check(&self) -> Result<(), ClientError> {
        let wrong = |text: String| Err(ClientError::invalid_setting(text));
        if !(1..=BATCH_RECORDS_MAX).contains(&self.batch_records) {
            return wrong(format!("batch_records is {}; it must be 1 to {BATCH_RECORDS_MAX}", self.batch_records));
        }
        // Half of the hard limit leaves space for the encoding overhead of many tiny messages.
        if !(1..=BATCH_BYTES_MAX / 2).contains(&self.batch_bytes) {
            return wrong(format!("batch_bytes is {}; it must be 1 to {}", self.batch_bytes, BATCH_BYTES_MAX / 2));
        }
        if self.buffer_bytes == 0 {
            return wrong("buffer_bytes is 0; nothing could be sent".to_owned());
        }
        if self.delivery_timeout.is_zero() || self.attempt_timeout.is_zero() {
            return wrong("delivery_timeout and attempt_timeout must be longer than 0".to_owned());
        }
        Ok(())
    }

    pub(super) fn for_worker(&self, topic: TopicRef, partitions: u32) -> WorkerSettings {
        let lane = LaneSettings {
            batch_records: self.batch_records,
            batch_bytes: self.batch_bytes,
            linger: self.linger,
            in_flight: IN_FLIGHT_BATCHES,
            attempt: self.attempt_timeout,
            idempotent: self.idempotent,
            pauses_keys: self.pauses_keys,
        };
        // The random id starts at 1, because 0 means "no producer" on the wire.
        let producer = self.idempotent.then(|| ProducerId::new(fastrand::u64(1..)));
        WorkerSettings { topic, partitions, codec: self.compression, producer, lane }
    }
}
