//! Compares declared resources with existing ones, and lists the steps that make them equal.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use futures::future::join_all;
use quorate_client::{
    Client, ClientError, DeliveryControls, Reason, Route, ScheduleSpec, Schema, Start, Subscription, SubscriptionSpec,
    SubscriptionUpdate, Topic, TopicOptions, TopicSchema, TopicSpec, TopicUpdate,
};
use quorate_model::access::Pattern;
use quorate_model::names::{SAGAS_SUFFIX, is_managed_subscription, is_managed_topic};
use serde::Serialize;

use super::batches::REQUESTS_AT_ONCE;
use super::schemas::DeclaredSchema;
use super::{Resources, schedules};
use crate::commands::subscription::controls::changing;
use crate::failure::Failure;
use crate::removal::{Consent, Removal, forcing};
use crate::terminal::notice;

/// The changeable settings of a resource, as text, under their keys in the file.
pub(super) type Settings = Vec<(&'static str, String)>;

/// The resources in the cluster that the caller can see, by name, and the cluster's verdict on the declared schemas and
/// schedules.
pub(super) struct Existing {
    topics: BTreeMap<String, Topic>,
    /// The subscriptions, including the one behind each route.
    subscriptions: BTreeMap<String, Subscription>,
    routes: BTreeMap<String, Route>,
    /// The schemas. They are listed only if the file uses any.
    schemas: BTreeMap<String, Schema>,
    /// For each declared schema, in the file's order: what putting it would do, or why the cluster refuses it.
    definitions: Vec<Result<quorate_client::PutSchema, String>>,
    schedules: BTreeMap<String, ScheduleSpec>,
    /// For each declared schedule, in the file's order: the definition that it should have, or why the cluster refuses
    /// it.
    wanted_schedules: Vec<Result<ScheduleSpec, String>>,
}

/// One change to one resource.
#[derive(Serialize)]
pub(super) struct Step {
    action: &'static str,
    pub(super) kind: &'static str,
    pub(super) name: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    changes: Vec<Change>,
    #[serde(skip)]
    pub(super) operation: Operation,
}

#[derive(Serialize)]
struct Change {
    setting: &'static str,
    from: String,
    to: String,
}

/// The request that carries out a step.
pub(super) enum Operation {
    CreateTopic {
        spec: TopicSpec,
        keyed: bool,
        options: TopicOptions,
    },
    UpdateTopic(TopicUpdate, TopicOptions),
    DeleteTopic,
    PutSchema(DeclaredSchema),
    SetTopicSchema(Option<TopicSchema>),
    CreateSubscription(SubscriptionSpec, DeliveryControls),
    UpdateSubscription {
        update: SubscriptionUpdate,
        old: DeliveryControls,
        new: DeliveryControls,
    },
    CreateRoute(Route, Option<Start>),
    UpdateRoute(Route),
    /// Deletes a subscription, or a route, which is a kind of subscription.
    DeleteSubscription,
    PutSchedule {
        spec: ScheduleSpec,
        was_paused: Option<bool>,
    },
    DeleteSchedule,
}

impl Existing {
    pub(super) async fn load(client: &Client, declared: &Resources) -> Result<Self, Failure> {
        let topics = client.topics();
        let subscriptions = client.subscriptions();
        let routes = client.routes();
        let topics = topics.list().await?.into_iter().map(|it| (it.name.clone(), it)).collect();
        let subscriptions = subscriptions.list().await?;

        let uses_schemas = !declared.schemas.is_empty() || declared.topics.iter().any(|it| it.schema.is_some());
        let schemas = if uses_schemas { client.schemas().list().await? } else { Vec::new() };
        let mut definitions = Vec::new();
        for schema in &declared.schemas {
            let checked = schema.check(client).await;
            definitions.push(checked.map_err(|error| Failure::from(error).during(format!("schema {}", schema.name)))?);
        }

        let schedules = client.schedules().list(None).await?;
        let schedules = BTreeMap::from_iter(schedules.into_iter().map(|it| (it.spec.name.clone(), it.spec)));
        let mut wanted_schedules = Vec::new();
        for batch in declared.schedules.chunks(REQUESTS_AT_ONCE) {
            let checks = batch.iter().map(|schedule| schedule.check(client, schedules.get(&schedule.name)));
            for checked in join_all(checks).await {
                wanted_schedules.push(checked?);
            }
        }

        Ok(Self {
            schedules,
            wanted_schedules,
            schemas: schemas.into_iter().map(|it| (it.name.clone(), it)).collect(),
            definitions,
            topics,
            subscriptions: subscriptions.into_iter().map(|it| (it.name.clone(), it)).collect(),
            routes: routes.list().await?.into_iter().map(|it| (it.name.clone(), it)).collect(),
        })
    }

    /// The topics that an existing subscription or route reads or publishes to.
    fn topics_of<'a>(&'a self, subscription: &'a Subscription) -> impl Iterator<Item = &'a String> {
        let destinations = self.routes.get(&subscription.name).into_iter().flat_map(|it| &it.to);
        let dead_letters = subscription.dead_letter_policy.as_ref().map(|policy| &policy.topic);
        [&subscription.topic].into_iter().chain(dead_letters).chain(destinations.map(|(topic, _)| topic))
    }
}

/// Returns the steps that make the cluster match the file. They are ordered so that a topic is created before anything
/// uses it, and is deleted only after its users.
///
/// # Errors
/// Lists every declaration that can't be carried out.
pub(super) fn plan(declared: &Resources, existing: &Existing, prune: Option<&Pattern>) -> Result<Vec<Step>, Failure> {
    let mut draft = Draft::default();
    draft.add_schemas_and_topics(declared, existing);
    draft.add_subscriptions(declared, existing);
    draft.add_routes(declared, existing);
    draft.add_schedules(declared, existing);
    draft.check_used_topics(declared, existing);

    let Draft { mut steps, mut problems, used } = draft;
    if let Some(pattern) = prune {
        match deletions(declared, existing, pattern, used) {
            Ok(deletions) => steps.extend(deletions),
            Err(why) => problems.push(why),
        }
    }
    postpone_compaction_of_dead_letters(&mut steps, existing);
    if problems.is_empty() { Ok(steps) } else { Err(Failure::new(problems.join("\n")).advise("nothing was changed")) }
}

/// Moves the steps of a dead-letter topic that gets compaction to the end. The broker refuses that change until the
/// other steps have sent the dead letters elsewhere.
fn postpone_compaction_of_dead_letters(steps: &mut [Step], existing: &Existing) {
    let policies = existing.subscriptions.values().filter_map(|subscription| subscription.dead_letter_policy.as_ref());
    let dead_letter_topics: BTreeSet<&String> = policies.map(|policy| &policy.topic).collect();

    let mut postponed = BTreeSet::new();
    for step in &*steps {
        if let Operation::UpdateTopic(_, TopicOptions { compaction: Some(Some(_)), .. }) = step.operation
            && dead_letter_topics.contains(&step.name)
        {
            postponed.insert(step.name.clone());
        }
    }
    steps.sort_by_key(|step| step.kind == "topic" && postponed.contains(&step.name));
}

/// A plan while it is being made.
#[derive(Default)]
struct Draft<'a> {
    steps: Vec<Step>,
    /// A line for each declaration that can't be carried out.
    problems: Vec<String>,
    /// The topics that stay in use, each with one subscription, route or schedule that uses it.
    used: BTreeMap<String, &'a String>,
}

