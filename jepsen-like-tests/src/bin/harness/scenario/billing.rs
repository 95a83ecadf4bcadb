//! The role `bill`, and the types of its task.

use std::path::PathBuf;
use std::time::Duration;

use quorate_client::{Bus, Client, HandlerError};
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};

use super::Outcome;
use crate::print_line;

const PRICE_CENTS: u64 = 990;

#[derive(Serialize, Deserialize)]
pub(super) struct Purchase {
    pub(super) items: u64,
    pub(super) gate: PathBuf,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Invoice {
    pub(super) cents: u64,
    pub(super) issuer: String,
}

pub(super) async fn work(client: Client, task: &str) -> Outcome {
    let mut terminated = signal(SignalKind::terminate())?;
    let bus = Bus::open(client, "shop", "scenario").await?;
    bus.task::<Purchase, Invoice>(task).register(|purchase, _| bill(purchase))?;
    bus.start().await?;
    terminated.recv().await;
    bus.stop().await;
    Ok(())
}

async fn bill(purchase: Purchase) -> Result<Invoice, HandlerError> {
    print_line(purchase.items.to_string()).map_err(|error| HandlerError::permanent(error.to_string()))?;
    while !purchase.gate.exists() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    if purchase.items == 0 {
        return Err(HandlerError::permanent("rejected"));
    }
    Ok(Invoice { cents: purchase.items * PRICE_CENTS, issuer: "rust".to_owned() })
}
