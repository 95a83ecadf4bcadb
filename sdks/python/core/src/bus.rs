//! The bus: its requests, events, tasks and sagas, whose JSON Python encodes and decodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use prost::Message as _;
use pyo3::prelude::*;
use quorate_client::{BusOptions, BusSettings, ClientError, HandlerOptions, Published, Saga, SagaQuery, SagaStep};
use quorate_proto::v1 as pb;
use quorate_types::TopicName;

use crate::bus_handlers::{Backoff, Options, raw_handler};
use crate::call::Call;
use crate::client::{Client, Link};
use crate::duration;
use crate::error::Failure;
use crate::handlers::Handler;
use crate::message::Outgoing;
use crate::message_status::within;
use crate::requests::{self, Attributes};
use crate::runtime::PerProcess;

#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct Bus {
    link: Link,
    name: String,
    service: String,
    settings: BusSettings,
    options: BusOptions,
    /// Closing drops the Rust bus, which would keep the client's connections open.
    bus: PerProcess<quorate_client::Bus>,
    is_stopped: AtomicBool,
}

/// The arguments of `client.bus`.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Settings {
    concurrency: u32,
    attempts: u32,
    retry: Backoff,
    partitions: u32,
    shutdown_timeout: f64,
    start_timeout: f64,
    publish_timeout: f64,
    result_retention: Option<f64>,
}

/// A saga's name, steps and deadline. A step has an action, a compensation, attempts and a timeout.
#[derive(FromPyObject)]
struct Definition(String, Vec<(String, Option<String>, u32, f64)>, Option<f64>);

impl Definition {
    fn build(self, new: impl FnOnce(&str, Vec<SagaStep>) -> Result<Saga, ClientError>) -> Result<Saga, Failure> {
        let Self(name, fields, deadline) = self;
        let mut steps = Vec::new();
        for (action, compensation, attempts, timeout) in fields {
            let step = quorate_client::step(action).attempts(attempts).timeout(duration("timeout", timeout)?);
            steps.push(SagaStep { compensation, ..step });
        }
        let saga = new(&name, steps)?;
        Ok(match deadline {
            Some(seconds) => saga.deadline(duration("deadline", seconds)?),
            None => saga,
        })
    }
}

#[pymethods]
impl Bus {
    #[new]
    fn new(client: &Client, name: String, service: String, given: Settings) -> PyResult<Self> {
        let settings = BusSettings {
            concurrency: given.concurrency,
            attempts: given.attempts,
            retry_policy: given.retry.policy()?,
            partitions: given.partitions,
            stop_patience: duration("shutdown_timeout", given.shutdown_timeout)?,
        };
        let mut options = BusOptions::default()
            .delivery_timeout(duration("timeout", given.publish_timeout)?)
            .start_patience(duration("start_timeout", given.start_timeout)?);
        if let Some(seconds) = given.result_retention {
            options = options.result_retention(duration("result_retention", seconds)?);
        }
        // The Rust bus is made on first use, so that importing a module of tasks starts no thread before a fork.
        Self::check_name(&name)?;
        Self::check_name(&service)?;
        let link = client.link.clone();
        Ok(Self { link, name, service, settings, options, bus: PerProcess::new(), is_stopped: false.into() })
    }

    #[staticmethod]
    fn check_name(name: &str) -> PyResult<()> {
        TopicName::parse_plain(name).map_err(|error| Failure::known(error.reason().as_str(), error.to_string()))?;
        Ok(())
    }

    fn register(&self, kind: &str, name: &str, options: Options, handler: &Handler) -> PyResult<()> {
        let options = HandlerOptions::try_from(options)?;
        Ok(self.bus()?.register_raw(name, options, raw_handler(kind, handler.clone())?).map_err(Failure::from)?)
    }

    fn start(&self) -> PyResult<Call> {
        self.call(|bus| async move { Ok(bus.start().await?) })
    }

    fn stop(&self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        if let Some(bus) = self.bus.get() {
            bus.begin_stop();
        }
    }

    /// Waits for `stop`.
    fn stopping(&self) -> Call {
        let bus = self.bus.get();
        Call::new(self.link.is_blocking(), async move {
            if let Some(bus) = bus {
                bus.stopping().await;
            }
            Ok(())
        })
    }

    fn close(this: Py<Self>) -> Call {
        this.get().stop();
        Call::new(this.get().link.is_blocking(), async move {
            if let Some(bus) = this.get().bus.get() {
                bus.stop().await;
            }
            this.get().bus.take();
            Ok(())
        })
    }

