//! A work queue: several workers share one subscription. A failed job is redelivered; after five attempts it goes to
//! the topic `failed-jobs`.
//!
//! `cargo run -p quorate-client --example work_queue -- 127.0.0.1:50051` in several terminals, and
//! `quorate pub jobs "..."` in another.

use std::str::Utf8Error;
use std::time::Duration;

use quorate_client::{Client, DeadLetterPolicy, Delivery, SubscriptionSpec, TopicSpec};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let server = std::env::args().nth(1).ok_or("usage: work_queue HOST:PORT")?;
    let client = Client::connect(server)?;
    for name in ["jobs", "failed-jobs"] {
        client.topics().create_if_missing(TopicSpec::named(name)).await?;
    }
    let dead_letters = DeadLetterPolicy { topic: "failed-jobs".to_owned(), max_delivery_attempts: Some(5) };
    let spec =
        SubscriptionSpec { dead_letter_policy: Some(dead_letters), ..SubscriptionSpec::named("workers", "jobs") };
    client.subscriptions().create_if_missing(spec).await?;

    let mut jobs = client.subscriber("workers").build().await?;
    tokio::select! {
        ended = jobs.run(4, work) => ended?,
        _ = tokio::signal::ctrl_c() => {}
    }
    // Running jobs finish. Prefetched jobs go to the other workers at once.
    jobs.close(Duration::from_secs(10)).await;
    Ok(())
}

async fn work(job: Delivery) -> Result<(), Utf8Error> {
    println!("attempt {}: {}", job.attempt, std::str::from_utf8(&job.message.data)?);
    Ok(())
}