impl<'a> Draft<'a> {
    fn add(&mut self, kind: &str, name: &str, step: Result<Option<Step>, String>) {
        match step {
            Ok(step) => self.steps.extend(step),
            Err(why) => self.problems.push(format!("{kind} {name}: {why}")),
        }
    }

    fn add_schemas_and_topics(&mut self, declared: &Resources, existing: &Existing) {
        let mut schemas = BTreeMap::from_iter(existing.schemas.iter().map(|(name, it)| (name, it.kind)));
        for (schema, checked) in declared.schemas.iter().zip(&existing.definitions) {
            let step = |preview| schema.step(existing.schemas.get(&schema.name), &preview);
            self.add("schema", &schema.name, checked.clone().map(step));
            schemas.insert(&schema.name, schema.kind());
        }

        for topic in &declared.topics {
            let old = existing.topics.get(&topic.name);
            self.add("topic", &topic.name, old.map_or_else(|| topic.create().map(Some), |old| topic.update(old)));
            self.add("topic", &topic.name, topic.set_schema(old.and_then(|it| it.schema.as_ref()), &schemas));
        }
    }

    fn add_subscriptions(&mut self, declared: &'a Resources, existing: &Existing) {
        for subscription in &declared.subscriptions {
            let name = &subscription.name;
            let old = existing.subscriptions.get(&subscription.name);
            self.used.extend(subscription.topics(old).into_iter().map(|topic| (topic, name)));
            let step = match old {
                Some(_) if existing.routes.contains_key(name) => Err("a route has this name".to_owned()),
                Some(old) => subscription.update(old, old.controls.clone()),
                None => subscription.create().map(Some),
            };
            self.add("subscription", name, step);
        }
    }

