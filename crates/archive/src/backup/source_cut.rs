//! [`SourceCut`]: the state of the source that one run of a backup copies. Its main part is the *cut*: the
//! subscriptions' positions in each partition, and the log end up to which that partition is copied.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_model::{GroupId, Reason, TopicId};

use super::Options;
use super::writer::Writer;
use crate::cluster::{Cluster, Exported};
use crate::cut::{Cut, Failures, TransactionWait};
use crate::group_offsets::ByCoordinator;
use crate::original::Original;
use crate::run::{Partition, Run};
use crate::{Error, Result, Store, each};

/// How long a run waits for open Kafka transactions. One that was committed before the run ends in its partitions
/// within seconds, so the run then leaves out those still open.
const TRANSACTION_WAIT: TransactionWait = TransactionWait::Now { skip_after: Duration::from_secs(5) };

/// The limit on two kinds of attempts: to take a cut while topics are being deleted or changed, and to copy a cut's
/// messages before a queue frees them.
pub(super) const CUT_ATTEMPTS: usize = 5;

/// How often a run takes another cut because retention or compaction has removed unsettled messages before they were
/// copied. After that the copy is kept with a warning, because it is still better than the state of the last run.
pub(super) const OVERTAKEN_ATTEMPTS: usize = 2;

const UNENCRYPTED: &str = "the cluster is encrypted, and this backup would not be; add --master-key-file FILE, with a \
                           new location if this one has unencrypted runs, or add --accept-exposure";

pub(super) struct SourceCut {
    pub(super) exported: Exported,
    /// The offsets of consumer groups, read before the ends of the logs.
    pub(super) group_offsets: ByCoordinator,
    pub(super) cut: Cut,
    pub(super) failures: Failures,
    pub(super) originals: Vec<Original>,
    /// The topics that are still being imported.
    pub(super) partial: Vec<Original>,
}

impl SourceCut {
    pub(super) async fn take(source: &Cluster, options: Options, last: Option<&Run>, store: &Store) -> Result<Self> {
        let group_offsets = source.group_offsets().await?;
        for _ in 0..CUT_ATTEMPTS {
            let exported = source.export(options.with_access).await?;
            if exported.requires_encryption && store.keys.is_none() && !options.accept_exposure {
                return Err(Error::Refused(UNENCRYPTED.to_owned()));
            }
            // After a disaster, the empty new cluster must not become the newest run.
            if last.is_some_and(|last| Some(last.cluster) != exported.map.id) {
                let location = &store.location;
                return Err(Error::Refused(format!(
                    "{location} holds the backup of another cluster; choose another location"
                )));
            }
            let (partial, originals): (Vec<_>, Vec<_>) =
                Original::all(&exported.map, None).into_iter().partition(Original::is_partial);
            let cut = async {
                let mut failures = source.probe(&originals).await?;
                Ok(source.cut(&originals, &mut failures, TRANSACTION_WAIT).await?.map(|cut| (cut, failures)))
            };
            match cut.await {
                Ok(Some((cut, failures))) => {
                    return Ok(Self { exported, group_offsets, cut, failures, originals, partial });
                }
                Ok(None) => {}
                Err(Error::Cluster(error)) if error.is(Reason::TopicNotFound) => {}
                Err(error) => return Err(error),
            }
        }
        Err(Error::Refused("topics keep being deleted or changed; try again".to_owned()))
    }

    /// Copies the partitions up to this cut. `copies` has the partitions that this run has copied for earlier cuts, and
    /// gets the new ones. Returns the topics that were deleted meanwhile, and the partitions that need another cut
    /// because the source has removed messages before they were copied.
    pub(super) async fn copy(
        &mut self,
        writer: &Writer<'_>,
        last: Option<&Run>,
        copies: &mut BTreeMap<GroupId, Partition>,
    ) -> Result<(BTreeSet<TopicId>, Vec<GroupId>)> {
        let listed =
            self.cut.iter().filter_map(|(group, cut)| Some((*group, self.exported.map.partition(*group)?.0, cut)));
        let copied = each(listed.map(async |(group, id, cut)| {
            let earlier = copies.get(&group).or_else(|| last?.partitions.get(&group));
            let copy = writer.partition(group, id, cut, earlier, copies.contains_key(&group)).await;
            match writer.source.isolate(copy).await {
                Err(Error::Cluster(error)) if error.is(Reason::TopicNotFound) => Ok((group, id, None)),
                copied => Ok((group, id, Some(copied?))),
            }
        }));
        let mut deleted = BTreeSet::new();
        let mut outrun = Vec::new();
        for (group, id, copy) in copied.await? {
            match copy {
                Some(Ok(Some(partition))) => _ = copies.insert(group, partition),
                Some(Ok(None)) => outrun.push(group),
                Some(Err(error)) => _ = self.failures.insert(group, error),
                None => _ = deleted.insert(id.topic),
            }
        }
        Ok((deleted, outrun))
    }
}
