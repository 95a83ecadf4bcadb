//! Named snapshots, and `Seek`.

use bytes::Bytes;
use quorate_broker::{ApiError, Deadline, convert};
use quorate_model::access::Permission;
use quorate_model::meta::catalog::{CatalogCommand, Kind, Owner};
use quorate_model::meta::check_labels;
use quorate_model::partition::subscription::SubscriptionSnapshot;
use quorate_model::{ClusterMap, Reason, SubscriptionInfo};
use quorate_proto::v1;

use super::documents::{Named, Stored, commit, not_found};
use super::fields::{self, DAY_MS, HOUR_MS};
use super::subscriptions::attached;
use super::{PubSub, Result, topics};
use crate::google as g;
use crate::google::seek_request::Target;
use crate::names::Project;
use crate::stored::Snapshot;

/// A snapshot expires when its oldest message reaches this age or is removed by retention.
const LIFE_MS: u64 = 7 * DAY_MS;

impl PubSub {
    pub(super) async fn create_snapshot(
        &self,
        request: g::CreateSnapshotRequest,
        deadline: Deadline,
    ) -> Result<g::Snapshot> {
        let subscription = fields::name(Kind::Subscription, "subscription", &request.subscription)?;
        let name = fields::new_name(Kind::Snapshot, &request.name)?;
        let map = self.session.newest_metadata(deadline).await?;
        check_labels(&request.labels)?;
        Snapshot::check_absent(&map, &name)?;
        let (info, _) = attached(&map, &subscription.local)?;
        let get = v1::GetSubscriptionRequest { name: subscription.local.clone(), without_status: false };
        let status = self.session.get_subscription(get).await?.subscription.unwrap_or_default().partition_status;
        let age_ms =
            status.iter().filter_map(|it| u64::try_from(it.oldest_unacknowledged_age?.seconds * 1_000).ok()).max();
        let kept_ms = map.topic_by_id(info.topic).and_then(|topic| topic.retention.age_ms).unwrap_or(LIFE_MS);
        let life_ms = kept_ms.min(LIFE_MS).saturating_sub(age_ms.unwrap_or(0));
        if life_ms < HOUR_MS {
            let text = format!(
                "the snapshot would expire in {} s with its oldest message; an hour is the minimum",
                life_ms / 1_000
            );
            return Err(ApiError::new(Reason::ResourceUnusable, text));
        }
        let position = self.position(&subscription.local).await?;
        let snapshot = Snapshot {
            expires_ms: self.session.now_ms() + life_ms,
            labels: request.labels,
            position,
            ..Default::default()
        };
        let command =
            CatalogCommand { owner: Some(Owner::Topic(info.topic)), ..snapshot.write(&map, &name.local, None) };
        shown(&*commit(&self.session, command, deadline).await?, &name.project, &name.local)
    }

    pub(super) async fn get_snapshot(&self, request: g::GetSnapshotRequest, deadline: Deadline) -> Result<g::Snapshot> {
        let name = fields::name(Kind::Snapshot, "snapshot", &request.snapshot)?;
        shown(&*self.session.newest_metadata(deadline).await?, &name.project, &name.local)
    }

    pub(super) async fn update_snapshot(
        &self,
        request: g::UpdateSnapshotRequest,
        deadline: Deadline,
    ) -> Result<g::Snapshot> {
        let given = request.snapshot.ok_or_else(|| ApiError::missing("snapshot"))?;
        let name = fields::name(Kind::Snapshot, "snapshot.name", &given.name)?;
        let map = self.session.newest_metadata(deadline).await?;
        check_labels(&given.labels)?;
        if let Some(path) = fields::paths(request.update_mask)?.iter().find(|path| *path != "labels") {
            return Err(fields::immutable(path));
        }
        let command =
            Snapshot { labels: given.labels, ..Snapshot::existing(&map, &name)? }.write(&map, &name.local, None);
        shown(&*commit(&self.session, command, deadline).await?, &name.project, &name.local)
    }

    pub(super) async fn delete_snapshot(&self, request: g::DeleteSnapshotRequest, deadline: Deadline) -> Result<()> {
        let name = fields::name(Kind::Snapshot, "snapshot", &request.snapshot)?;
        let map = self.session.newest_metadata(deadline).await?;
        Snapshot::existing(&map, &name)?;
        commit(&self.session, Snapshot::delete(&map, &name.local, None), deadline).await.map(drop)
    }

