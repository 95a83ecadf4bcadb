use quorate_client::{Client, DeadLetterPolicy, Message, SubscriptionSpec, TopicSpec};
use serde::Serialize;

#[derive(Serialize)]
struct Parcel {
    number: u32,
    city: String,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env()?;
    client.topics().with_queue(true).create_if_missing(TopicSpec::named("parcels")).await?;
    client.topics().create_if_missing(TopicSpec::named("failed-parcels")).await?;

    let give_up = DeadLetterPolicy { topic: "failed-parcels".to_owned(), max_delivery_attempts: Some(3) };
    let labels = SubscriptionSpec { dead_letter_policy: Some(give_up), ..SubscriptionSpec::named("labels", "parcels") };
    client.subscriptions().create_if_missing(labels).await?;

    let publisher = client.publisher("parcels").build().await?;
    let mut receipts = Vec::new();
    for (number, city) in [(1, "Oslo"), (2, "Lima"), (3, "Pune")] {
        let message = Message::json(&Parcel { number, city: city.to_owned() })?;
        receipts.push(publisher.send(message).await?);
    }

    for receipt in receipts {
        let published = receipt.await?;
        println!("stored at offset {}", published.offset);
    }
    Ok(())
}
