//! The subscriptions and consumer groups of a topic, for `quorate topic get`.

use std::time::Duration;

use quorate_client::Client;
use tokio::time::timeout;

/// The timeout for listing subscriptions and consumer groups. It is short, because `topic get` is also used during an
/// outage, when these lists may never come.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// The most names in a line.
const NAMES_MAX: usize = 20;

pub(super) async fn lines(client: &Client, topic: &str) -> Vec<String> {
    let subscriptions = client.subscriptions();
    let groups = client.consumer_groups();
    let (subscriptions, groups) =
        tokio::join!(timeout(LIST_TIMEOUT, subscriptions.list_of(topic)), timeout(LIST_TIMEOUT, groups.list()));
    let subscriptions = subscriptions.ok().and_then(Result::ok);
    let subscriptions = subscriptions.map(|all| all.into_iter().map(|it| it.name).collect());
    let groups = groups.ok().and_then(Result::ok).filter(|it| it.warnings.is_empty()).map(|it| it.groups);
    let groups = groups
        .map(|all| all.into_iter().filter(|it| it.topics.iter().any(|name| name == topic)).map(|it| it.name).collect());
    vec![format!("subscribed   {}", names(subscriptions)), format!("groups       {}", names(groups))]
}

fn names(all: Option<Vec<String>>) -> String {
    match all {
        None => "unknown".to_owned(),
        Some(all) if all.is_empty() => "none".to_owned(),
        Some(all) if all.len() > NAMES_MAX => {
            format!("{}, and {} more", all[..NAMES_MAX].join(", "), all.len() - NAMES_MAX)
        }
        Some(all) => all.join(", "),
    }
}
