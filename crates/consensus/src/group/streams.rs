//! Looks up messages of a keyed partition by their ordering key.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::try_join_all;
use quorate_model::partition::streams::{IndexScope, StreamKey, StreamRow};
use quorate_model::{Offset, PartitionMachine};
use quorate_storage::{ReadRecordsError, StoredBatch};

use super::{RaftGroup, ReadError};

impl RaftGroup {
    /// The part of the stream index that describes the applied log.
    #[must_use]
    pub fn index_scope(&self) -> IndexScope {
        self.look(PartitionMachine::index_scope).unwrap_or_default()
    }

    /// Looks up the versions of streams; empty streams are left out.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn versions(
        &self,
        keys: &BTreeSet<StreamKey>,
        scope: &IndexScope,
    ) -> Result<BTreeMap<StreamKey, Offset>, ReadError> {
        let lookups: Vec<_> = keys.iter().map(|key| self.last_event(*key, scope)).collect();
        let rows = try_join_all(lookups).await?;
        Ok(keys.iter().zip(rows).filter_map(|(key, row)| Some((*key, row?.offset))).collect())
    }

    /// Finds the last message of a stream.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn last_event(&self, key: StreamKey, scope: &IndexScope) -> Result<Option<StreamRow>, ReadError> {
        let store = &self.running().store;
        Ok(store.last_event(key, scope).await.map_err(ReadRecordsError::from)?)
    }

    /// Finds the first `most` messages of a stream.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn events(&self, key: StreamKey, scope: &IndexScope, most: usize) -> Result<Vec<StreamRow>, ReadError> {
        let store = &self.running().store;
        Ok(store.events(key, scope, most).await.map_err(ReadRecordsError::from)?)
    }

    /// Like [`RaftGroup::batches_of`], for batches named by log index and base offset.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn batches_at(
        &self,
        places: &[(u64, Offset)],
        bytes_max: u64,
    ) -> Result<Vec<Option<StoredBatch>>, ReadError> {
        Ok(self.running().records.batches_at(places, bytes_max).await?)
    }
}