    fn request(&self, name: &str, json: &[u8], trace: Attributes, timeout: f64, retries: bool) -> PyResult<Call> {
        let request = self.bus()?.raw_request(name, Bytes::copy_from_slice(json)).map_err(Failure::from)?;
        Ok(requests::send(&self.link, requests::prepare(request, trace, timeout)?, retries))
    }

    fn publish_event(&self, name: String, event: Outgoing, timeout: Option<f64>) -> PyResult<Call> {
        let timeout = timeout.map(|seconds| duration("timeout", seconds)).transpose()?;
        self.call(|bus| async move { Ok(sent(&bus.publish_raw_event(&name, event.0, timeout).await?)) })
    }

    fn submit_task(&self, name: String, task: Outgoing, timeout: Option<f64>) -> PyResult<Call> {
        let timeout = timeout.map(|seconds| duration("timeout", seconds)).transpose()?;
        self.call(|bus| async move { Ok(sent(&bus.submit_raw(&name, task.0, timeout).await?)) })
    }

    fn task_result(&self, id: String, has_result: bool, timeout: Option<f64>) -> PyResult<Call> {
        let timeout = timeout.map_or(Ok(Duration::MAX), |seconds| duration("timeout", seconds))?;
        self.call(|bus| async move { Ok(Vec::from(bus.raw_task_result(&id, has_result, timeout).await?)) })
    }

    fn prepare_schedule(&self, schedule: String, name: String) -> PyResult<Call> {
        self.call(|bus| async move {
            let target = bus.prepare_schedule(&schedule, &name).await?;
            Ok((target.name, target.topic, target.attributes))
        })
    }

    fn check_saga(&self, saga: Definition) -> PyResult<()> {
        let bus = self.bus()?;
        Ok(saga.build(|name, steps| bus.create_saga(name, steps)).map(drop)?)
    }

    fn start_saga(
        &self,
        saga: Definition,
        id: String,
        json: String,
        trace: [String; 2],
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let saga = saga.build(Saga::new)?;
        self.call(|bus| async move { within(timeout, bus.start_raw_saga(&saga, &id, json, trace)).await.map(drop) })
    }

    fn wait_for_saga(&self, id: String, timeout: Option<f64>) -> PyResult<Call> {
        self.call(|bus| async move { Ok(within(timeout, bus.wait_for_raw_saga(&id)).await?.encode_to_vec()) })
    }

    fn get_saga(&self, id: String) -> PyResult<Call> {
        self.call(|bus| async move { Ok(bus.sagas().get_raw(&id).await?.encode_to_vec()) })
    }

    fn list_sagas(&self, since: Option<f64>, unfinished: bool, stuck: bool) -> PyResult<Call> {
        let ago = |time: Duration| SystemTime::now().checked_sub(time).unwrap_or(SystemTime::UNIX_EPOCH);
        let mut query = SagaQuery::default();
        query.changed_since = since.map(|seconds| duration("since", seconds)).transpose()?.map(ago);
        query.unfinished = unfinished;
        query.stuck = stuck;
        self.call(|bus| async move {
            let mut sagas = Vec::new();
            for warning in bus.sagas().for_each_raw(&query, |saga| sagas.push(saga.encode_to_vec())).await? {
                tracing::warn!("{warning}");
            }
            Ok(sagas)
        })
    }

    /// Retries or skips the step `next` at `position`.
    fn intervene(&self, id: String, next: String, position: u32, reason: String, skips: bool) -> PyResult<Call> {
        let seen = pb::Saga { id, next, position, ..pb::Saga::default() };
        self.call(|bus| async move {
            let sagas = bus.sagas();
            let saga = if skips { sagas.skip_raw(&seen, &reason).await } else { sagas.retry_raw(&seen, &reason).await };
            Ok(saga?.encode_to_vec())
        })
    }
}

fn sent(published: &Published) -> (String, bool) {
    (published.message_id.to_string(), published.duplicate)
}

impl Bus {
    fn bus(&self) -> Result<Arc<quorate_client::Bus>, Failure> {
        let client = self.link.client()?;
        let bus = self.bus.get_or_try_init(|| {
            quorate_client::Bus::new(client, &self.name, &self.service, self.settings.clone(), self.options.clone())
        })?;
        if self.is_stopped.load(Ordering::SeqCst) {
            bus.begin_stop();
        }
        Ok(bus)
    }

    fn call<T, F>(&self, work: impl FnOnce(Arc<quorate_client::Bus>) -> F) -> PyResult<Call>
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        Ok(self.link.call(work(self.bus()?)))
    }
}
