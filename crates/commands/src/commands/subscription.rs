//! `quorate subscription`: creates, lists, shows, changes and deletes subscriptions.

mod consumers;
pub(super) mod controls;
pub(super) mod dead_letters;
pub(super) mod details;
pub(super) mod owners;
pub(crate) mod redrive;
pub(super) mod retry;
mod row;
mod seek;
mod snapshot;
mod start;
mod status;
mod test_filter;

use super::dlq::missing_is_none;
use crate::arguments::with_default;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Output, print_line, split_lines};
use crate::removal::{Confirmation, Removal, forcing};
use crate::values::pair;
use clap::{Args, Subcommand};
use controls::ControlOptions;
use quorate_client::{
    Client, DeadLetterPolicy, DeliveryControls, Reason, RetryPolicy, SubscriptionSpec, SubscriptionUpdate,
    Subscriptions,
};
use quorate_model::access::is_redrive;
use quorate_model::period::parse_duration;
use row::{Row, describe, report};
use serde::Serialize;
use start::{FirstMessage, first_message};
use std::collections::BTreeMap;
use std::time::Duration;
use test_filter::TestFilter;

#[derive(Debug, Subcommand)]
pub(crate) enum SubscriptionCommand {
    /// Create a subscription
    Create(Create),
    /// List subscriptions
    #[command(visible_alias = "list")]
    Ls {
        /// List the subscriptions of this topic only
        #[arg(short, long)]
        topic: Option<String>,
        /// Show the backlog, messages in flight and totals of each
        #[arg(short, long)]
        status: bool,
    },
    /// Show the settings, backlog and totals of a subscription
    #[command(visible_alias = "describe")]
    Get {
        /// Name of the subscription
        name: String,
        /// Measure for a second how many messages are acknowledged
        #[arg(long)]
        rate: bool,
    },
    /// Change the given settings of a subscription
    Update(Update),
    /// Become the owner of a subscription or route, and resume it if its owner has lost a permission
    ///
    /// The broker reads and publishes for a subscription with the permissions of its owner: the caller who attached it
    /// to its topic, its destinations or its dead-letter topic.
    Adopt {
        /// Name of the subscription or route
        name: String,
    },
    /// Stop the deliveries of a subscription or route; messages in flight can still be acknowledged
    Pause {
        /// Name of the subscription or route
        name: String,
    },
    /// Deliver the messages of paused subscriptions or routes again
    Resume {
        /// Names of the subscriptions or routes
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    Redrive(redrive::Redrive),
    Seek(seek::Seek),
    Snapshot(snapshot::Take),
    /// Delete a subscription; the messages stay in the topic
    ///
    /// In a queue that has another subscription, the jobs in its backlog are lost. That needs a confirmation or --yes.
    Delete {
        /// Name of the subscription
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Test a filter on the newest messages of a topic, without changing anything
    TestFilter(TestFilter),
}

/// Defaults of a new subscription.
const DEFAULTS: [(&str, &str); 5] = [
    ("ack_deadline", "30s"),
    ("retry", "exponential:1s..10m"),
    ("dead_letter_topic", "none: messages are redelivered until they are acknowledged"),
    ("max_attempts", "5"),
    ("filter", "all messages"),
];

#[derive(Debug, Args)]
#[command(mut_args(|argument| with_default(argument, &DEFAULTS)))]
pub(crate) struct Create {
    /// Name of the subscription: a letter, then letters, digits, `.`, `_` and `-`; up to 249 characters
    name: String,
    /// Topic to subscribe to
    #[arg(short, long)]
    topic: String,
    /// Position to start from in every partition: `earliest`, `latest`, an offset, or a time such as
    /// 2026-01-31T12:00:00Z or `2h ago`. `unhandled` is the default: new messages, and in a queue also the jobs that
    /// nobody has handled
    #[arg(long, value_name = "POSITION", value_parser = first_message, allow_hyphen_values = true)]
    from: Option<FirstMessage>,
    /// Deliver the messages of each ordering key in order, which is the default
    #[arg(long, conflicts_with = "unordered")]
    ordered: bool,
    /// Deliver messages in any order, even if they have the same ordering key
    #[arg(long)]
    unordered: bool,
    /// Succeed if the topic has this subscription already, and leave it as it is
    #[arg(long)]
    if_missing: bool,
    /// Deliver nothing until `quorate subscription resume`
    #[arg(long)]
    paused: bool,
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    controls: ControlOptions,
}

#[derive(Debug, Args)]
pub(crate) struct Update {
    /// Name of the subscription
    name: String,
    #[command(flatten)]
    settings: Settings,
    /// Stop dead-lettering: redeliver messages until they are acknowledged
    #[arg(long, conflicts_with_all = ["dead_letter_topic", "max_attempts"])]
    no_dead_letters: bool,
    /// Remove the filter: deliver all messages
    #[arg(long, conflicts_with = "filter")]
    no_filter: bool,
    #[command(flatten)]
    controls: ControlOptions,
    /// Remove the circuit breaker
    #[arg(long)]
    no_breaker: bool,
    /// Stop pushing: subscribers receive the messages again
    #[arg(long)]
    no_push: bool,
    /// Fail if the subscription has changed since `quorate subscription get` showed this etag
    #[arg(long)]
    etag: Option<String>,
}

/// Settings that both `create` and `update` accept.
#[derive(Debug, Args)]
struct Settings {
    /// Time to acknowledge a message before it is redelivered, from 1s to 12h
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    ack_deadline: Option<Duration>,
    /// Backoff between delivery attempts: immediate, fixed:5s, linear:1s+2s..1m, exponential:1s..10m or list:1s,5s,30s
    #[arg(long, value_name = "POLICY", value_parser = retry::policy)]
    retry: Option<RetryPolicy>,
    /// Topic for dead letters: messages that weren't acknowledged after the maximum number of attempts
    #[arg(long, value_name = "TOPIC")]
    dead_letter_topic: Option<String>,
    /// Maximum number of delivery attempts before a message becomes a dead letter, up to 1000
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    max_attempts: Option<u32>,
    /// Deliver only messages that match this CEL expression, such as 'attributes["region"] == "eu" && size < 1000'. A
    /// change applies to messages that the subscription hasn't reached yet
    #[arg(long, value_name = "EXPRESSION", allow_hyphen_values = true)]
    filter: Option<String>,
    /// Label of the subscription; may be repeated. An update replaces all labels
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = pair)]
    labels: Vec<(String, String)>,
}

