//! Topics, as Google's clients see them.

use std::sync::Arc;

use quorate_broker::convert::wire_duration;
use quorate_broker::{ApiError, Deadline, KeptTimes as _};
use quorate_model::access::Permission;
use quorate_model::meta::catalog::{Kind, ResourceChange};
use quorate_model::{ClusterMap, Retention, TopicChange, TopicState};
use quorate_proto::v1;

use super::documents::{Stored, commit};
use super::fields::{self, RETENTION_MS};
use super::publishing::PUBLISH_BYTES_MAX;
use super::{PubSub, Result, validation};
use crate::google as g;
use crate::names::Project;
use crate::stored::{SchemaBinding, TopicSettings};

/// The label that chooses the number of partitions of a new topic.
const PARTITIONS_LABEL: &str = "quorate-partitions";

impl PubSub {
    pub(super) async fn create_topic(&self, topic: g::Topic, deadline: Deadline) -> Result<g::Topic> {
        let name = fields::new_name(Kind::Topic, &topic.name)?;
        check_supported(&topic)?;
        let map = self.session.newest_metadata(deadline).await?;
        let schema = topic.schema_settings.as_ref().map(|settings| validation::bind(&map, settings)).transpose()?;
        let settings = TopicSettings { retention_ms: retention_ms(&topic)?, schema };
        let partitions = topic.labels.get(PARTITIONS_LABEL);
        let partitions =
            partitions.map(|text| text.parse().map_err(|_| fields::invalid(PARTITIONS_LABEL, text, "a number")));
        let own = v1::Topic {
            name: name.local.clone(),
            partitions: partitions.transpose()?,
            max_message_bytes: PUBLISH_BYTES_MAX as u64,
            labels: topic.labels,
            ..v1::Topic::default()
        };
        let mut new = self.session.prepare_topic(own).await?;
        // A kept time follows the duration by itself, but a limit must be lengthened.
        if self.session.default_kept_ms().is_none() {
            new.retention = lengthened(new.retention, settings.retention_ms).unwrap_or(new.retention);
        }
        let command = settings.write(&map, &name.local, Some(ResourceChange::CreateTopic(new.clone())));
        let map = commit(&self.session, command, deadline).await?;
        self.session.restore_configured_limit(&new).await?;

        shown(&map, &name.project, &name.local)
    }

    pub(super) async fn get_topic(&self, request: g::GetTopicRequest, deadline: Deadline) -> Result<g::Topic> {
        let name = fields::name(Kind::Topic, "topic", &request.topic)?;
        shown(&*self.session.newest_metadata(deadline).await?, &name.project, &name.local)
    }

    pub(super) async fn update_topic(&self, request: g::UpdateTopicRequest, deadline: Deadline) -> Result<g::Topic> {
        let given = request.topic.ok_or_else(|| ApiError::missing("topic"))?;
        let name = fields::name(Kind::Topic, "topic.name", &given.name)?;
        check_supported(&given)?;

        let map = self.session.newest_metadata(deadline).await?;
        let mut settings = settings_of(&map, find(&map, &name.local)?)?;
        let mut schema = shown(&map, &name.project, &name.local)?.schema_settings;
        let mut labels = None;
        let new = given.schema_settings.clone().unwrap_or_default();
        let mut is_schema_named = false;
        let mut raised_ms = 0;

        for path in fields::paths(request.update_mask)? {
            is_schema_named |= path.starts_with("schema_settings");
            match path.as_str() {
                "labels" => labels = Some(given.labels.clone()),
                "message_retention_duration" => {
                    raised_ms = retention_ms(&given)?;
                    settings.retention_ms = raised_ms;
                }
                "schema_settings" => schema.clone_from(&given.schema_settings),
                "schema_settings.schema" => schema.get_or_insert_default().schema.clone_from(&new.schema),
                "schema_settings.encoding" => schema.get_or_insert_default().encoding = new.encoding,
                "schema_settings.first_revision_id" => {
                    schema.get_or_insert_default().first_revision_id.clone_from(&new.first_revision_id)
                }
                "schema_settings.last_revision_id" => {
                    schema.get_or_insert_default().last_revision_id.clone_from(&new.last_revision_id)
                }
                "message_storage_policy" | "kms_key_name" | "ingestion_data_source_settings" | "message_transforms" => {
                }
                _ => return Err(fields::immutable(&path)),
            }
        }

        if is_schema_named {
            let schema = schema.filter(|schema| *schema != g::SchemaSettings::default());
            let binding = schema.map(|schema| validation::bind(&map, &schema)).transpose()?;
            settings.schema = binding.map(|binding| replacing(settings.schema.take(), binding));
        }

        let change = TopicChange { labels, ..retaining(find(&map, &name.local)?, raised_ms) };
        let command = settings.write(&map, &name.local, Some(ResourceChange::UpdateTopic(change)));
        shown(&*commit(&self.session, command, deadline).await?, &name.project, &name.local)
    }

