//! The status of mirrors, which is available while the source is gone.

use std::collections::BTreeMap;

use quorate_client::Client;
use quorate_model::TopicName;
use serde::Serialize;

use crate::cluster::{Cluster, groups};
use crate::original::Original;
use crate::{Result, Selection};

/// The progress of a mirrored or partly restored topic.
#[derive(Debug, Serialize)]
pub struct Status {
    /// The topic.
    pub topic: TopicName,
    /// The time of the last sync, in ms since 1970. The copy has every message and acknowledgement from before it.
    /// `None`: the initial copy isn't complete yet.
    pub synced_ms: Option<u64>,
    /// Seconds since the last sync.
    pub seconds_behind: Option<u64>,
    /// Messages that only the source has; `None`: the source wasn't asked, or no longer has the topic.
    pub messages_behind: Option<u64>,
    /// By partition, the first offset that the copy lacks.
    pub end_offsets: Vec<u64>,
}

/// Lists the topics that are mirrored or being restored.
///
/// # Errors
/// If one of the given clusters doesn't answer.
pub async fn status(source: Option<&Client>, target: &Client, topics: &Selection) -> Result<Vec<Status>> {
    let target = Cluster::new(target);
    let (map, now_ms) = target.map().await?;
    let copies: Vec<_> = map.topics.values().filter(|it| map.is_importing(it.id) && topics.has(&it.name)).collect();
    topics.check("mirrored topic", copies.iter().map(|it| &it.name))?;
    let here = target.ends(copies.iter().flat_map(|it| groups(it))).await?;
    let mut totals = BTreeMap::new();
    if let Some(source) = source.map(Cluster::new) {
        let mut originals = Original::all(&source.map().await?.0, None);
        originals.retain(|it| it.importing_in(&map).is_some() && topics.has(&it.name));
        let there = source.ends(originals.iter().flat_map(|it| groups(&it.topic))).await?;
        totals.extend(
            originals.iter().map(|it| (it.topic.id, groups(&it.topic).map(|group| there[&group]).sum::<u64>())),
        );
    }
    let rows = copies.into_iter().map(|copy| {
        let synced_ms = map.imports.get(&copy.id).map(|it| it.synced_ms).filter(|synced_ms| *synced_ms > 0);
        let end_offsets: Vec<u64> = groups(copy).map(|group| here[&group]).collect();
        Status {
            topic: copy.name.clone(),
            synced_ms,
            seconds_behind: synced_ms.map(|synced_ms| now_ms.saturating_sub(synced_ms) / 1_000),
            messages_behind: totals.get(&copy.id).map(|total| total.saturating_sub(end_offsets.iter().sum())),
            end_offsets,
        }
    });
    Ok(rows.collect())
}
