//! `quorate route`: topics whose messages the broker publishes to other topics.

pub(super) mod skipping;
mod trial;

use std::collections::BTreeMap;

use self::skipping::{Skipping, age_text};
use super::subscription::owners::Owners;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Output, print_line};
use crate::removal::{Confirmation, Removal, forcing};
use crate::values::{pair, position};
use clap::{Args, Subcommand, ValueEnum};
use quorate_client::{Route, RouteStrategy, Routes, Start};
use serde::Serialize;

#[derive(Debug, Subcommand)]
pub(crate) enum RouteCommand {
    Create(Create),
    /// List routes
    #[command(visible_alias = "list")]
    Ls,
    /// Show a route. `quorate subscription get` shows its backlog and totals
    #[command(visible_alias = "describe")]
    Get {
        /// Name of the route
        name: String,
    },
    Update(Update),
    Test(trial::Test),
    /// Delete a route. Messages in flight still arrive
    Delete {
        /// Name of the route
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

/// Create a route: the broker publishes the messages of a topic to other topics, each once
///
/// Expressions are in CEL, as in filters: attributes.region, json.customer.id, "EUR", {"id": json.id}.
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Name of the route, and of its subscription
    name: String,
    /// Source topic
    #[arg(long, value_name = "TOPIC")]
    from: String,
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    skipping: Skipping,
    /// Position to start from in every partition: `earliest`, `latest`, an offset or a time [default: latest, and in a
    /// queue also the jobs that nobody has handled]
    #[arg(long, value_name = "POSITION", value_parser = position, allow_hyphen_values = true)]
    start: Option<Start>,
}

/// Change settings of a route. Applies to messages not routed yet; --set, --remove and --to each replace the whole list
#[derive(Debug, Args)]
pub(crate) struct Update {
    /// Name of the route
    name: String,
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    skipping: Skipping,
    /// Remove the filter: route all messages
    #[arg(long, conflicts_with = "when")]
    always: bool,
    /// Leave messages as they are: remove all expressions for attributes, key and data
    #[arg(long, conflicts_with_all = ["set", "remove", "key", "data"])]
    unchanged: bool,
    /// Keep messages for which the route fails in its backlog, instead of sending them to a dead-letter topic
    #[arg(long, conflicts_with = "dead_letters")]
    no_dead_letters: bool,
    /// Skip a topic only if it takes no messages
    #[arg(long, conflicts_with_all = ["skip_unhealthy", "max_backlog_age"])]
    no_skip_unhealthy: bool,
}

#[derive(Debug, Args)]
struct Settings {
    /// Route only messages that match this expression, such as 'json.total > 100'
    #[arg(long, value_name = "EXPRESSION", allow_hyphen_values = true)]
    when: Option<String>,
    /// Topic to publish to, with its weight if it has one; may be repeated
    #[arg(long, value_name = "TOPIC[=WEIGHT]", value_parser = destination)]
    to: Vec<(String, u32)>,
    /// Routing strategy: how a topic is chosen for a message [default: first]
    #[arg(long, value_name = "STRATEGY")]
    by: Option<By>,
    /// Attribute that gets the value of an expression; may be repeated
    #[arg(long, value_name = "NAME=EXPRESSION", value_parser = pair)]
    set: Vec<(String, String)>,
    /// Attribute to remove; may be repeated
    #[arg(long, value_name = "NAME")]
    remove: Vec<String>,
    /// Expression for the new ordering key
    #[arg(long, value_name = "EXPRESSION")]
    key: Option<String>,
    /// Expression for the new data
    #[arg(long, value_name = "EXPRESSION")]
    data: Option<String>,
    /// Dead-letter topic for messages for which an expression fails [default: none, they stay in the backlog]
    #[arg(long, value_name = "TOPIC")]
    dead_letters: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum By {
    /// First available topic, in the order of --to; the others are failover
    First,
    /// Round robin over the available topics
    Turns,
    /// Weighted random choice of an available topic
    Weight,
    /// Hash of the ordering key, by weight: a key always goes to the same topic
    Key,
    /// Copy to all topics
    All,
}

/// A route as JSON.
#[derive(Serialize)]
struct Row {
    name: String,
    from: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    when: String,
    /// Destinations, in the failover order of `--by first`.
    to: Vec<Destination>,
    by: By,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    set: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    remove: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    key: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    data: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    dead_letters: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    skip_unhealthy: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_backlog_age: Option<String>,
    etag: String,
}

#[derive(Serialize)]
struct Destination {
    topic: String,
    weight: u32,
}

/// A route with its owners, as JSON.
#[derive(Serialize)]
struct RowWithOwners {
    #[serde(flatten)]
    row: Row,
    #[serde(flatten)]
    owners: Owners,
}

impl RouteCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let client = connect.client()?;
        let routes = client.routes();
        match self {
            Self::Create(Create { name, from, settings, skipping, start }) => {
                if settings.to.is_empty() {
                    return Err(Failure::usage("a route needs a topic to publish to").advise("name one with --to"));
                }
                let route = Route { skip_unhealthy: skipping.over(None), ..Route::new(name, from, [""; 0]) };
                let row = Row::of(routes.create(settings.over(route), *start).await?);
                output
                    .result(&row, || format!("route {} from {} to {} created", row.name, row.from, row.destinations()))
            }

            Self::Test(test) => test.run(&routes, output).await,
            Self::Ls => {
                let rows: Vec<Row> = routes.list().await?.into_iter().map(Row::of).collect();
                output.list(&["name", "from", "when", "to", "by"], &rows, |row| {
                    let when = if row.when.is_empty() { "–".to_owned() } else { row.when.clone() };
                    vec![row.name.clone(), row.from.clone(), when, row.destinations(), row.by.name()]
                })
            }
            Self::Get { name } => {
                let row = Row::of(routes.get(name).await?);
                let shown = RowWithOwners { row, owners: Owners::of(&client.subscriptions(), name).await? };
                output.lines(&shown, || [shown.row.described(), shown.owners.lines(14)].concat())
            }

            Self::Update(update) => update.run(routes, output).await,
            Self::Delete { name, confirmation } => {
                routes.get(name).await?;
                let has_agreed = confirmation.ask(&client, &[Removal::Subscription(name)]).await?;
                forcing(&client, has_agreed).delete(name).await?;
                if output.is_json() { Ok(()) } else { print_line(&format!("route {name} deleted")) }
            }
        }
    }
}

