use std::time::Duration;

use quorate_client::{Client, Delivery, Message, SubscriptionSpec, TopicSpec};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env()?;
    client.topics().create_if_missing(TopicSpec::named("scans")).await?;
    client.subscriptions().create_if_missing(SubscriptionSpec::named("warehouse", "scans")).await?;
    let publisher = client.publisher("scans").build().await?;
    publisher.publish(Message::new("parcel 1 has left")).await?;

    let mut scans = client.subscriber("warehouse").build().await?;
    let batch = scans.fetch(500, Duration::from_secs(30)).await?;
    for scan in &batch {
        println!("inserting: {}", String::from_utf8_lossy(&scan.message.data));
    }
    Delivery::ack_all(batch).await?;
    Ok(())
}
