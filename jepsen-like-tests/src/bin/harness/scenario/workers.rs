//! The roles `work` and `serve`.

use std::path::Path;
use std::time::Duration;

use futures::{TryStreamExt as _, future};
use nix::sys::signal::{Signal, raise};
use parking_lot::Mutex;
use quorate_client::{Bus, Client, Delivery, HandlerError, HandlerOptions};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::Outcome;
use crate::print_line;

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Longer than a node waits for a stream to be read.
const STALL_TIME: Duration = Duration::from_secs(40);

/// The ordering keys of the running handlers.
static RUNNING_KEYS: Mutex<Vec<String>> = Mutex::new(Vec::new());

pub(super) async fn work(client: &Client, subscription: &str, concurrency: usize, limit: Option<Duration>) -> Outcome {
    let mut terminated = signal(SignalKind::terminate())?;
    let mut builder = client.subscriber(subscription);
    if let Some(limit) = limit {
        builder = builder.handler_timeout(limit);
    }
    let mut jobs = tokio::select! {
        jobs = builder.build() => jobs?,
        _ = terminated.recv() => return Ok(()),
    };
    tokio::select! {
        ended = jobs.run(concurrency, |job| handle(client.clone(), job)) => ended?,
        _ = terminated.recv() => {}
    }
    Ok(jobs.close(SHUTDOWN_TIMEOUT).await.into_result()?)
}

async fn handle(client: Client, job: Delivery) -> Outcome {
    let data = String::from_utf8_lossy(&job.message.data).into_owned();
    print_line(format!("{data} {}", job.attempt))?;
    let _key = RunningKey::enter(job.message.ordering_key())?;
    match data.split_once(':').unwrap_or((&data, "")) {
        ("fail", "") => return Err("failed".into()),
        ("reject", "") => _ = job.dead_letter("rejected").await?,
        ("hang", "") if job.attempt == 1 => future::pending().await,
        ("crash", "") => raise(Signal::SIGKILL)?,
        ("sleep", milliseconds) => sleep(Duration::from_millis(milliseconds.parse()?)).await,
        ("wait", file) => {
            while !Path::new(file).exists() {
                sleep(POLL_INTERVAL).await;
            }
        }
        ("stall", topic) => {
            let mut reader = client.reader(topic).build().await?;
            reader.try_next().await?;
            sleep(STALL_TIME).await;
            reader.try_next().await?;
        }
        _ => {}
    }
    Ok(())
}

/// An entry of [`RUNNING_KEYS`], until it is dropped.
struct RunningKey(String);

impl RunningKey {
    fn enter(key: &str) -> Outcome<Self> {
        let mut keys = RUNNING_KEYS.lock();
        if !key.is_empty() && keys.iter().any(|running| running == key) {
            print_line("overlap")?;
        }
        keys.push(key.to_owned());
        Ok(Self(key.to_owned()))
    }
}

impl Drop for RunningKey {
    fn drop(&mut self) {
        let mut keys = RUNNING_KEYS.lock();
        if let Some(index) = keys.iter().position(|key| *key == self.0) {
            keys.swap_remove(index);
        }
    }
}

pub(super) async fn serve(client: Client, name: &str) -> Outcome {
    let mut terminated = signal(SignalKind::terminate())?;
    let bus = tokio::select! {
        bus = start_bus(client, name) => bus?,
        _ = terminated.recv() => return Ok(()),
    };
    print_line("ready")?;
    terminated.recv().await;
    bus.stop().await;
    Ok(())
}

async fn start_bus(client: Client, name: &str) -> Outcome<Bus> {
    let bus = Bus::open(client, name, "scenario").await?;
    bus.register_request_handler("echo", future::ok::<String, String>)?;
    bus.register_action_handler_with("step", HandlerOptions::default(), |data: String, _| async move {
        match data.as_str() {
            "fail" => Err(HandlerError::from("failed")),
            "reject" => Err(HandlerError::permanent("rejected")),
            _ => Ok(data),
        }
    })?;
    bus.register_compensate_handler("step", |_: String, call| async move {
        if call.attempt == 1 { Err("rejected") } else { Ok(()) }
    })?;
    bus.register_task_handler_with("job", HandlerOptions::default(), |data: String, call| async move {
        print_line(format!("{data} {} {}", call.attempt, call.message_id))?;
        if data == "reject" { Err(HandlerError::permanent("rejected")) } else { Ok(()) }
    })?;
    bus.start().await?;
    Ok(bus)
}
