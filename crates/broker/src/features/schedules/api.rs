//! `ScheduleService`: creates, lists, pauses, runs and deletes schedules.

use std::sync::Arc;

use quorate_model::access::{AccessMode, Permission};
use quorate_model::batch::kafka::partition_for_record;
use quorate_model::meta::Owner;
use quorate_model::meta::schedules::{Definition, Schedule, ScheduleChange, ScheduleCommand, ScheduleRejected, Timing};
use quorate_model::{ClusterMap, MetaCommand, MetaRejected, Reason, ScheduleName, TopicName, TopicState};
use quorate_proto::v1;

use super::engine::{Named, manual_run};
use super::{convert, warnings};
use crate::log::convert::paging::Paging;
use crate::log::rules::{Origin, TopicRules};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{LIST_BYTES, REQUEST_ID_BYTES};
use crate::platform::partition::Partition;
use crate::routing::router::LEADER_POLL;
use crate::session::operations::unary_operations;
use crate::session::{NewMessage, Publish, Session};

fn rejected(why: ScheduleRejected) -> ApiError {
    MetaRejected::from(why).into()
}

fn find(map: &ClusterMap, name: ScheduleName) -> Result<Named, ApiError> {
    let found = map.schedules().get(&name).cloned();
    found.map(|schedule| (name.clone(), schedule)).ok_or_else(|| rejected(ScheduleRejected::NotFound(name)))
}

unary_operations! {
    /// Creates or replaces a schedule.
    put_schedule(PutScheduleRequest) -> PutScheduleResponse = handle_put_schedule;
    /// Returns a schedule with its status.
    get_schedule(GetScheduleRequest) -> GetScheduleResponse = handle_get_schedule;
    /// Returns a page of the schedules that the caller may see.
    list_schedules(ListSchedulesRequest) -> ListSchedulesResponse = handle_list_schedules;
    /// Pauses a schedule.
    pause_schedule(PauseScheduleRequest) -> PauseScheduleResponse = handle_pause_schedule;
    /// Ends the pause of a schedule.
    resume_schedule(ResumeScheduleRequest) -> ResumeScheduleResponse = handle_resume_schedule;
    /// Publishes the message of a schedule now.
    run_schedule(RunScheduleRequest) -> RunScheduleResponse = handle_run_schedule;
    /// Deletes a schedule.
    delete_schedule(DeleteScheduleRequest) -> DeleteScheduleResponse = handle_delete_schedule;
}

impl Session {
    async fn handle_put_schedule(
        &self,
        request: v1::PutScheduleRequest,
        deadline: Deadline,
    ) -> Result<v1::PutScheduleResponse, ApiError> {
        let v1::PutScheduleRequest { schedule, create_only, validate_only } = request;
        let schedule = schedule.ok_or_else(|| ApiError::missing("schedule"))?;
        let name = ScheduleName::parse(&schedule.name)?;
        let is_paused = schedule.paused;
        let map = self.cluster.known_map(deadline).await?;
        let topic = TopicName::parse(&schedule.topic).map_err(|error| ApiError::from(error).with("field", &"topic"))?;
        let now_ms = self.certain_time(deadline).await?;
        // The definition is validated before the topic is looked up, so that the schedules in a file can be checked
        // before their topics are created.
        let (timing, missed, message) = convert::definition(schedule)?;
        self.check_unambiguous(&name, &timing).await?;
        let topic = self.cluster.topic(topic.as_str()).await?;
        self.cluster.check_open(topic.id).await?;
        let definition = Definition { topic: topic.id, timing, missed, message };
        let record = manual_run(&name, topic.name.as_str(), &definition.message, now_ms);
        let count = topic.partition_count();
        let key = if record.ordering_key.is_empty() { name.as_str().as_bytes() } else { &record.ordering_key };
        let by_record = partition_for_record(topic.id, &record, count).filter(|_| !record.ordering_key.is_empty());
        let partition = by_record.unwrap_or_else(|| topic.id.partition_for_key(key, count));
        Partition::of(&topic, partition)?.check_writable()?;
        let rules = TopicRules::of_topic(&self.cluster, &topic, Origin::Schedule);
        rules.check(&record, None)?;
        rules.check_schema(&self.cluster, &record).await?;

        let owner = self.as_owner_of(&topic).await;
        let new = Schedule { definition, partition, created_ms: now_ms, since_ms: now_ms, is_paused, owner };
        let changed = map.schedules().get(&name).is_none_or(|old| old.definition != new.definition);
        let schedule = if !validate_only {
            self.change_schedule(name.clone(), ScheduleChange::Put { new: Box::new(new), create_only }, deadline)
                .await?;
            self.described(name, deadline).await?
        } else if create_only && changed && map.schedules().contains_key(&name) {
            return Err(rejected(ScheduleRejected::Exists(name)));
        } else {
            let replaced = map.replaced_schedule(&name, new).map_err(rejected)?;
            self.wire_schedule(&map, &name, &replaced, None)
        };
        Ok(v1::PutScheduleResponse { schedule: Some(schedule), changed })
    }

