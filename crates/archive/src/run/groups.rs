//! The part of a run that has the committed offsets of consumer groups.

use std::collections::{BTreeMap, BTreeSet};

use quorate_model::TopicName;
use serde::{Deserialize, Serialize};

use super::{DATA, Run, Stale};
use crate::backup::Incomplete;
use crate::group_offsets::{ByCoordinator, GroupOffsets};
use crate::{Error, Result, Store};

/// The offsets of one coordinator.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Coordinator {
    /// The file with the offsets. `None`: the coordinator has no offsets, or they couldn't be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) file: Option<String>,
    /// Set if the coordinator couldn't be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) stale: Option<Stale>,
}

impl Coordinator {
    /// Stores the offsets of each coordinator. A coordinator that couldn't be read keeps its file of the last run, if
    /// that is among the `reusable` files, which are still in the store.
    pub(crate) async fn store_all(
        store: &Store,
        read: ByCoordinator,
        last: Option<&Run>,
        reusable: &BTreeSet<&String>,
    ) -> Result<BTreeMap<u32, Self>> {
        let mut all = BTreeMap::new();
        for (index, offsets) in read {
            let coordinator = match offsets {
                Ok(offsets) if offsets.0.is_empty() => Self { file: None, stale: None },
                Ok(offsets) => {
                    let stem = format!("{DATA}/groups/{index}");
                    let content = offsets.encode();
                    let name = store.name_for(&stem, content.clone())?;
                    let file = if reusable.contains(&name) { name } else { store.put(&stem, content).await? };
                    Self { file: Some(file), stale: None }
                }
                Err(error) => {
                    let earlier = last.and_then(|run| Some((run.time_ms, run.coordinators.get(&index)?)));
                    let earlier = earlier.filter(|(_, it)| it.file.iter().all(|file| reusable.contains(file)));
                    let as_of_ms = earlier.and_then(|(ms, it)| it.stale.as_ref().map_or(Some(ms), |it| it.as_of_ms));
                    let file = earlier.and_then(|(_, it)| it.file.clone());
                    Self { file, stale: Some(Stale { as_of_ms, why: error.to_string() }) }
                }
            };
            all.insert(index, coordinator);
        }
        Ok(all)
    }

    pub(crate) async fn offsets(&self, store: &Store) -> Result<GroupOffsets> {
        let Some(file) = &self.file else { return Ok(GroupOffsets::default()) };
        GroupOffsets::decode(store.get(file).await?).map_err(|error| Error::damaged(file, &error))
    }
}

impl Run {
    /// The coordinators that couldn't be read, as partitions of their topic.
    pub(crate) fn incomplete_coordinators(&self) -> impl Iterator<Item = Incomplete> {
        self.coordinators.iter().filter_map(|(&partition, it)| {
            let Stale { as_of_ms, why } = it.stale.clone()?;
            Some(Incomplete { topic: TopicName::groups(), partition, as_of_ms, why })
        })
    }
}
