//! Event streams. Versions cross the boundary as text.

use pyo3::prelude::*;
use quorate_client::{ClientError, Expected, ReceivedMessage};

use crate::call::Call;
use crate::client::{Client, Link};
use crate::envelope::{Opener, Sealer};
use crate::message::{Outgoing, Received};

#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct Streams {
    link: Link,
    topic: String,
    keys: Option<(quorate_client::Sealer, quorate_client::Opener)>,
}

impl Streams {
    fn call<T, F>(&self, work: impl FnOnce(quorate_client::Streams) -> F) -> PyResult<Call>
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        F: Future<Output = Result<T, ClientError>> + Send + 'static,
    {
        let mut streams = self.link.client()?.streams(&self.topic);
        if let Some((sealer, opener)) = self.keys.clone() {
            streams = streams.keyring(sealer, opener);
        }
        let work = Box::pin(work(streams));
        Ok(self.link.call(async move { Ok(work.await?) }))
    }
}

fn received(events: Vec<ReceivedMessage>) -> Vec<Received> {
    events.into_iter().map(Received::from).collect()
}

#[pymethods]
impl Streams {
    #[new]
    fn new(client: &Client, topic: String, keys: Option<(Py<Sealer>, Py<Opener>)>) -> Self {
        let keys = keys.map(|(sealer, opener)| (sealer.get().inner.clone(), opener.get().inner.clone()));
        Self { link: client.link.clone(), topic, keys }
    }

    fn append(&self, key: String, expected: String, events: Vec<Outgoing>) -> PyResult<Call> {
        let events: Vec<_> = events.into_iter().map(|event| event.0).collect();
        self.call(async move |streams| {
            Ok(streams.append(&key, expected.parse::<Expected>()?, events).await?.to_string())
        })
    }

    fn read(&self, key: String, after: String) -> PyResult<Call> {
        self.call(async move |streams| {
            let (events, version) = streams.read(&key, after.parse()?).await?;
            Ok((received(events), version.to_string()))
        })
    }

    fn read_page(&self, key: String, after: String) -> PyResult<Call> {
        self.call(async move |streams| {
            let (events, version, has_more) = streams.read_page(&key, after.parse()?).await?;
            Ok((received(events), version.to_string(), has_more))
        })
    }

    fn last(&self, key: String) -> PyResult<Call> {
        self.call(async move |streams| {
            let (event, version) = streams.last(&key).await?;
            Ok((event.map(Received::from), version.to_string()))
        })
    }

    fn newest_snapshot(&self, key: String, schema: String) -> PyResult<Call> {
        self.call(async move |streams| {
            let newest = streams.newest_snapshot(&key, &schema).await?;
            Ok(newest.map(|(snapshot, version)| (Vec::from(snapshot.data), version.to_string())))
        })
    }

    fn store_snapshot(&self, key: String, version: String, schema: String, state: Outgoing) -> PyResult<Call> {
        self.call(async move |streams| streams.store_snapshot(&key, version.parse()?, &schema, state.0).await)
    }

    fn delete(&self, key: String, expected: String) -> PyResult<Call> {
        self.call(async move |streams| Ok(streams.delete(&key, expected.parse::<Expected>()?).await?.0))
    }
}