    pub(super) async fn delete_topic(&self, request: g::DeleteTopicRequest, deadline: Deadline) -> Result<()> {
        let name = fields::name(Kind::Topic, "topic", &request.topic)?;
        let map = self.session.newest_metadata(deadline).await?;
        let topic = find(&map, &name.local)?.name.clone();

        let command = TopicSettings::delete(&map, &name.local, Some(ResourceChange::RetireTopic(topic)));
        commit(&self.session, command, deadline).await.map(drop)
    }

    pub(super) async fn list_topics(
        &self,
        request: g::ListTopicsRequest,
        deadline: Deadline,
    ) -> Result<g::ListTopicsResponse> {
        let project = fields::project(&request.project)?;
        let map = self.session.newest_metadata(deadline).await?;
        let live = map.topics.values().filter(|topic| !map.catalog.is_retired(topic.id));
        let names = live.map(|topic| topic.name.as_str()).filter(|name| project.contains(name));
        let (names, next_page_token) =
            fields::page(&self.session, Permission::TopicsGet, names, request.page_size, &request.page_token)?;
        let topics = names.into_iter().map(|name| shown(&map, &project, name)).collect::<Result<_>>()?;
        Ok(g::ListTopicsResponse { topics, next_page_token })
    }
}

/// The binding that replaces a topic's `present` one. It keeps the settings that this API can't express, unless it
/// attaches another schema in place of one that only this API's publishers had to match.
fn replacing(present: Option<SchemaBinding>, new: SchemaBinding) -> SchemaBinding {
    let Some(present) = present.filter(|present| present.enforced || present.id == new.id) else { return new };
    let SchemaBinding { enforced, attached_by_pubsub, registry_header, .. } = present;
    SchemaBinding { enforced, attached_by_pubsub, registry_header, ..new }
}

/// Looks up a topic that hasn't been deleted.
pub(super) fn find<'a>(map: &'a ClusterMap, name: &str) -> Result<&'a Arc<TopicState>> {
    map.topic(name).filter(|topic| !map.catalog.is_retired(topic.id)).ok_or_else(|| ApiError::topic_not_found(name))
}

/// The change that raises a topic's limit on age to at least `ms`. It never lowers the limit: other readers may rely on
/// it.
pub(super) fn retaining(topic: &TopicState, ms: u64) -> TopicChange {
    TopicChange {
        request_id: String::new(),
        name: topic.name.clone(),
        etag: Some(topic.etag),
        partitions: None,
        replication_factor: None,
        retention: lengthened(topic.retention, ms),
        max_message_bytes: None,
        labels: None,
    }
}

fn lengthened(retention: Retention, ms: u64) -> Option<Retention> {
    (retention.age_ms? < ms).then_some(Retention { age_ms: Some(ms), ..retention })
}

fn retention_ms(topic: &g::Topic) -> Result<u64> {
    fields::millis("message_retention_duration", topic.message_retention_duration, RETENTION_MS, 0)
}

fn check_supported(topic: &g::Topic) -> Result<()> {
    fields::refuse_unless_empty(&[
        ("message_storage_policy", topic.message_storage_policy.is_empty()),
        ("kms_key_name", topic.kms_key_name.is_empty()),
        ("ingestion_data_source_settings", topic.ingestion_data_source_settings.is_empty()),
        ("message_transforms", topic.message_transforms.is_empty()),
        ("tags", topic.tags.is_empty()),
    ])
}

/// Returns a topic's Pub/Sub settings. A topic created through `quorate.v1` uses only its native retention until the
/// Pub/Sub API sets one.
pub(super) fn settings_of(map: &ClusterMap, topic: &TopicState) -> Result<TopicSettings> {
    Ok(TopicSettings::load(map, topic.name.as_str())?.unwrap_or(TopicSettings { retention_ms: u64::MAX, schema: None }))
}

/// The retention that was set on a topic, by whichever API created it.
pub(super) fn retention_of(map: &ClusterMap, topic: &TopicState) -> Result<Option<prost_types::Duration>> {
    let native_ms = || topic.retention.age_ms.or_else(|| map.lifetime_ms(topic.id));
    let ms = Some(settings_of(map, topic)?.retention_ms).filter(|ms| *ms < u64::MAX).or_else(native_ms);
    Ok(ms.filter(|ms| *ms > 0).and_then(wire_duration))
}

fn shown(map: &ClusterMap, project: &Project, name: &str) -> Result<g::Topic> {
    let topic = find(map, name)?;
    let settings = TopicSettings::load(map, name)?.unwrap_or_default();
    Ok(g::Topic {
        name: project.full(Kind::Topic, name),
        labels: topic.labels.clone(),
        schema_settings: settings.schema.map(|binding| validation::shown(map, project, binding)).transpose()?,
        message_retention_duration: retention_of(map, topic)?,
        ..g::Topic::default()
    })
}
