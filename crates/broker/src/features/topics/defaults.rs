//! The retention of topics that choose none. The metadata's state machine turns the default limit on age into a
//! [kept time](quorate_model::meta::kept_time).

use futures::future::BoxFuture;
use quorate_model::access::Permission;
use quorate_model::meta::deduplication::TopicCommand;
use quorate_model::meta::kafka_settings::{CLEANUP_POLICY, KafkaSettings, RETENTION_MS};
use quorate_model::meta::kept_time::{KEPT_MS_DEFAULT, KEPT_TIME_LEVEL, has_former_default};
use quorate_model::meta::topic_options::TopicOptions;
use quorate_model::{NewTopic, Reason, Retention, TopicChange, TopicSettings, TopicSettingsChange};
use quorate_proto::v1;

use super::convert;
use crate::platform::error::ApiError;
use crate::session::Session;

/// Marks a new topic's limit of seven days as chosen, so that it doesn't become a kept time.
pub(super) fn mark_as_chosen(retention: Retention, is_keyed: bool, kafka: &mut KafkaSettings) {
    if has_former_default(retention, is_keyed, kafka) {
        kafka.0.insert(RETENTION_MS.to_owned(), KEPT_MS_DEFAULT.to_string());
    }
}

/// The limits of a topic after an update. If the topic keeps the default kept time, that counts as its limit on age,
/// because only a backlog outlasts it.
pub(super) fn limits_after(present: &TopicSettings, change: &TopicSettingsChange) -> Retention {
    let names_kept_time = change.cleanup.is_some_and(|it| it.acknowledged_ms.is_some());
    let default_ms = (present.cleanup.has_default_kept_time() && !names_kept_time).then_some(KEPT_MS_DEFAULT);
    change.retention.unwrap_or(Retention { age_ms: present.retention.age_ms.or(default_ms), ..present.retention })
}

impl Session {
    /// The retention that is proposed for a topic that sets none.
    #[must_use]
    pub fn default_retention(&self, is_keyed: bool) -> Retention {
        // A keyed topic keeps everything, because an event stream that has lost its first events would replay to a
        // wrong state.
        if is_keyed { Retention::UNLIMITED } else { self.broker.default_retention }
    }

    /// The kept time that an ordinary topic gets instead of the age in [`Session::default_retention`], if any.
    #[must_use]
    pub fn default_kept_ms(&self) -> Option<u64> {
        let has_level = self.cluster.map.current().level >= KEPT_TIME_LEVEL;
        (has_level && !self.broker.is_retention_age_set).then_some(KEPT_MS_DEFAULT)
    }

    /// The retention of a new topic, with the cluster's defaults.
    pub(super) fn new_retention(&self, topic: &v1::Topic) -> Result<Retention, ApiError> {
        let mut default = self.default_retention(topic.keyed || topic.compaction.is_some());
        if topic.queue {
            default.age_ms = None;
        }
        let mut retention = topic.retention.map_or(Ok(default), convert::retention)?;
        for limit in &topic.default_limits {
            match limit.as_str() {
                "age" => retention.age_ms = default.age_ms,
                "bytes" => retention.bytes = default.bytes,
                _ => return Err(ApiError::invalid(Reason::InvalidArgument, "default_limits", limit, "age or bytes")),
            }
        }
        Ok(retention)
    }

    /// Gives a topic that [`Session::change_catalog`] has just created a configured limit of seven days. The catalog's
    /// command can't mark that limit as chosen, so it may have become a kept time.
    pub fn restore_configured_limit<'a>(&'a self, new: &'a NewTopic) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(async move {
            let mut kafka = KafkaSettings::default();
            mark_as_chosen(new.retention, false, &mut kafka);
            if !self.broker.is_retention_age_set || kafka.0.is_empty() {
                return Ok(());
            }
            self.require(&|needs| needs.on(Permission::TopicsCreate, new.name.as_str())).await?;
            let change = TopicChange { retention: Some(new.retention), ..TopicChange::new(new.name.clone()) };
            let options = TopicOptions { kafka: Some(kafka), ..TopicOptions::default() };
            self.change(&TopicCommand::Update(change).with_options(options), self.deadline).await.map(drop)
        })
    }

    /// Makes an update that starts compaction remove the limit on age that nobody chose. A topic has such a limit only
    /// below [`KEPT_TIME_LEVEL`], and would keep it for ever, because compacted topics aren't converted.
    pub(super) fn lift_default_limit_if_compacted(&self, present: &TopicSettings, change: &mut TopicSettingsChange) {
        let Some(kafka) = change.kafka.as_mut().filter(|kafka| kafka.is_compacted()) else { return };
        if self.cluster.map.current().level < KEPT_TIME_LEVEL
            && !self.broker.is_retention_age_set
            && change.retention.is_none()
            && has_former_default(present.retention, present.is_keyed, &present.kafka)
        {
            let retention = change.retention.insert(Retention { age_ms: None, ..present.retention });
            if *retention == Retention::UNLIMITED {
                kafka.0.insert(CLEANUP_POLICY.to_owned(), "compact".to_owned());
            }
        }
    }
}
