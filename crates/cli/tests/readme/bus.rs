use std::time::Duration;

use quorate_client::{Bus, Client, ClientError, HandlerError, HandlerOptions, MessageCall};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Parcel {
    number: u32,
    city: String,
}

async fn ship(parcel: Parcel, call: MessageCall) -> Result<String, HandlerError> {
    println!("shipping to {}, attempt {}", parcel.city, call.attempt);
    Ok(format!("TRACK-{}", parcel.number))
}

#[tokio::main]
async fn main() -> Result<(), ClientError> {
    // All services use the bus "shop". This one is called "shipping".
    let bus = Bus::open(Client::from_env()?, "shop", "shipping").await?;
    let shipping = bus.task::<Parcel, String>("ship");

    // A worker registers the handler, and starts the bus.
    shipping.register_with(HandlerOptions::default().attempts(3), ship)?;
    bus.start().await?;

    // A sender needs only the task's name and types.
    let task = shipping.submit(&Parcel { number: 5, city: "Oslo".to_owned() }).await?;
    println!("{}", task.result(Duration::from_secs(30)).await?);

    bus.stop().await;
    Ok(())
}
