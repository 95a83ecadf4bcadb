//! A registration across two services: an event, a request for the profile, and a welcome mail as a task.
//!
//! ```text
//! cargo run -p quorate-client --features bus --example registration              # both services, until Ctrl-C
//! cargo run -p quorate-client --features bus --example registration -- ann bob   # registers users
//! ```
//! Every user gets a mail, even if the services are killed or down. If a worker dies while sending, the mail may be
//! sent twice.

use std::error::Error;
use std::time::Duration;

use quorate_client::{Bus, BusSettings, Client, ClientError, Message, Reason, Streams, TopicSpec, Version};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Profile {
    name: String,
    address: String,
}

/// Stores a user. The expected version makes names unique.
async fn register(users: &Streams, name: &str) -> Result<(), ClientError> {
    let profile = Profile { name: name.to_owned(), address: format!("{name}@example.com") };
    match users.append(name, Version::NONE, [Message::json(&profile)?]).await {
        Ok(_) => println!("{name} is registered"),
        Err(error) if error.is(Reason::VersionMismatch) => println!("the name {name} is taken"),
        Err(error) => return Err(error),
    }
    Ok(())
}

async fn profile(users: Streams, name: String) -> Result<Profile, Box<dyn Error + Send + Sync>> {
    Ok(users.last(&name).await?.0.ok_or("no such user")?.json()?)
}

async fn welcome(bus: Bus, name: String) -> Result<(), ClientError> {
    let profile: Profile = bus.send_request("profile", &name).await?;
    bus.submit_task("send_mail", &profile).await
}

async fn send_mail(to: Profile) -> Result<(), String> {
    // Simulates a call to the mail server.
    tokio::time::sleep(Duration::from_millis(100)).await;
    println!("mail to {}: Welcome, {}!", to.address, to.name);
    Ok(())
}

async fn serve(client: Client, users: Streams) -> Result<(), ClientError> {
    let accounts = Bus::open(client.clone(), "site", "accounts").await?;
    accounts.register_request_handler("profile", move |name| profile(users.clone(), name))?;
    accounts.start().await?;

    // Enough attempts to outlast a restart of the other service.
    let mails =
        Bus::open_with(client.clone(), "site", "mails", BusSettings { attempts: 20, ..BusSettings::default() }).await?;
    let bus = mails.clone();
    mails.register_event_handler("registered", move |name| welcome(bus.clone(), name))?;
    mails.register_task_handler("send_mail", send_mail)?;
    mails.start().await?;

    // The event is derived from the stored user, so a crash can't store the user and lose the event.
    let announce = |user: quorate_client::ReceivedMessage| {
        let bus = accounts.clone();
        async move { bus.publish_event("registered", user.ordering_key()).await }
    };
    client.projection("site.announce", "site.users").run_until(tokio::signal::ctrl_c(), announce).await?;
    mails.stop().await;
    accounts.stop().await;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), ClientError> {
    let client = Client::from_env()?;
    client.topics().create_keyed_if_missing(TopicSpec::named("site.users")).await?;
    let users = client.streams("site.users");
    let names = Vec::from_iter(std::env::args().skip(1));
    if names.is_empty() {
        return serve(client, users).await;
    }
    for name in names {
        register(&users, &name).await?;
    }
    Ok(())
}