impl SubscriptionCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let client = connect.client()?;
        let subscriptions = client.subscriptions();
        match self {
            SubscriptionCommand::Create(create) => create.run(&client, output).await,
            SubscriptionCommand::Ls { topic, status } => {
                let mut listed = match topic {
                    Some(topic) => subscriptions.list_of(topic).await?,
                    None => subscriptions.list().await?,
                };
                listed.retain(|subscription| !is_redrive(&subscription.name));
                if *status {
                    return status::list(&subscriptions, &listed, output).await;
                }
                let rows: Vec<Row> = listed.iter().map(Row::of).collect();
                output.list(&["name", "topic", "ack deadline", "retry", "dead letters", "filter"], &rows, Row::cells)
            }
            SubscriptionCommand::Get { name, rate } => get(&subscriptions, name, *rate, output).await,
            SubscriptionCommand::Update(update) => update.run(&client, output).await,
            SubscriptionCommand::Adopt { name } => owners::adopt(&subscriptions, name, output).await,
            SubscriptionCommand::Pause { name } => report(&subscriptions.pause(name).await?, "paused", output),
            SubscriptionCommand::Resume { names } => {
                for name in names {
                    report(&subscriptions.resume(name).await?, "resumed", output)?;
                }
                Ok(())
            }
            SubscriptionCommand::Redrive(redrive) => redrive.run(&subscriptions, output).await,
            SubscriptionCommand::Seek(seek) => seek.run(&client, output).await,
            SubscriptionCommand::Snapshot(take) => take.run(&subscriptions, output).await,
            SubscriptionCommand::TestFilter(test) => test.run(&subscriptions, output).await,
            SubscriptionCommand::Delete { name, confirmation } => {
                let has_agreed = confirmation.ask(&client, &[Removal::Subscription(name)]).await?;
                forcing(&client, has_agreed).delete(name).await?;
                if output.is_json() { Ok(()) } else { print_line(&format!("subscription {name} deleted")) }
            }
        }
    }
}

