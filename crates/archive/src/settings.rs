//! Makes the topics, subscriptions, routes and Pub/Sub documents of the target equal to those of the source. A
//! *document* is an entry in the cluster map's catalog, with a resource's settings that only the Pub/Sub API has, or
//! with a schema or a snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message;
use quorate_model::limits::{META_COMMAND_BYTES_MAX, REPLICATION_FACTOR_DEFAULT};
use quorate_model::meta::catalog::{CatalogCommand, Kind, Owner, ResourceChange};
use quorate_model::meta::import::{ImportChange, ImportCommand};
use quorate_model::meta::kept_time::KEPT_TIME_LEVEL;
use quorate_model::{
    ClusterMap, NewSubscription, NewTopic, RouteCommand, SubscriptionChange, SubscriptionInfo, TopicId, TopicName,
    TopicSettingsChange, TopicState,
};
use quorate_proto::catalog::{self, SchemaBinding, TopicSettings};

use crate::cluster::Cluster;
use crate::original::Original;
use crate::{Error, Result, owners};

/// The limit of reconciliation rounds. Replacing a subscription takes four: deletion, creation, controls, Pub/Sub
/// document. The rest allow for lost responses and concurrent mirrors.
const ROUNDS: usize = 7;

/// Computes the next commands that make a topic's copy match its source.
pub(crate) type Plan = fn(&Original, &ClusterMap) -> Result<Vec<ImportCommand>>;

/// Applies `plan` repeatedly until nothing differs. Returns the target's map, and the error of each topic that still
/// differs.
pub(crate) async fn reconcile(
    target: &Cluster,
    originals: &[Original],
    plan: Plan,
) -> Result<(Arc<ClusterMap>, BTreeMap<TopicName, Error>)> {
    let mut rounds = 0..ROUNDS;
    let mut failures = BTreeMap::new();
    loop {
        let (map, _) = target.map().await?;
        let is_last = rounds.next().is_none();
        let mut problems = BTreeMap::new();
        let mut has_changed = false;

        for original in originals {
            let name = original.name.clone();
            match plan(original, &map) {
                Ok(commands) if commands.is_empty() => {}
                Ok(_) if is_last => {
                    let cause = failures
                        .remove(&name)
                        .unwrap_or_else(|| Error::Refused("its settings keep changing".to_owned()));
                    problems.insert(name, cause);
                }
                Ok(commands) => {
                    has_changed = true;
                    for command in commands {
                        match target.change(command).await {
                            Err(Error::Cluster(error)) if error.retryable() => return Err(error.into()),
                            outcome => failures.extend(outcome.err().map(|error| (name.clone(), error))),
                        }
                    }
                }
                Err(error) => _ = problems.insert(name, error),
            }
        }

        if !has_changed {
            return Ok((map, problems));
        }
    }
}

/// Plans the creation or update of a topic. The replication factor is copied only at creation, so the target can change
/// it.
pub(crate) fn topic(original: &Original, target: &ClusterMap) -> Result<Vec<ImportCommand>> {
    let name = original.name.clone();
    let partitions = original.topic.partition_count();
    let request_id = String::new();
    let TopicState { id, max_message_bytes, ref labels, replication_factor, created_ms: time_ms, .. } = *original.topic;
    let wanted = settings_of_copy(original, target);

    let Some(copy) = original.copy_in(target)? else {
        // A copy that gets one replica only for lack of nodes chooses none, so that it grows with its cluster.
        let possible = self::replication_factor(replication_factor, target);
        let lacks_nodes = possible == 1 && replication_factor >= REPLICATION_FACTOR_DEFAULT;
        let replication_factor = (!lacks_nodes && !original.map.awaits_nodes(id)).then_some(possible);
        let labels = labels.clone();
        let name = name_before_deletion(original, target).unwrap_or(name);
        let topic = NewTopic {
            time_ms,
            request_id,
            name,
            partitions,
            replication_factor,
            retention: wanted.retention,
            max_message_bytes,
            labels,
        };
        return Ok(vec![ImportCommand::Begin { topic, id, keeps_id: !original.is_renamed(), origin: original.origin }]);
    };

    if !target.is_importing(copy.id) {
        return Ok(Vec::new());
    }

    let change = target.topic_settings(copy).change_to(wanted);
    let next = TopicSettingsChange { replication_factor: None, ..change }.next_import(&copy.name);
    Ok(Vec::from_iter(next.map(|change| ImportCommand::Change(copy.id, change))))
}

