//! Promotes mirrors, and records where each one's history leaves that of its source. Needs no source.

use std::collections::BTreeSet;
use std::ops::Range;

use quorate_client::Client;
use quorate_model::meta::catalog::{Kind, Owner};
use quorate_model::partition::import::Positions;
use quorate_model::{ClusterMap, GroupId, PartitionId, Reason, SubscriptionName, TopicName, TopicState};
use serde::{Deserialize, Serialize};

use super::{Status, status};
use crate::cluster::{Cluster, groups};
use crate::original::Original;
use crate::owners::owners_in;
use crate::placeholders::{self, last_gap};
use crate::skipping::{self, EstimateTimes, Skip};
use crate::{Error, Result, Selection, Sender, catalog, each, senders};

/// How topics are promoted.
#[derive(Clone, Copy, Debug, Default)]
pub struct PromotionOptions {
    /// Also promotes topics whose initial copy is incomplete.
    pub force: bool,
    /// Leaves this many offsets unused in each partition. `None`: an estimate of those that the source has used since
    /// the last sync.
    pub skip_offsets: Option<u64>,
    /// Pauses the schedules and push subscriptions before they can run.
    pub paused: bool,
}

/// The result of [`promote`].
#[derive(Debug, Default)]
pub struct Promoted {
    /// The topics. Their end offsets don't include skipped offsets.
    pub topics: Vec<Status>,
    /// The most offsets that a partition has left unused.
    pub skipped_offsets: u64,
    /// Topics whose new messages may get the ids and offsets of messages that weren't mirrored.
    pub reusing_ids: Vec<TopicName>,
    /// Topics that [`promotions`] won't list, because the catalog is full.
    pub unrecorded: Vec<TopicName>,
    /// The subscriptions that deliver nothing, because they are paused or an owner lacks a permission.
    pub stopped: Vec<SubscriptionName>,
}

/// The content of a promotion's catalog document, as JSON.
#[derive(Serialize, Deserialize)]
struct Record {
    promoted_ms: u64,
    synced_ms: Option<u64>,
    end_offsets: Vec<u64>,
}

/// The name of the catalog document that records a topic's promotion. It can't collide with a topic's own document,
/// because no topic name contains a slash.
fn document_name(topic: &TopicState) -> String {
    format!("promotion/{}", topic.id)
}

/// Lists the promoted topics, each with its status at the promotion.
///
/// # Errors
/// If the cluster doesn't answer.
pub async fn promotions(target: &Client) -> Result<Vec<Status>> {
    let (map, _) = Cluster::new(target).map().await?;
    let rows = map.topics.values().filter(|topic| !map.is_importing(topic.id)).filter_map(|topic| {
        let document = map.catalog.get(Kind::Topic, &document_name(topic))?;
        let Record { promoted_ms, synced_ms, end_offsets } = serde_json::from_slice(&document.bytes).ok()?;
        let seconds_behind = synced_ms.map(|synced_ms| promoted_ms.saturating_sub(synced_ms) / 1_000);
        Some(Status { topic: topic.name.clone(), synced_ms, seconds_behind, messages_behind: None, end_offsets })
    });
    Ok(rows.collect())
}

/// Permanently opens mirrored topics to publishers and subscribers, along with the destinations of their routes and
/// dead letters, and the check topics of their half messages.
///
/// `opened` gets the schedules and push subscriptions of each topic as soon as it is open. They run even if a later
/// topic fails, and a second call doesn't name them again.
///
/// # Errors
/// Without `force`, if a topic's initial copy is incomplete; then none is promoted. After any other error, call it
/// again.
pub async fn promote(
    target: &Client,
    topics: &Selection,
    options: PromotionOptions,
    opened: &mut Vec<Sender>,
) -> Result<Promoted> {
    let PromotionOptions { force, skip_offsets, paused } = options;
    let cluster = Cluster::new(target);
    let (map, _) = cluster.map().await?;

    let all = Original::all(&map, None);
    topics.check("topic", all.iter().map(|it| &it.name))?;
    let mirrored = select(&cluster, topics.clone(), &all).await?;
    if mirrored.is_empty() {
        return Err(Error::Refused("none of these topics is a mirror; see `quorate mirror status`".to_owned()));
    }
    let rows = status(None, target, &Selection(mirrored.iter().map(|it| it.name.to_string()).collect())).await?;
    if let Some(Status { topic, .. }) = rows.iter().find(|row| row.synced_ms.is_none() && !force) {
        return Err(Error::Refused(format!(
            "topic {topic} was never copied whole, and may lack its subscriptions; --force promotes it anyway"
        )));
    }

    let mut promoted = Promoted { stopped: stopped(&mirrored), ..Promoted::default() };
    for mut row in rows {
        let Some(copy) = mirrored.iter().find(|it| it.name == row.topic) else { continue };
        let topic = &copy.topic;
        let synced_ms = row.synced_ms;
        let gaps = topic.partition_ids().map(|(id, it)| finish(&cluster, &map, id, it.group, skip_offsets, synced_ms));
        let mut gaps = each(gaps).await?;
        gaps.sort_unstable_by_key(|it| it.partition);
        row.end_offsets = gaps.iter().map(|gap| gap.offsets.start).collect();
        let skipped = gaps.iter().map(|gap| gap.offsets.end - gap.offsets.start);
        promoted.skipped_offsets = skipped.fold(promoted.skipped_offsets, u64::max);
        if gaps.iter().any(|gap| gap.offsets.is_empty() || gap.is_too_short) {
            promoted.reusing_ids.push(row.topic.clone());
        }

        let (map, promoted_ms) = cluster.map().await?;
        cluster.raise_leader_epochs(topic.id, promoted_ms).await?;
        catalog::restart_clocks(&cluster, &map, topic, promoted_ms).await?;
        let record = Record { promoted_ms, synced_ms: row.synced_ms, end_offsets: row.end_offsets.clone() };
        if !store_record(&cluster, &map, topic, &record).await? {
            promoted.unrecorded.push(row.topic.clone());
        }

        cluster.open(topic, paused).await?;
        let after = cluster.map_for_report(&map).await;
        opened.extend(senders::of_opened(topic.id, &map, &after, paused));
        promoted.topics.push(row);
    }
    Ok(promoted)
}