    fn add_routes(&mut self, declared: &'a Resources, existing: &Existing) {
        for route in &declared.routes {
            let name = &route.name;
            let old = existing.routes.get(&route.name);
            self.used.extend(route.topics(old).into_iter().map(|topic| (topic, name)));
            let step = match old {
                Some(old) => route.update(old),
                None if existing.subscriptions.contains_key(name) => Err("a subscription has this name".to_owned()),
                None => route.create().map(Some),
            };
            self.add("route", name, step);
        }
    }

    fn add_schedules(&mut self, declared: &'a Resources, existing: &Existing) {
        for (schedule, wanted) in declared.schedules.iter().zip(&existing.wanted_schedules) {
            self.used.insert(schedule.topic.clone(), &schedule.name);
            let step = |wanted| schedules::step(existing.schedules.get(&schedule.name), wanted);
            self.add("schedule", &schedule.name, wanted.clone().map(step));
        }
    }

    /// Adds a problem for each topic that is used, but is neither in the file nor in the cluster.
    fn check_used_topics(&mut self, declared: &Resources, existing: &Existing) {
        let topics: BTreeSet<_> = declared.topics.iter().map(|topic| &topic.name).collect();
        for (topic, user) in &self.used {
            if !topics.contains(topic) && !existing.topics.contains_key(topic) {
                let why =
                    format!("{user} uses topic {topic}, which isn't in the file, and isn't listed by the cluster");
                self.problems.push(why);
            }
        }
    }
}

/// Returns the steps of `--prune`: they delete the resources that match `pattern` and aren't in the file. `used` maps
/// each topic that the file's resources use to one such user. Fails if a topic would be deleted while it is in use.
fn deletions<'a>(
    declared: &Resources,
    existing: &'a Existing,
    pattern: &Pattern,
    mut used: BTreeMap<String, &'a String>,
) -> Result<Vec<Step>, String> {
    let subscriptions: BTreeSet<_> = declared.subscription_names().collect();
    let topics: BTreeSet<_> = declared.topics.iter().map(|topic| &topic.name).collect();
    let schedules: BTreeSet<_> = declared.schedules.iter().map(|schedule| &schedule.name).collect();
    if topics.is_empty() && subscriptions.is_empty() && schedules.is_empty() {
        return Err("--prune is refused with a file that declares nothing".to_owned());
    }

    // The resources of the broker and of Kafka's tools have names that begin with an underscore. The pattern `*`
    // doesn't select them.
    let is_selected = |name: &str| pattern.matches(name) && (!name.starts_with('_') || pattern.as_str() != "*");
    let mut steps = Vec::new();
    for (name, subscription) in existing.subscriptions.iter().filter(|(name, _)| !subscriptions.contains(name.as_str()))
    {
        if is_managed_subscription(name, &subscription.topic) {
            // Quorate has created this subscription for redrives or sagas. It is deleted only together with its topic.
            continue;
        }
        if is_selected(name) && !declared.buses.iter().any(|bus| bus.has_subscription(name, &subscription.topic)) {
            let kind = if existing.routes.contains_key(name) { "route" } else { "subscription" };
            steps.push(Step::new("delete", kind, name, Operation::DeleteSubscription));
        } else {
            used.extend(existing.topics_of(subscription).map(|topic| (topic.clone(), name)));
        }
    }

    for (name, schedule) in existing.schedules.iter().filter(|(name, _)| !schedules.contains(name)) {
        if is_selected(name) && !declared.buses.iter().any(|bus| bus.has_schedule(name, &schedule.topic)) {
            steps.push(Step::new("delete", "schedule", name, Operation::DeleteSchedule));
        } else {
            used.insert(schedule.topic.clone(), name);
        }
    }

    // The topics that the product manages are never pruned. A topic of sagas is always keyed, so one that isn't keyed
    // is a user's topic with a similar name.
    let is_own = |name: &str| {
        (is_managed_topic(name) && (!name.ends_with(SAGAS_SUFFIX) || existing.topics[name].is_keyed()))
            || declared.buses.iter().any(|bus| bus.has_dead_letters_in(name))
    };
    for name in existing.topics.keys().filter(|name| is_selected(name) && !topics.contains(name) && !is_own(name)) {
        if let Some(user) = used.get(name) {
            return Err(format!("--prune would delete topic {name}, which {user} uses; add the topic to the file"));
        }
        steps.push(Step::new("delete", "topic", name, Operation::DeleteTopic));
    }
    Ok(steps)
}

/// If the declared value differs from `setting`, stores it there and returns it. An update sends only the changed
/// settings, because sending some settings needs further permissions.
pub(super) fn changed<T: Clone + PartialEq>(setting: &mut T, declared: Option<T>) -> Option<T> {
    declared.filter(|value| value != setting).inspect(|value| setting.clone_from(value))
}

