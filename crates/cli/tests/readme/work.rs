use std::time::Duration;

use quorate_client::{Client, ClientError, Delivery};
use serde::Deserialize;

#[derive(Deserialize)]
struct Parcel {
    city: String,
}

async fn print_label(job: Delivery) -> Result<(), ClientError> {
    let parcel: Parcel = job.message.json()?;
    println!("label for {}", parcel.city);
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), ClientError> {
    let client = Client::from_env()?;
    let mut subscriber = client.subscriber("labels").build().await?;

    tokio::select! {
        ended = subscriber.run(8, print_label) => ended?,
        _ = tokio::signal::ctrl_c() => {}
    }
    subscriber.close(Duration::from_secs(30)).await;
    Ok(())
}