    /// Refuses an ambiguous timing, unless the schedule has it already.
    async fn check_unambiguous(&self, name: &ScheduleName, timing: &Timing) -> Result<(), ApiError> {
        let Some(refusal) = warnings::refusal(timing) else { return Ok(()) };
        let has_it = |map: &ClusterMap| {
            let stored = map.schedules().get(name)?;
            warnings::has_same_rhythm(&stored.definition.timing, timing).then_some(())
        };
        self.cluster.find(has_it).await?.ok_or(refusal)
    }

    async fn handle_get_schedule(
        &self,
        request: v1::GetScheduleRequest,
        deadline: Deadline,
    ) -> Result<v1::GetScheduleResponse, ApiError> {
        let schedule = self.described(ScheduleName::parse(&request.name)?, deadline).await?;
        Ok(v1::GetScheduleResponse { schedule: Some(schedule) })
    }

    async fn handle_list_schedules(
        &self,
        request: v1::ListSchedulesRequest,
        deadline: Deadline,
    ) -> Result<v1::ListSchedulesResponse, ApiError> {
        let asked = Paging::<ScheduleName>::of(request.page_size, &request.page_token)?;
        let map = self.cluster.known_map(deadline).await?;
        let topic = match request.topic.as_str() {
            "" => None,
            name => Some(self.cluster.topic(TopicName::parse_existing(name)?.as_str()).await?.id),
        };
        let rest = map.schedules().starting_at(asked.from());
        let rest = rest.filter(|(_, it)| topic.is_none_or(|topic| it.definition.topic == topic));
        let rest = rest.filter(|(name, it)| self.sees_schedule(&map, name, it));
        let (page, next_page_token) =
            asked.cut_by_bytes(rest, |(name, _)| name.clone(), LIST_BYTES, |(_, it)| it.definition.message.bytes());
        let page = Vec::from_iter(page.into_iter().map(|(name, it)| (name.clone(), Arc::clone(it))));
        Ok(v1::ListSchedulesResponse { schedules: self.with_statuses(&map, &page, deadline).await, next_page_token })
    }

    async fn handle_pause_schedule(
        &self,
        request: v1::PauseScheduleRequest,
        deadline: Deadline,
    ) -> Result<v1::PauseScheduleResponse, ApiError> {
        let (name, _) = self.changeable(&request.name, deadline).await?;
        // A pause must also work while the clocks disagree. A wrong time changes only which occurrences were due.
        self.change_schedule(name.clone(), ScheduleChange::PauseAt(self.now_ms()), deadline).await?;
        Ok(v1::PauseScheduleResponse { schedule: Some(self.described(name, deadline).await?) })
    }

    async fn handle_resume_schedule(
        &self,
        request: v1::ResumeScheduleRequest,
        deadline: Deadline,
    ) -> Result<v1::ResumeScheduleResponse, ApiError> {
        let (name, schedule) = self.changeable(&request.name, deadline).await?;
        // A schedule that keeps its start continues after its stored progress, as it does after downtime.
        let since_ms = if request.catch_up { schedule.since_ms } else { self.certain_time(deadline).await? };
        self.change_schedule(name.clone(), ScheduleChange::Resume(since_ms), deadline).await?;
        Ok(v1::ResumeScheduleResponse { schedule: Some(self.described(name, deadline).await?) })
    }

    async fn handle_run_schedule(
        &self,
        request: v1::RunScheduleRequest,
        deadline: Deadline,
    ) -> Result<v1::RunScheduleResponse, ApiError> {
        let v1::RunScheduleRequest { name, request_id } = request;
        if request_id.len() > REQUEST_ID_BYTES {
            let value = format!("{} bytes", request_id.len());
            let expected = format!("at most {REQUEST_ID_BYTES} bytes");
            return Err(ApiError::invalid(Reason::InvalidArgument, "request_id", &value, &expected));
        }
        let (name, schedule) = self.changeable(&name, deadline).await?;
        let partition = self.cluster.partition(schedule.definition.topic, schedule.partition).await?;
        let topic = partition.topic.to_string();
        let record = manual_run(&name, &topic, &schedule.definition.message, self.now_ms());
        self.may_publish(&topic).await?;
        self.audit("schedules.run", name.as_str(), String::new(), deadline).await?;
        // The hash includes the schedule's name, so that two schedules of one topic can use the same request id.
        let hash = xxhash_rust::xxh3::xxh3_128(format!("{name} {request_id}").as_bytes());
        let message = NewMessage { record, deduplication_id: (!request_id.is_empty()).then(|| format!("{hash:x}")) };
        let partition = message.record.ordering_key.is_empty().then_some(schedule.partition);
        let publish = Publish { topic, partition, messages: Box::new([Ok(message)].into_iter()), is_atomic: true };
        let published = self.publish(publish).await?.pop().ok_or_else(ApiError::unexpected_reply)??;
        Ok(v1::RunScheduleResponse { message_id: published.id.to_string() })
    }