/// Stores the record of a topic's promotion in the catalog. Returns `false` if the catalog is full.
async fn store_record(cluster: &Cluster, map: &ClusterMap, topic: &TopicState, record: &Record) -> Result<bool> {
    let bytes = serde_json::to_vec(record).expect("it has only numbers");
    let name = document_name(topic);
    let owner = Some(Owner::Topic(topic.id));
    match cluster.change(catalog::write(map, topic.id, Kind::Topic, &name, owner, bytes)).await {
        Err(Error::Cluster(error)) if error.is(Reason::CatalogFull) => Ok(false),
        // A retry after a lost response finds the document that its first attempt has stored.
        Err(Error::Cluster(error)) if error.is(Reason::EtagMismatch) => Ok(true),
        outcome => outcome.map(|()| true),
    }
}

/// Returns the selected mirrored topics, and the mirrored topics that their routes, dead letters and check-backs go to.
async fn select(cluster: &Cluster, mut topics: Selection, all: &[Original]) -> Result<Vec<Original>> {
    loop {
        let mut mirrored = topics.with_destinations(all.to_vec(), |_| true);
        mirrored.retain(|it| it.map.is_importing(it.topic.id));
        let is_unselected = |it: &Original| it.map.is_importing(it.topic.id) && !topics.has(&it.name);
        if !all.iter().any(is_unselected) {
            return Ok(mirrored);
        }
        let positions = each(mirrored.iter().flat_map(|it| groups(&it.topic)).map(|group| cluster.positions(group)));
        let mut checks = BTreeSet::new();
        for positions in positions.await? {
            checks.extend(Positions::decode(&positions)?.check_topics());
        }
        if !topics.add(&checks, all, |_| true) {
            return Ok(mirrored);
        }
    }
}

fn stopped(mirrored: &[Original]) -> Vec<SubscriptionName> {
    let stopped = mirrored.iter().flat_map(|Original { map, topic, .. }| {
        let is_stopped = |id| map.controls(id).paused || owners_in(map, id).iter().any(|it| it.is_revoked);
        map.subscriptions_of(topic.id).iter().filter(move |it| is_stopped(it.id))
    });
    stopped.map(|it| it.name.clone()).collect()
}

/// The offsets that a partition has skipped.
struct Gap {
    partition: u32,
    /// The skipped offsets, which begin at the end of the copied messages.
    offsets: Range<u64>,
    is_too_short: bool,
}

/// Ends the import of a partition, and skips offsets. The placeholders of an interrupted promotion count as skipped.
async fn finish(
    cluster: &Cluster,
    map: &ClusterMap,
    id: PartitionId,
    group: GroupId,
    wanted: Option<u64>,
    synced_ms: Option<u64>,
) -> Result<Gap> {
    let log = cluster.offsets(group).await?;
    let gap = last_gap(cluster, map.id, group, &log).await?;
    let copied = log.log_start_offset..gap.as_ref().map_or(log.end_offset, |gap| gap.start);
    let times = EstimateTimes { copied_ms: synced_ms, known_ms: synced_ms, now_ms: log.time_ms };
    let Skip { count, is_too_low } = skipping::decide(cluster, group, copied, None, wanted, times).await?;

    if let Some(gap) = gap.as_ref().filter(|_| !log.finished) {
        placeholders::mark_deleted(cluster, group, gap).await?;
    }
    let filled = gap.as_ref().map_or(0, |gap| gap.end - gap.start);
    cluster.finish(group, if log.finished { 0 } else { count.saturating_sub(filled) }).await?;

    let log = cluster.offsets(group).await?;
    let offsets = gap.map_or(log.end_offset, |gap| gap.start)..log.append_offset.unwrap_or(log.end_offset);
    Ok(Gap { partition: id.index, offsets, is_too_short: is_too_low })
}
