//! Erasure of a node's files, and the row that records the last one.

use crate::engine::{RowOp, Table};
use crate::error::StorageError;
use crate::storage::Storage;
use crate::{keys, numbers};

impl Storage {
    /// Replaces every file that may hold a deleted log entry, a deleted state row or an earlier cluster map, and then
    /// records `number`. That rewrites all messages of the node.
    pub async fn erase(&self, number: u64) -> Result<(), StorageError> {
        self.commit(Vec::new()).await?;
        self.control().erase().await?;
        self.commit(vec![RowOp::Put { table: Table::Node, key: keys::erasure(), value: numbers::encode([number]) }])
            .await
    }

    /// The number of the last [`Storage::erase`]; 0 if there was none.
    pub async fn load_erasure(&self) -> Result<u64, StorageError> {
        let row = self.reader().get(Table::Node, keys::erasure()).await?;
        Ok(row.and_then(|row| numbers::decode(&row)).map_or(0, |[number]| number))
    }
}