async fn get(subscriptions: &Subscriptions, name: &str, rate: bool, output: Output) -> Result<(), Failure> {
    let (subscription, rate) = status::fetch(subscriptions, name, rate).await?;
    let shown = RowWithStatus {
        row: Row::of(&subscription),
        details: details::Details::of(&subscription),
        owners: owners::Owners::of(subscriptions, name).await?,
        status: status::Status::of(&subscription, rate),
    };
    output.lines(&shown, || {
        let settings = [describe(&subscription), shown.owners.lines(14), shown.details.lines(&subscription)];
        [settings.concat(), split_lines(&shown.status.text())].concat()
    })
}

impl Create {
    async fn run(&self, client: &Client, output: Output) -> Result<(), Failure> {
        let spec = self.spec()?;
        let none = DeliveryControls::default();
        let wanted = self.controls.over(&none).map_err(Failure::usage)?;
        let subscriptions = controls::changing(client.subscriptions(), &none, &wanted).starting_paused(self.paused);
        if !self.if_missing {
            let subscription = subscriptions.create(spec).await?;
            return report(&subscription, "created", output);
        }
        let existing = missing_is_none(subscriptions.get(&self.name).await, Reason::SubscriptionNotFound)?;
        // Fails if the existing subscription belongs to another topic.
        let subscription = subscriptions.create_if_missing(spec).await?;
        report(&subscription, if existing.is_some() { "exists already" } else { "created" }, output)
    }

    fn spec(&self) -> Result<SubscriptionSpec, Failure> {
        let chosen = &self.settings;
        Ok(SubscriptionSpec {
            start: self.from.and_then(|FirstMessage(start)| start),
            ack_deadline: chosen.ack_deadline,
            retry_policy: chosen.retry.clone(),
            dead_letter_policy: chosen.dead_letters_over(None)?,
            ordered: self.ordered || !self.unordered,
            filter: chosen.filter.clone().unwrap_or_default(),
            labels: chosen.labels.iter().cloned().collect(),
            ..SubscriptionSpec::named(&self.name, &self.topic)
        })
    }
}

impl Update {
    async fn run(&self, client: &Client, output: Output) -> Result<(), Failure> {
        self.check()?;
        let subscriptions = client.subscriptions();

        // An update replaces the dead-letter policy as a whole. To change only its topic or only its attempts,
        // the present policy is needed.
        let present = if self.settings.names_dead_letters() {
            subscriptions.get(&self.name).await?.dead_letter_policy
        } else {
            None
        };
        let subscriptions = self.with_controls(subscriptions).await?;
        let changed = subscriptions.update(&self.name, self.change(present.as_ref())?).await?;
        report(&changed, "changed", output)
    }

    /// Fails if no option changes anything.
    fn check(&self) -> Result<(), Failure> {
        let chosen = &self.settings;
        let something = chosen.ack_deadline.is_some()
            || chosen.retry.is_some()
            || chosen.names_dead_letters()
            || self.no_dead_letters
            || chosen.filter.is_some()
            || self.no_filter
            || self.names_controls()
            || !chosen.labels.is_empty();
        if something {
            return Ok(());
        }
        Err(Failure::usage("nothing to change").advise("`quorate subscription update --help` lists what can be"))
    }

