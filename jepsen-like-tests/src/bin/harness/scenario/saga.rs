//! The role `saga` of the Rust program.

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use quorate_client::{Bus, Client, SagaCall};
use serde::Deserialize;
use tokio::signal::unix::{SignalKind, signal};

use super::Outcome;
use crate::print_line;

#[derive(Deserialize)]
struct Order {
    fail: String,
    gate: PathBuf,
}

pub(super) async fn work(client: Client, action: &str, previous: Option<&str>) -> Outcome {
    let mut terminated = signal(SignalKind::terminate())?;
    let bus = Bus::open(client, "shop", "scenario").await?;
    let name = action.to_owned();
    let previous = previous.map(str::to_owned);
    bus.register_action_handler(action, move |order, call| act(name.clone(), previous.clone(), order, call))?;
    let name = action.to_owned();
    bus.register_compensate_handler(action, move |_: Order, call| {
        std::future::ready(print_line(format!("{} undo:{name}", call.saga_id)))
    })?;
    bus.start().await?;
    terminated.recv().await;
    bus.stop().await;
    Ok(())
}

async fn act(
    action: String,
    previous: Option<String>,
    order: Order,
    call: SagaCall,
) -> Result<String, Box<dyn Error + Send + Sync>> {
    print_line(format!("{} do:{action}", call.saga_id))?;
    while !order.gate.exists() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    if order.fail == action {
        return Err("failed".into());
    }
    let earlier: Option<String> = previous.map(|previous| call.result(&previous)).transpose()?;
    Ok(earlier.unwrap_or_default() + "rust ")
}