impl Update {
    async fn run(&self, routes: Routes, output: Output) -> Result<(), Failure> {
        let Self { name, settings, skipping, always, unchanged, no_dead_letters, no_skip_unhealthy } = self;
        let mut present = routes.get(name).await?;
        let skip_unhealthy = skipping.over(present.skip_unhealthy).filter(|_| !no_skip_unhealthy);

        if *unchanged {
            let Route { name, source, filter, to, strategy, dead_letter_topic, etag, .. } = present;
            present = Route { name, source, filter, to, strategy, dead_letter_topic, etag, ..Route::default() };
        }
        if *no_dead_letters {
            present.dead_letter_topic = None;
        }
        if *always {
            present.filter.clear();
        }

        let row = Row::of(routes.with_skip_unhealthy(skip_unhealthy).update(settings.over(present)).await?);
        output.result(&row, || format!("route {} changed", row.name))
    }
}

impl Settings {
    /// Applies the options that were given to a route.
    fn over(&self, mut route: Route) -> Route {
        let replace = |old: &mut String, new: &Option<String>| old.clone_from(new.as_ref().unwrap_or(&old.clone()));
        replace(&mut route.filter, &self.when);
        replace(&mut route.ordering_key, &self.key);
        replace(&mut route.data, &self.data);
        if !self.to.is_empty() {
            route.to.clone_from(&self.to);
        }
        if let Some(by) = self.by {
            route.strategy = by.into();
        }
        if !self.set.is_empty() {
            route.set_attributes = self.set.iter().cloned().collect();
        }
        if !self.remove.is_empty() {
            route.remove_attributes.clone_from(&self.remove);
        }
        route.dead_letter_topic = self.dead_letters.clone().or(route.dead_letter_topic);
        route
    }
}

impl From<By> for RouteStrategy {
    fn from(by: By) -> Self {
        match by {
            By::First => Self::First,
            By::Turns => Self::Turns,
            By::Weight => Self::Weight,
            By::Key => Self::Key,
            By::All => Self::All,
        }
    }
}

impl From<RouteStrategy> for By {
    fn from(strategy: RouteStrategy) -> Self {
        match strategy {
            RouteStrategy::First => Self::First,
            RouteStrategy::Turns => Self::Turns,
            RouteStrategy::Weight => Self::Weight,
            RouteStrategy::Key => Self::Key,
            RouteStrategy::All => Self::All,
        }
    }
}

impl By {
    /// The name on the command line.
    pub(super) fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}

impl Row {
    fn of(route: Route) -> Self {
        Self {
            name: route.name,
            from: route.source,
            when: route.filter,
            to: route.to.into_iter().map(|(topic, weight)| Destination { topic, weight }).collect(),
            by: route.strategy.into(),
            set: route.set_attributes,
            remove: route.remove_attributes,
            key: route.ordering_key,
            data: route.data,
            dead_letters: route.dead_letter_topic,
            skip_unhealthy: route.skip_unhealthy.is_some(),
            max_backlog_age: age_text(route.skip_unhealthy),
            etag: route.etag,
        }
    }

    fn destinations(&self) -> String {
        let has_weights = self.to.iter().any(|to| to.weight != 1);
        let shown = |Destination { topic, weight }: &Destination| {
            if has_weights { format!("{topic}={weight}") } else { topic.clone() }
        };
        self.to.iter().map(shown).collect::<Vec<_>>().join(" ")
    }

    fn described(&self) -> Vec<String> {
        let or = |text: &str, other: &str| if text.is_empty() { other.to_owned() } else { text.to_owned() };
        let set: Vec<String> = self.set.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let facts = [
            ("route", self.name.clone()),
            ("from", self.from.clone()),
            ("when", or(&self.when, "always")),
            ("to", self.destinations()),
            ("by", self.by.name()),
            ("set", or(&set.join(" "), "nothing")),
            ("remove", or(&self.remove.join(" "), "nothing")),
            ("key", or(&self.key, "as it is")),
            ("data", or(&self.data, "as it is")),
            (
                "dead letters",
                self.dead_letters.clone().unwrap_or_else(|| "none: failed messages stay in the backlog".to_owned()),
            ),
            ("etag", self.etag.clone()),
        ];
        let behind =
            self.max_backlog_age.as_ref().map(|age| format!(", or more than {age} behind")).unwrap_or_default();
        let skips = self.skip_unhealthy.then(|| ("skips", format!("topics whose subscriptions are unhealthy{behind}")));
        facts.into_iter().chain(skips).map(|(name, value)| format!("{name:<13} {value}")).collect()
    }
}

pub(super) fn destination(text: &str) -> Result<(String, u32), String> {
    let Some((topic, weight)) = text.split_once('=') else { return Ok((text.to_owned(), 1)) };
    let parsed = weight.parse().ok().filter(|weight| (1..=1_000).contains(weight));
    let weight = parsed.ok_or_else(|| format!("{weight:?} is no weight: write a number from 1 to 1000"))?;
    Ok((topic.to_owned(), weight))
}
