//! Transactions and half messages.

use std::sync::Arc;

use pyo3::prelude::*;
use quorate_client::Hold;
use tokio::sync::Mutex;

use crate::call::Call;
use crate::client::{Client, Link};
use crate::delivery::Delivery;
use crate::duration;
use crate::error::Failure;
use crate::message::Outgoing;
use crate::runtime::PerProcess;

/// A complete transaction, which Python makes for the first attempt to commit or hold it.
#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct Transaction {
    link: Link,
    inner: PerProcess<Mutex<quorate_client::Transaction>>,
}

impl Transaction {
    fn inner(&self) -> Result<Arc<Mutex<quorate_client::Transaction>>, Failure> {
        self.inner.get().ok_or_else(|| Failure::closed("the transaction was sent by the parent process"))
    }
}

#[pymethods]
impl Transaction {
    #[new]
    fn new(
        client: &Client,
        id: Option<String>,
        messages: Vec<(String, Outgoing)>,
        deliveries: Vec<Py<Delivery>>,
    ) -> PyResult<Self> {
        let mut transaction = client.link.client()?.transaction();
        if let Some(id) = id {
            transaction = transaction.with_id(id);
        }
        for (topic, message) in messages {
            transaction.publish(topic, message.0);
        }
        for delivery in deliveries {
            let added = delivery.get().with_unsettled(|delivery| transaction.ack_borrowed(delivery));
            added.ok_or_else(|| Failure::known("DELIVERY_LOST", "a delivery of the transaction is already settled"))?;
        }
        let inner = PerProcess::new();
        inner.get_or_init(|| Mutex::new(transaction));
        Ok(Self { link: client.link.clone(), inner })
    }

    fn commit(&self) -> PyResult<Call> {
        let inner = self.inner()?;
        Ok(self.link.call(async move {
            let committed = inner.lock().await.commit().await?;
            Ok((committed.message_ids, committed.pending, committed.duplicate))
        }))
    }

    fn hold(&self, check_topic: Option<String>, check_after: Option<f64>, expire_after: Option<f64>) -> PyResult<Call> {
        let inner = self.inner()?;
        let check_after = check_after.map(|seconds| duration("check_after", seconds)).transpose()?;
        let expire_after = expire_after.map(|seconds| duration("expire_after", seconds)).transpose()?;
        let hold = Hold { check_topic, check_after, expire_after };
        Ok(self.link.call(async move { Ok(inner.lock().await.hold(hold).await?.handle().to_owned()) }))
    }
}

#[pyfunction]
pub(crate) fn decide(client: &Client, handle: String, publish: bool) -> PyResult<Call> {
    client.link.with_client(async move |client| {
        let half = client.half_message(handle);
        let decided = if publish { half.publish().await } else { half.discard().await };
        Ok(decided.map(drop)?)
    })
}
