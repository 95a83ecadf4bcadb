//! Looks up messages of a keyed partition by their ordering key. A *stream* is all messages with one key, and its
//! *version* is the offset of its last message.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use futures::future::try_join_all;
use quorate_model::partition::streams::{IndexScope, StreamKey, StreamRow};
use quorate_model::{Offset, PartitionMachine};
use quorate_storage::{LastEvents, ReadRecordsError};

use super::{RaftGroup, ReadError};

impl RaftGroup {
    /// Returns the *scope* for lookups in the stream index: the offsets that the applied log has now, and the parts of
    /// the index in which their rows are stored.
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

    /// Finds the last message of a stream. If a rewrite has finished since the `scope` was taken, the message may be
    /// newer than the scope.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn last_event(&self, key: StreamKey, scope: &IndexScope) -> Result<Option<StreamRow>, ReadError> {
        let mut scope = Cow::Borrowed(scope);
        loop {
            let last = self.running().store.last_event(key, &scope).await.map_err(ReadRecordsError::from)?;
            match self.renewed(&scope)? {
                Some(newer) => scope = Cow::Owned(newer),
                None => return Ok(last),
            }
        }
    }

    /// Finds the first `most` messages of a stream. They may be newer than the scope, as in [`RaftGroup::last_event`].
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn events(&self, key: StreamKey, scope: &IndexScope, most: usize) -> Result<Vec<StreamRow>, ReadError> {
        let mut scope = Cow::Borrowed(scope);
        loop {
            let rows = self.running().store.events(key, &scope, most).await.map_err(ReadRecordsError::from)?;
            match self.renewed(&scope)? {
                Some(newer) => scope = Cow::Owned(newer),
                None => return Ok(rows),
            }
        }
    }

    /// Reads the rows of messages whose offsets are known, in the same order. A row is `None` if retention or a rewrite
    /// has removed it, also one that has finished since the `scope` was taken.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn events_at(
        &self,
        scope: &IndexScope,
        messages: &[(StreamKey, Offset)],
    ) -> Result<Vec<Option<StreamRow>>, ReadError> {
        self.check_complete(scope.offsets.start)?;
        Ok(self.running().store.events_at(scope, messages).await.map_err(ReadRecordsError::from)?)
    }

    /// Returns a number that identifies the order in which [`RaftGroup::last_events`] lists streams on this replica.
    /// That order differs between encrypted data directories.
    #[must_use]
    pub fn stream_order(&self) -> u32 {
        self.running().store.stream_order()
    }

    /// Finds the last message of each of about `most` streams. `below` continues an earlier call: only streams that are
    /// before that place in this replica's order of streams are found. The messages may be newer than the scope, as in
    /// [`RaftGroup::last_event`].
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn last_events(
        &self,
        scope: &IndexScope,
        below: Option<u128>,
        most: usize,
    ) -> Result<LastEvents, ReadError> {
        let mut scope = Cow::Borrowed(scope);
        loop {
            let found = self.running().store.last_events(&scope, below, most).await.map_err(ReadRecordsError::from)?;
            match self.renewed(&scope)? {
                Some(newer) => scope = Cow::Owned(newer),
                None => return Ok(found),
            }
        }
    }

    /// If a rewrite has finished since `scope` was taken, it may have deleted the rows that a lookup needed. Then this
    /// returns the scope in which the lookup must be repeated.
    fn renewed(&self, scope: &IndexScope) -> Result<Option<IndexScope>, ReadError> {
        self.check_complete(scope.offsets.start)?;
        if self.generation() <= scope.copies.index {
            return Ok(None);
        }
        let mut newer = self.index_scope();
        newer.offsets.start = newer.offsets.start.max(scope.offsets.start);
        Ok(Some(newer))
    }
}