/// The settings of a topic's copy. They differ from the original's where the same ones would remove messages sooner.
pub(crate) fn settings_of_copy(original: &Original, target: &ClusterMap) -> quorate_model::TopicSettings {
    let mut settings = original.map.topic_settings(&original.topic);
    let has_subscription = original.map.consumers_of(original.topic.id).next().is_some();
    match (original.map.level >= KEPT_TIME_LEVEL, target.level >= KEPT_TIME_LEVEL) {
        (false, true) => settings.convert_to_kept_time(has_subscription),
        // An older leader would remove all acknowledged messages when a disk runs short.
        (true, false) if settings.cleanup.has_default_kept_time() => settings.cleanup.acknowledged_ms = None,
        _ => {}
    }

    // A renamed copy, or one up to an earlier time, may lack the subscriptions that hold the original's backlog.
    let is_held = !original.map.subscriptions_of(original.topic.id).is_empty();
    if is_held && original.subscriptions().next().is_none() && target.level >= KEPT_TIME_LEVEL {
        settings.keep_without_subscription();
    }
    settings
}

/// The replication factor of a new copy.
pub(crate) fn replication_factor(wanted: u32, target: &ClusterMap) -> u32 {
    wanted.min(u32::try_from(target.nodes.len() - target.draining.len()).unwrap_or(u32::MAX))
}

/// The name that a retired topic had before its deletion, if no topic of either cluster has that name now. The copy is
/// created under that name, because retiring it appends the suffix again.
fn name_before_deletion(original: &Original, target: &ClusterMap) -> Option<TopicName> {
    let name = original.name.as_str().strip_suffix(&format!("-deleted-{}", original.topic.id))?;
    let is_free = original.map.topic(name).is_none() && target.topic(name).is_none();
    TopicName::parse(name).ok().filter(|_| original.is_retired() && is_free)
}

/// Plans the subscriptions and routes of a topic, and once those are equal, its documents.
pub(crate) fn subscriptions(original: &Original, target: &ClusterMap) -> Result<Vec<ImportCommand>> {
    let Some(copy) = original.importing_in(target).filter(|_| !original.is_renamed()) else { return Ok(Vec::new()) };
    let created: BTreeMap<_, _> = original.subscriptions().map(|it| (&it.name, it.created_ms)).collect();
    let ended = target.subscriptions_of(copy.id).iter().filter(|it| created.get(&it.name) != Some(&it.created_ms));
    let mut changes: Vec<_> =
        ended.map(|it| ImportChange::Resource(ResourceChange::DeleteSubscription(it.name.clone()))).collect();
    if changes.is_empty() {
        changes = original
            .subscriptions()
            .filter_map(|it| subscription(it, &original.map, target).transpose())
            .collect::<Result<_>>()?;
    }
    if changes.is_empty() {
        changes = controls(original, target);
        changes.extend(numbered_settings(original, target));
        changes.extend(share_groups(original, target));
        changes.extend(schedules(original, target, copy.id));
    }
    if changes.is_empty() {
        changes = documents(original, target)?.into_iter().map(ImportChange::Document).collect();
    }
    Ok(changes.into_iter().map(|change| ImportCommand::Change(copy.id, change)).collect())
}

/// Plans the settings that the cluster map stores by number, such as a rate limit or whether a route skips unhealthy
/// topics. Covers only the subscriptions that exist in the target already.
fn numbered_settings(original: &Original, target: &ClusterMap) -> Vec<ImportChange> {
    let differing = original.subscriptions().filter_map(|it| {
        let wanted = original.map.subscription_settings().get(&it.id).cloned().unwrap_or_default();
        let copy = target.subscription(it.name.as_str())?;
        (wanted != target.subscription_settings().get(&copy.id).cloned().unwrap_or_default())
            .then(|| ImportChange::Settings(it.name.clone(), wanted))
    });
    differing.collect()
}

/// Plans the share groups of subscriptions that the target has.
fn share_groups(original: &Original, target: &ClusterMap) -> Vec<ImportChange> {
    let differing = original.map.share_groups().iter().filter_map(|(id, group)| {
        if group.subscriptions.is_empty() {
            // A share group without subscriptions may begin to read any topic after a failover. Its settings say at
            // which record it begins, so they are copied too.
            let present = target.share_groups().get(id);
            let differs =
                present.map_or(!group.settings.is_empty(), |it| !it.exists() && it.settings != group.settings);
            return differs.then(|| ImportChange::ShareSettings(id.clone(), group.settings.clone()));
        }
        let name = &original.map.subscription_by_id(*group.subscriptions.get(&original.topic.id)?)?.name;
        let is_linked = target.share_subscription(id, target.subscription(name.as_str())?.topic).is_some();
        let is_same = target.share_groups().get(id).is_some_and(|present| present.settings == group.settings);
        let settings = (!is_same && target.imports_share_settings(id)).then(|| group.settings.clone());
        (!is_linked || settings.is_some()).then(|| ImportChange::ShareGroup(name.clone(), id.clone(), settings))
    });
    differing.collect()
}