    async fn handle_delete_schedule(
        &self,
        request: v1::DeleteScheduleRequest,
        deadline: Deadline,
    ) -> Result<v1::DeleteScheduleResponse, ApiError> {
        let (name, _) = self.changeable(&request.name, deadline).await?;
        self.change_schedule(name, ScheduleChange::Delete, deadline).await?;
        Ok(v1::DeleteScheduleResponse {})
    }

    /// Whether a list shows a schedule to the caller. A caller who may delete a topic sees all schedules that publish
    /// to it.
    pub(crate) fn sees_schedule(&self, map: &ClusterMap, name: &ScheduleName, schedule: &Schedule) -> bool {
        let topic = map.topic_by_id(schedule.definition.topic);
        self.may(Permission::SubscriptionsGet, name.as_str())
            || topic.is_some_and(|topic| self.may(Permission::TopicsDelete, topic.name.as_str()))
    }

    /// Finds a schedule that may be changed. Fails while its topic is being imported, for example by a mirror.
    async fn changeable(&self, name: &str, deadline: Deadline) -> Result<Named, ApiError> {
        let name = ScheduleName::parse(name)?;
        self.cluster.known_map(deadline).await?;
        let (name, schedule) = self.existing_schedule(name).await?;
        self.cluster.check_open(schedule.definition.topic).await?;
        Ok((name, schedule))
    }

    async fn existing_schedule(&self, name: ScheduleName) -> Result<Named, ApiError> {
        self.cluster.find(|map| map.schedules().get(&name).map(drop)).await?;
        find(&self.cluster.map.current(), name)
    }

    async fn change_schedule(
        &self,
        name: ScheduleName,
        change: ScheduleChange,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let command = MetaCommand::Schedule(Box::new(ScheduleCommand { name, change }));
        if let quorate_model::MetaReply::Updated { version } = self.change(&command, deadline).await? {
            self.cluster.map.reaching(version, deadline.within(deadline.remaining() / 2)).await;
        }
        Ok(())
    }

    /// Waits until the nodes' clocks agree, and returns the time. A schedule that began at a wrong time would publish
    /// too much or nothing.
    async fn certain_time(&self, deadline: Deadline) -> Result<u64, ApiError> {
        let until = deadline.for_election();
        while self.is_time_uncertain() {
            if until.expired() {
                return Err(ApiError::new(
                    Reason::Unreachable,
                    "the nodes don't agree on the time; check their clocks",
                ));
            }
            tokio::time::sleep(LEADER_POLL).await;
        }
        Ok(self.now_ms())
    }

    /// The caller as the owner of a new schedule, which publishes with its owner's permissions. `None` if the cluster
    /// isn't closed and the caller has no grant to publish: closing the cluster would stop a schedule with that owner.
    async fn as_owner_of(&self, topic: &TopicState) -> Option<Owner> {
        self.refresh_unknown_key().await;
        let map = self.cluster.map.current();
        let identities = self.caller.identities(&map);
        let (caller, groups) = identities.split_first()?;
        let is_allowed = |it: &&_| map.access.allows(it, Permission::TopicsPublish, topic.name.as_str()).is_some();
        let group = groups.iter().find(is_allowed).cloned();
        (map.access.mode == AccessMode::Closed || group.is_some() || is_allowed(&caller))
            .then(|| Owner { caller: caller.clone(), group })
    }

    async fn described(&self, name: ScheduleName, deadline: Deadline) -> Result<v1::Schedule, ApiError> {
        self.cluster.known_map(deadline).await?;
        let named = self.existing_schedule(name).await?;
        let described = self.with_statuses(&self.cluster.map.current(), &[named], deadline).await.pop();
        described.ok_or_else(ApiError::unexpected_reply)
    }

    async fn with_statuses(&self, map: &ClusterMap, page: &[Named], deadline: Deadline) -> Vec<v1::Schedule> {
        if page.is_empty() {
            return Vec::new();
        }
        let names = page.iter().map(|(name, _)| name.to_string()).collect();
        let mut statuses = self.schedule_statuses(map, names, deadline.within(deadline.remaining() / 2)).await;
        let mut schedules = Vec::new();
        for (name, schedule) in page {
            schedules.push(self.wire_schedule(map, name, schedule, statuses.remove(name.as_str())));
            tokio::task::consume_budget().await;
        }
        schedules
    }
}
