//! A redrive returns dead letters to their subscription, and marks them as redriven in the dead-letter topic. A run
//! must not have those marks without the subscription's matching state, or a restore would lose the messages.

use std::collections::{BTreeMap, BTreeSet};

use quorate_model::GroupId;

use super::{DATA, Partition, Run, split_positions};
use crate::cluster::groups;
use crate::cut::replace_state;
use crate::original::Original;
use crate::{Error, Result, Store};

/// Resets the marks of a dead-letter topic to those of the `last` run, or to none, if the run has an incomplete topic
/// that sends dead letters to it. A message that was redriven since then can be redriven again after a restore.
pub(crate) async fn hold_back(
    store: &Store,
    originals: &[Original],
    partitions: &mut BTreeMap<GroupId, Partition>,
    last: Option<&Run>,
) -> Result<()> {
    let is_stale = |group| partitions.get(&group).is_some_and(|it| it.stale.is_some());
    let incomplete = originals.iter().filter(|it| groups(&it.topic).any(is_stale)).flat_map(Original::subscriptions);
    let held: BTreeSet<_> = incomplete.filter_map(|it| Some(it.dead_letter.as_ref()?.topic)).collect();
    for original in originals.iter().filter(|it| held.contains(&it.topic.id)) {
        let Some(marks) = original.redrive_marks() else { continue };
        for group in groups(&original.topic) {
            let Some(partition) = partitions.get_mut(&group) else { continue };
            let earlier = match last.and_then(|run| run.partitions.get(&group)) {
                Some(earlier) => match earlier.positions(store).await {
                    Err(Error::Damaged { .. }) => None,
                    positions => positions?.subscriptions.remove(&marks.id),
                },
                None => None,
            };
            let mut positions = partition.positions(store).await?;
            replace_state(&mut positions, marks.id, earlier);
            let (content, jobs, _) = split_positions(positions);
            partition.positions = store.put(&format!("{DATA}/{group}/positions"), content).await?;
            partition.jobs = jobs;
        }
    }
    Ok(())
}
