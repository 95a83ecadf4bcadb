//! Restores the committed offsets of consumer groups.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_model::TopicState;

use super::Restorer;
use crate::cluster::groups;
use crate::group_offsets::GroupOffsets;
use crate::original::Original;
use crate::{Error, Result};

impl Restorer<'_> {
    /// Imports the groups' offsets in these topics, from the run that the subscriptions' positions come from. Returns
    /// the number of groups, and notes on what wasn't restored.
    pub(super) async fn consumer_groups(
        &self,
        copies: Vec<(&Original, &Arc<TopicState>)>,
    ) -> Result<(u64, Vec<String>)> {
        let Some(run) = &self.before else { return Ok((0, Vec::new())) };
        let copies = copies.into_iter().filter(|(it, _)| !it.is_renamed() && !run.coordinators.is_empty());
        let pairs: Vec<_> = copies.flat_map(|(it, copy)| groups(&it.topic).zip(groups(copy))).collect();

        // An offset must not lie beyond the end of the copy. That end is lower than the run's if the run ends in a gap.
        let copied = self.target.ends(pairs.iter().map(|(_, to)| *to)).await?;
        let ends =
            pairs.iter().filter_map(|(from, to)| run.partitions.get(from).map(|it| (it.id, it.end.min(copied[to]))));
        let ends: BTreeMap<_, _> = ends.collect();

        let mut all = GroupOffsets::default();
        let mut notes = Vec::new();
        for coordinator in run.coordinators.values().filter(|_| !ends.is_empty()) {
            match coordinator.offsets(self.store).await {
                Ok(offsets) => all.0.extend(offsets.within(&ends).0),
                Err(error @ Error::Damaged { .. }) if self.options.skip_damaged => {
                    notes.push(format!("the offsets of some consumer groups: {error}"));
                }
                Err(error @ Error::Damaged { .. }) => {
                    return Err(Error::Refused(format!(
                        "{error}\nThe file has offsets of consumer groups, so the topics stay closed; repair it and \
                         run this again, or add --skip-damaged"
                    )));
                }
                Err(error) => return Err(error),
            }
        }

        self.target.import_group_offsets(&all, &GroupOffsets::default()).await?;
        Ok((all.0.len() as u64, notes))
    }
}
