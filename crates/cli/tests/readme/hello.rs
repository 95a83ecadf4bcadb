use futures::TryStreamExt;
use quorate_client::{Client, Message, TopicSpec};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env()?;
    client.topics().create_if_missing(TopicSpec::named("books")).await?;

    let publisher = client.publisher("books").build().await?;
    let published = publisher.publish(Message::new("hello").ordering_key("greetings")).await?;
    println!("at offset {} of partition {}", published.offset, published.partition);

    let mut reader = client.reader("books").stop_at_end().build().await?;
    while let Some(message) = reader.try_next().await? {
        println!("{}", String::from_utf8_lossy(&message.data));
    }
    Ok(())
}