/// Fails if a setting that is fixed at creation differs from the file.
pub(super) fn unchangeable<T: PartialEq + Display>(setting: &str, old: &T, new: &T) -> Result<(), String> {
    if old == new { Ok(()) } else { Err(format!("{setting} can't change from {old} to {new}")) }
}

impl Step {
    fn new(action: &'static str, kind: &'static str, name: &str, operation: Operation) -> Self {
        Self { action, kind, name: name.to_owned(), changes: Vec::new(), operation }
    }

    pub(super) fn create(kind: &'static str, name: &str, operation: Operation) -> Self {
        Self::new("create", kind, name, operation)
    }

    /// Creates the step that changes a resource's settings from `old` to `new`. Returns `None` if no setting differs.
    pub(super) fn update(
        kind: &'static str,
        name: &str,
        old: Settings,
        new: Settings,
        operation: Operation,
    ) -> Option<Self> {
        let changes = old.into_iter().zip(new).filter(|(old, new)| old != new);
        let changes: Vec<_> = changes.map(|((setting, from), (_, to))| Change { setting, from, to }).collect();
        (!changes.is_empty()).then(|| Self { changes, ..Self::new("update", kind, name, operation) })
    }

    /// The messages that this step may remove, about which the user is asked first.
    pub(super) fn removal(&self) -> Option<Removal<'_>> {
        match &self.operation {
            Operation::DeleteTopic => Some(Removal::Topic(&self.name)),
            Operation::DeleteSubscription => Some(Removal::Subscription(&self.name)),
            Operation::UpdateTopic(update, _) => Some(Removal::Beyond(&self.name, update.retention?)),
            _ => None,
        }
    }

    pub(super) fn describe(&self, is_planned: bool) -> Vec<String> {
        let Self { action, kind, name, .. } = self;
        let first =
            if is_planned { format!("would {action} {kind} {name}") } else { format!("{action}d {kind} {name}") };
        let shown = |value: &str| if value.is_empty() { "none".to_owned() } else { value.to_owned() };
        let changes =
            self.changes.iter().map(|it| format!("  {}: {} -> {}", it.setting, shown(&it.from), shown(&it.to)));
        [first].into_iter().chain(changes).collect()
    }

    pub(super) async fn execute(&self, client: &Client, consent: Consent) -> Result<(), ClientError> {
        let topics = client.topics();
        let subscriptions = forcing(client, consent != Consent::None);
        let name = &self.name;
        let is_gone = |error: ClientError, reason| if error.is(reason) { Ok(()) } else { Err(error) };

        match &self.operation {
            Operation::CreateTopic { spec, keyed, options } => {
                let topics = topics.with_options(options.clone());
                let spec = spec.clone();
                let created = if *keyed { topics.create_keyed(spec).await } else { topics.create(spec).await }?;
                for warning in &created.warnings {
                    notice!("warning: {warning}");
                }
                Ok(())
            }
            Operation::UpdateTopic(update, options) => {
                let topics = if consent == Consent::All { topics.force() } else { topics };
                topics.with_options(options.clone()).update(name, update.clone()).await.map(drop)
            }
            Operation::PutSchema(schema) => schema.put(client).await,
            Operation::SetTopicSchema(schema) => client.schemas().set_for_topic(name, schema.clone()).await.map(drop),
            Operation::DeleteTopic => {
                topics.delete(name).await.map(drop).or_else(|error| is_gone(error, Reason::TopicNotFound))
            }
            Operation::CreateSubscription(spec, controls) => {
                let subscriptions = changing(subscriptions, &DeliveryControls::default(), controls);
                subscriptions.starting_paused(controls.paused).create(spec.clone()).await.map(drop)
            }
            Operation::UpdateSubscription { update, old, new } => {
                changing(subscriptions.clone(), old, new).update(name, update.clone()).await?;
                match (old.paused, new.paused) {
                    (false, true) => subscriptions.pause(name).await.map(drop),
                    (true, false) => subscriptions.resume(name).await.map(drop),
                    _ => Ok(()),
                }
            }
            Operation::CreateRoute(route, start) => client.routes().create(route.clone(), *start).await.map(drop),
            Operation::UpdateRoute(route) => {
                client.routes().with_skip_unhealthy(route.skip_unhealthy).update(route.clone()).await.map(drop)
            }
            Operation::PutSchedule { spec, was_paused } => schedules::put(client, spec, *was_paused).await,
            Operation::DeleteSchedule => {
                client.schedules().delete(name).await.or_else(|error| is_gone(error, Reason::ResourceNotFound))
            }
            Operation::DeleteSubscription => {
                subscriptions.delete(name).await.or_else(|error| is_gone(error, Reason::SubscriptionNotFound))
            }
        }
    }
}