/// Plans the schedules of a topic, in commands that each stay well within their size limit.
fn schedules(original: &Original, target: &ClusterMap, copy: TopicId) -> Vec<ImportChange> {
    let wanted = original.map.schedules();
    let present = target.schedules();
    let is_own = |name| wanted.get(name).is_some_and(|it| it.definition.topic == original.topic.id);
    let deleted = present.iter().filter(|(name, it)| it.definition.topic == copy && !is_own(*name));
    let changed =
        wanted.iter().filter(|(name, it)| it.definition.topic == original.topic.id && present.get(*name) != Some(*it));
    let changes = deleted
        .map(|(name, _)| (name.clone(), None))
        .chain(changed.map(|(name, it)| (name.clone(), Some((**it).clone()))));
    let mut commands = Vec::<Vec<_>>::new();
    let mut bytes = 0;
    for (name, schedule) in changes {
        if commands.is_empty() || bytes > META_COMMAND_BYTES_MAX as u64 / 2 {
            commands.push(Vec::new());
            bytes = 0;
        }
        bytes += schedule.as_ref().map_or(name.as_str().len() as u64 * 2, |it| it.bytes(&name));
        if let Some(command) = commands.last_mut() {
            command.push((name, schedule));
        }
    }
    commands.into_iter().map(ImportChange::Schedules).collect()
}

/// Plans the pauses, circuit breakers and push destinations of subscriptions that the target has.
fn controls(original: &Original, target: &ClusterMap) -> Vec<ImportChange> {
    let differing = original.subscriptions().filter_map(|it| {
        let mut wanted = original.map.controls(it.id).clone();
        let copy = target.subscription(it.name.as_str())?;
        wanted.paused |= owners::needs_pause(it, &original.map, target);
        // If the source has hidden a subscription's push secrets, it exports the subscription as paused. The copy keeps
        // the secrets that it already has.
        if original.hidden_secrets.as_ref().is_none_or(|hidden| hidden.contains(it.name.as_str())) {
            wanted.keep_push_secrets_of(target.controls(copy.id));
        }
        (wanted != *target.controls(copy.id)).then(|| ImportChange::Controls(it.name.clone(), wanted))
    });
    differing.collect()
}

/// Plans the creation or update of one subscription or route. Returns `None` if its copy is equal already.
fn subscription(wanted: &SubscriptionInfo, source: &ClusterMap, target: &ClusterMap) -> Result<Option<ImportChange>> {
    let mut route = source.routes.get(&wanted.id).cloned();
    let mut wanted = wanted.clone();
    let routed = route.iter_mut().flat_map(|route| &mut route.to).map(|to| &mut to.topic);
    for id in routed.chain(wanted.dead_letter.as_mut().map(|policy| &mut policy.topic)) {
        *id = destination(*id, source, target)?;
    }

    let present = target.subscriptions.get(&wanted.name).filter(|it| it.topic == wanted.topic);
    if present.is_some_and(|it| {
        **it == SubscriptionInfo { id: it.id, etag: it.etag, ..wanted.clone() }
            && target.routes.get(&it.id) == route.as_ref()
    }) {
        return Ok(None);
    }

    Ok(Some(match (present, route) {
        (None, Some(route)) => ImportChange::Route(RouteCommand::Create { subscription: creation_of(wanted), route }),
        (None, None) => ImportChange::Resource(ResourceChange::CreateSubscription(creation_of(wanted))),
        (Some(_), Some(route)) => ImportChange::Route(RouteCommand::Update { change: change_to(wanted), route }),
        (Some(_), None) => ImportChange::Resource(ResourceChange::UpdateSubscription(change_to(wanted))),
    }))
}

fn creation_of(wanted: SubscriptionInfo) -> NewSubscription {
    NewSubscription {
        time_ms: wanted.created_ms,
        request_id: String::new(),
        name: wanted.name,
        topic: wanted.topic,
        start: wanted.start,
        ack_deadline_ms: wanted.ack_deadline_ms,
        retry: wanted.retry,
        dead_letter: wanted.dead_letter,
        ordered: wanted.ordered,
        filter: wanted.filter,
        labels: wanted.labels,
    }
}

