//! Aggregates: states folded from JSON events, and their snapshots. Requires the feature `json`.

use std::time::Duration;

use quorate_types::Reason;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Expected, Streams, Version, round_trip};
use crate::{ClientError, Message, ReceivedMessage, Retention, TopicSpec};

/// Retention of snapshots. They may expire, because the state can be rebuilt from the events.
const SNAPSHOT_RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Attributes of a snapshot: the stream's version, and [`Aggregate::SCHEMA`].
const VERSION: &str = "version";
const SCHEMA: &str = "schema";

/// A state that is computed by applying a stream's events in order.
pub trait Aggregate: Default + Serialize + DeserializeOwned {
    /// Names the state and its revision, such as `account/1`. Snapshots with another name are ignored: change it when
    /// [`apply`](Self::apply) or the fields change.
    const SCHEMA: &'static str;

    /// The type of the stream's events.
    type Event: DeserializeOwned;

    /// Applies the next event to the state.
    fn apply(&mut self, event: Self::Event);
}

impl Streams {
    /// Loads a state from its newest snapshot and the later events. Use the returned version as the expected version of
    /// the next append.
    ///
    /// # Errors
    /// As [`read`](Self::read); `INVALID_JSON` names an event that isn't an [`Aggregate::Event`]. `OFFSET_OUT_OF_RANGE`
    /// if retention may have removed events that the state needs.
    pub async fn load<A: Aggregate>(&self, key: &str) -> Result<(A, Version), ClientError> {
        if let Some((snapshot, version)) = self.newest_snapshot(key, A::SCHEMA).await?
            && let Ok(state) = snapshot.json()
        {
            match self.fold(key, state, version).await {
                // The snapshot belongs to a deleted topic with the same name.
                Err(error) if error.is(Reason::VersionNotFound) => {}
                loaded => return loaded,
            }
        }
        self.fold(key, A::default(), Version::NONE).await
    }

    /// Stores the state that a stream has at `version`, in the keyed topic `TOPIC.snapshots`. Creates that topic if it
    /// is missing. Stores nothing, and logs a warning, if loading the state and saving it again would change its JSON.
    /// Only [`snapshot_checked`](Self::snapshot_checked) notices a field that serde doesn't write.
    ///
    /// # Errors
    /// `INVALID_JSON`; `MESSAGE_TOO_LARGE`; or why the topic can't be created.
    pub async fn snapshot<A: Aggregate>(&self, key: &str, version: Version, state: &A) -> Result<(), ClientError> {
        let snapshot = Message::json(state)?;
        if let Err(doubt) = round_trip::load::<A>(&snapshot.data) {
            tracing::warn!(topic = &*self.topic, why = doubt.message(), "a snapshot is skipped");
            return Ok(());
        }
        self.store_snapshot(key, version, A::SCHEMA, snapshot).await
    }

    /// Like [`snapshot`](Self::snapshot), and compares the state with the one that would be loaded. Floats need
    /// serde_json's feature `float_roundtrip` to stay equal.
    ///
    /// # Errors
    /// As [`snapshot`](Self::snapshot); `INVALID_JSON` also if the JSON doesn't load, or the states differ.
    pub async fn snapshot_checked<A: Aggregate + PartialEq>(
        &self,
        key: &str,
        version: Version,
        state: &A,
    ) -> Result<(), ClientError> {
        let snapshot = Message::json(state)?;
        if round_trip::load::<A>(&snapshot.data)? != *state {
            return Err(round_trip::refusal::<A>("the loaded state differs, as it does if serde skips a field"));
        }
        self.store_snapshot(key, version, A::SCHEMA, snapshot).await
    }

    /// Like [`snapshot`](Self::snapshot), for a state that is no [`Aggregate`], and that the caller has encoded.
    ///
    /// # Errors
    /// `MESSAGE_TOO_LARGE`, or why the topic can't be created.
    pub async fn store_snapshot(
        &self,
        key: &str,
        version: Version,
        schema: &str,
        snapshot: Message,
    ) -> Result<(), ClientError> {
        let snapshot = snapshot.attribute(VERSION, version.to_string()).attribute(SCHEMA, schema);
        let snapshots = self.snapshots();
        if snapshots.partition(key).is_none() {
            let events = self.client.topics().get(&*self.topic).await?;
            let spec = TopicSpec {
                partitions: Some(events.partitions),
                retention: Some(Retention { age: Some(SNAPSHOT_RETENTION), ..Retention::default() }),
                ..TopicSpec::named(&*snapshots.topic)
            };
            self.client.topics().create_keyed_if_missing(spec).await?;
        }
        snapshots.append(key, Expected::Any, [snapshot]).await.map(drop)
    }

    async fn fold<A: Aggregate>(&self, key: &str, mut state: A, after: Version) -> Result<(A, Version), ClientError> {
        let version = self.visit(key, after, false, |event| event.json().map(|event| state.apply(event))).await?;
        Ok((state, version))
    }

    /// Returns the stream's newest snapshot and its version, unless it has another schema or can't be opened.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub async fn newest_snapshot(
        &self,
        key: &str,
        schema: &str,
    ) -> Result<Option<(ReceivedMessage, Version)>, ClientError> {
        // Wait for the first cluster map and check it locally. A request for a missing snapshot topic would involve the
        // metadata group in every load.
        self.client.resolve(&self.topic).await?;
        let snapshots = self.snapshots();
        if snapshots.partition(key).is_none() {
            return Ok(None);
        }
        let newest = match snapshots.last(key).await {
            Err(error) if error.is(Reason::TopicNotFound) || error.is(Reason::TopicNotKeyed) => None,
            // The snapshot can't be opened, for example because its encryption key was removed. The state is then
            // computed from the events alone.
            Err(error) if matches!(error.cause(), crate::Cause::Envelope(_)) => None,
            found => found?.0.filter(|snapshot| snapshot.attribute(SCHEMA) == Some(schema)),
        };
        let version = newest.as_ref().and_then(|snapshot| snapshot.attribute(VERSION)?.parse().ok());
        Ok(newest.zip(version))
    }

    fn snapshots(&self) -> Self {
        Self { topic: format!("{}.snapshots", self.topic).into(), ..self.clone() }
    }
}