    fn names_controls(&self) -> bool {
        self.no_breaker || self.no_push || self.controls != ControlOptions::default()
    }

    /// Returns `subscriptions` set up so that its update also changes the circuit breaker, the rate limit and the push
    /// destination. Each is replaced as a whole, so the options are merged into the present values.
    async fn with_controls(&self, subscriptions: Subscriptions) -> Result<Subscriptions, Failure> {
        if (self.no_breaker && self.controls.names_breaker()) || (self.no_push && self.controls.names_push()) {
            return Err(Failure::usage(
                "--no-breaker and --no-push can't be combined with the options that they remove",
            ));
        }
        if !self.names_controls() {
            return Ok(subscriptions);
        }
        let old = subscriptions.get(&self.name).await?.controls;
        let mut new = self.controls.over(&old).map_err(Failure::usage)?;
        new.circuit_breaker.take_if(|_| self.no_breaker);
        new.push.take_if(|_| self.no_push);
        Ok(controls::changing(subscriptions, &old, &new))
    }

    fn change(&self, present: Option<&DeadLetterPolicy>) -> Result<SubscriptionUpdate, Failure> {
        let chosen = &self.settings;
        let labels: BTreeMap<String, String> = chosen.labels.iter().cloned().collect();
        let dead_letter_policy =
            if self.no_dead_letters { Some(None) } else { chosen.dead_letters_over(present)?.map(Some) };
        Ok(SubscriptionUpdate {
            ack_deadline: chosen.ack_deadline,
            retry_policy: chosen.retry.clone(),
            dead_letter_policy,
            filter: if self.no_filter { Some(String::new()) } else { chosen.filter.clone() },
            labels: (!labels.is_empty()).then_some(labels),
            etag: self.etag.clone(),
        })
    }
}

impl Settings {
    fn names_dead_letters(&self) -> bool {
        self.dead_letter_topic.is_some() || self.max_attempts.is_some()
    }

    /// Merges the dead-letter options into the current policy; `None` if none was given.
    fn dead_letters_over(&self, present: Option<&DeadLetterPolicy>) -> Result<Option<DeadLetterPolicy>, Failure> {
        if !self.names_dead_letters() {
            return Ok(None);
        }
        dead_letters::merged(self.dead_letter_topic.as_deref(), self.max_attempts, present).map(Some).ok_or_else(|| {
            Failure::usage("--max-attempts needs a dead-letter topic, and the subscription has none")
                .advise("name a topic with --dead-letter-topic")
        })
    }
}

/// A subscription with its statistics, as JSON.
#[derive(Serialize)]
struct RowWithStatus {
    #[serde(flatten)]
    row: Row,
    #[serde(flatten)]
    details: details::Details,
    #[serde(flatten)]
    owners: owners::Owners,
    #[serde(flatten)]
    status: status::Status,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nothing() -> Settings {
        Settings {
            ack_deadline: None,
            retry: None,
            dead_letter_topic: None,
            max_attempts: None,
            filter: None,
            labels: Vec::new(),
        }
    }

    #[test]
    fn one_part_of_a_dead_letter_policy_can_be_changed_alone() {
        let policy = |topic: &str, attempts| {
            let topic = topic.to_owned();
            Some(DeadLetterPolicy { topic, max_delivery_attempts: Some(attempts) })
        };
        assert_eq!(nothing().dead_letters_over(policy("dead", 7).as_ref()).ok(), Some(None));
        let attempts = Settings { max_attempts: Some(9), ..nothing() };
        assert_eq!(attempts.dead_letters_over(policy("dead", 7).as_ref()).ok(), Some(policy("dead", 9)));
        let topic = Settings { dead_letter_topic: Some("morgue".to_owned()), ..nothing() };
        assert_eq!(topic.dead_letters_over(policy("dead", 7).as_ref()).ok(), Some(policy("morgue", 7)));
        assert!(attempts.dead_letters_over(None).is_err());
    }
}