fn change_to(wanted: SubscriptionInfo) -> SubscriptionChange {
    SubscriptionChange {
        request_id: String::new(),
        name: wanted.name,
        etag: None,
        ack_deadline_ms: Some(wanted.ack_deadline_ms),
        retry: Some(wanted.retry),
        dead_letter: Some(wanted.dead_letter),
        filter: Some(wanted.filter),
        labels: Some(wanted.labels),
    }
}

/// Translates the id of a route's or dead letter's destination from the source to the target, where the topic has the
/// same name.
pub(crate) fn destination(id: TopicId, source: &ClusterMap, target: &ClusterMap) -> Result<TopicId> {
    if source.catalog.is_retired(id) && target.topic_by_id(id).is_some() {
        return Ok(id);
    }
    let name = source.topic_by_id(id).map(|topic| topic.name.as_str()).unwrap_or_default();
    let missing =
        || Error::Refused(format!("a route or dead letters go to topic {name}, which doesn't exist here; create it"));
    target.topic(name).map(|topic| topic.id).ok_or_else(missing)
}

/// The field of `quorate.catalog.v1.Schema` that distinguishes schemas with the same name.
#[derive(PartialEq, Message)]
pub(crate) struct Schema {
    #[prost(uint64, tag = 1)]
    id: u64,
}

pub(crate) fn binding(map: &ClusterMap, topic: &str) -> Option<SchemaBinding> {
    TopicSettings::decode(&*map.catalog.get(Kind::Topic, topic)?.bytes).ok()?.schema
}

fn decode_schema(bytes: &[u8]) -> catalog::Schema {
    catalog::Schema::decode(bytes).unwrap_or_default()
}

/// Whether importing a schema would remove revisions from a topic that takes publishes.
pub(crate) fn removes_used_revisions(target: &ClusterMap, name: &str, wanted: &[u8]) -> bool {
    let mut open = target.topics.values().filter(|topic| !target.is_importing(topic.id));
    let Some(present) = target.catalog.get(Kind::Schema, name) else { return false };
    let present = decode_schema(&present.bytes).revisions;
    let wanted = decode_schema(wanted).revisions;
    // A revision that was made the newest again keeps its id, and gets a later time.
    let is_kept = |old: &catalog::Revision| wanted.iter().any(|it| it.id == old.id && it.created_ms >= old.created_ms);
    !present.iter().all(is_kept)
        && open.any(|topic| binding(target, topic.name.as_str()).is_some_and(|it| it.name == name))
}

/// Plans the Pub/Sub settings of a topic and its subscriptions, its snapshots, and its schema.
fn documents(original: &Original, target: &ClusterMap) -> Result<Vec<CatalogCommand>> {
    let source = &original.map.catalog;
    let name = original.name.as_str();
    let of_topic = Some(Owner::Topic(original.topic.id));
    let snapshots =
        source.all(Kind::Snapshot).chain(target.catalog.all(Kind::Snapshot)).filter(|(_, it)| it.owner == of_topic);
    let mut owners: BTreeMap<_, _> = snapshots.map(|(name, _)| ((Kind::Snapshot, name), of_topic)).collect();
    owners.insert((Kind::Topic, name), of_topic);
    for it in target.subscriptions_of(original.topic.id) {
        owners.insert((Kind::Subscription, it.name.as_str()), Some(Owner::Subscription(it.id)));
    }
    let schema = binding(&original.map, name);
    owners.extend(
        schema
            .iter()
            .filter(|it| source.get(Kind::Schema, &it.name).is_some())
            .map(|it| ((Kind::Schema, it.name.as_str()), None)),
    );

    let mut commands = Vec::new();
    for ((kind, name), owner) in owners {
        let wanted =
            source.get(kind, name).filter(|it| kind != Kind::Snapshot || it.owner == owner).map(|it| it.bytes.clone());
        let present = target.catalog.get(kind, name);
        let is_other_schema =
            |one: &[u8], other: &[u8]| kind == Kind::Schema && Schema::decode(one) != Schema::decode(other);
        if present
            .zip(wanted.as_ref())
            .is_some_and(|(it, wanted)| it.owner != owner || is_other_schema(&it.bytes, wanted))
        {
            return Err(Error::Refused(format!("another schema or snapshot has the name {name}; delete it")));
        }
        let is_kept =
            kind == Kind::Schema && wanted.as_ref().is_some_and(|it| removes_used_revisions(target, name, it));
        if present.map(|it| &it.bytes) != wanted.as_ref() && !is_kept {
            let expected = present.map(|it| it.version);
            commands.push(CatalogCommand { kind, name: name.to_owned(), expected, bytes: wanted, owner, change: None });
        }
    }
    Ok(commands)
}