    pub(super) async fn list_snapshots(
        &self,
        request: g::ListSnapshotsRequest,
        deadline: Deadline,
    ) -> Result<g::ListSnapshotsResponse> {
        let project = fields::project(&request.project)?;
        let map = self.session.newest_metadata(deadline).await?;
        let names = map.catalog.all(Kind::Snapshot).map(|(name, _)| name).filter(|name| project.contains(name));
        let (names, next_page_token) =
            fields::page(&self.session, Permission::SubscriptionsGet, names, request.page_size, &request.page_token)?;
        let snapshots = names.into_iter().map(|name| shown(&map, &project, name)).collect::<Result<_>>()?;
        Ok(g::ListSnapshotsResponse { snapshots, next_page_token })
    }

    pub(super) async fn list_topic_snapshots(
        &self,
        request: g::ListTopicSnapshotsRequest,
        deadline: Deadline,
    ) -> Result<g::ListTopicSnapshotsResponse> {
        let topic = fields::name(Kind::Topic, "topic", &request.topic)?;
        let map = self.session.newest_metadata(deadline).await?;
        let owner = Some(Owner::Topic(topics::find(&map, &topic.local)?.id));
        let names = map.catalog.all(Kind::Snapshot).filter(|(_, it)| it.owner == owner).map(|(name, _)| name);
        let is_owner = self.session.may(Permission::TopicsDelete, &topic.local);
        let names = names.filter(|name| is_owner || self.session.may(Permission::SubscriptionsGet, name));
        let (names, next_page_token) = fields::page_of(names, request.page_size, &request.page_token)?;
        let snapshots = names.into_iter().map(|name| topic.project.full(Kind::Snapshot, name)).collect();
        Ok(g::ListTopicSnapshotsResponse { snapshots, next_page_token })
    }

    pub(super) async fn seek(&self, request: g::SeekRequest, deadline: Deadline) -> Result<g::SeekResponse> {
        let name = fields::name(Kind::Subscription, "subscription", &request.subscription)?.local;
        let map = self.session.newest_metadata(deadline).await?;
        let (info, settings) = attached(&map, &name)?;
        let topic = map.topic_by_id(info.topic).ok_or_else(|| ApiError::topic_not_found(&info.topic))?;
        let topic_retains = topics::settings_of(&map, topic)?.retention_ms > 0;
        let snapshot = match request.target.ok_or_else(|| ApiError::missing("time or snapshot"))? {
            Target::Snapshot(text) => {
                Snapshot::existing(&map, &fields::name(Kind::Snapshot, "snapshot", &text)?)?.position
            }
            Target::Time(time) => {
                // How far back the seek may go: to the start of the log if the topic has a retention; otherwise to the
                // subscription's creation if it retains acknowledged messages; otherwise only to its unacknowledged
                // messages.
                let mut earliest = SubscriptionSnapshot { topic: topic.id, ..Default::default() };
                if !topic_retains && settings.retain_acked {
                    (0..)
                        .zip(&info.start)
                        .for_each(|(index, start)| earliest.partitions.entry(index).or_default().skip_to(*start));
                } else if !topic_retains {
                    let now = SubscriptionSnapshot::decode(&self.position(&name).await?);
                    earliest = now.map_err(|error| ApiError::internal(error.to_string()))?;
                }
                self.advanced(earliest, &info, time).await?
            }
        };
        let seek = v1::SeekSubscriptionRequest { name, snapshot, ..Default::default() };
        self.session.seek_subscription(seek).await.map(|_| g::SeekResponse {})
    }

    /// Advances a subscription's position so that all messages before `time` count as settled too, and encodes it.
    async fn advanced(
        &self,
        mut position: SubscriptionSnapshot,
        subscription: &SubscriptionInfo,
        time: prost_types::Timestamp,
    ) -> Result<Bytes> {
        let time_ms = if time.seconds < 0 { 0 } else { convert::time_ms(time, Reason::InvalidPosition, "time")? };
        for (index, offset) in (0..).zip(self.session.seek_offsets(subscription, time_ms).await?) {
            position.partitions.entry(index).or_default().skip_to(offset);
        }
        Ok(position.encode())
    }

    async fn position(&self, subscription: &str) -> Result<Bytes> {
        let request = v1::SnapshotSubscriptionRequest { name: subscription.to_owned() };
        Ok(self.session.snapshot_subscription(request).await?.snapshot)
    }
}

fn shown(map: &ClusterMap, project: &Project, local: &str) -> Result<g::Snapshot> {
    let name = project.full(Kind::Snapshot, local);
    let owner = map.catalog.get(Kind::Snapshot, local).and_then(|it| it.owner);
    let (Some(snapshot), Some(Owner::Topic(topic))) = (Snapshot::load(map, local)?, owner) else {
        return Err(not_found(&name));
    };
    let expire_time = Some(convert::timestamp(snapshot.expires_ms));
    Ok(g::Snapshot { name, topic: fields::topic_name(map, project, topic), expire_time, labels: snapshot.labels })
}
