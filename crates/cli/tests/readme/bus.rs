use std::convert::Infallible;
use std::sync::Arc;

use quorate_client::{Bus, Client, ClientError, HandlerError, HandlerOptions, MessageCall, SubmitOptions};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

#[derive(Serialize, Deserialize)]
struct Parcel {
    number: u32,
    city: String,
}

async fn postage(parcel: Parcel) -> Result<u32, Infallible> {
    Ok(if parcel.city == "Oslo" { 490 } else { 990 })
}

async fn paid(parcel: Parcel, bus: Bus) -> Result<(), ClientError> {
    // An event can arrive twice. The id keeps it from submitting a second task.
    let options = SubmitOptions::default().deduplication_id(format!("ship-{}", parcel.number));
    bus.submit("ship", &parcel, options).await?;
    Ok(())
}

async fn ship(parcel: Parcel, call: MessageCall, shipped: Arc<Notify>) -> Result<(), HandlerError> {
    println!("shipping to {}, attempt {}", parcel.city, call.attempt);
    shipped.notify_one();
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), ClientError> {
    // All services use the bus "shop". This one is called "shipping".
    let bus = Bus::open(Client::from_env()?, "shop", "shipping").await?;
    bus.register_request_handler("postage", postage)?;

    let sender = bus.clone();
    bus.register_event_handler("paid", move |parcel| paid(parcel, sender.clone()))?;

    let shipped = Arc::new(Notify::new());
    let notifier = shipped.clone();
    let options = HandlerOptions::default().attempts(3);
    bus.register_task_handler_with("ship", options, move |parcel, call| ship(parcel, call, notifier.clone()))?;
    bus.start().await?;

    let parcel = Parcel { number: 5, city: "Oslo".to_owned() };
    let cents: u32 = bus.send_request("postage", &parcel).await?;
    println!("postage: {cents}");
    bus.publish_event("paid", &parcel).await?;

    shipped.notified().await; // A real service would go on until Ctrl-C.
    bus.stop().await;
    Ok(())
}
