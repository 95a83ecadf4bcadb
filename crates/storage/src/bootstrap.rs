//! Records that a node is bootstrapping a secured cluster. The cluster map can't show that: until it has an
//! administrator, such a cluster looks like an open one.

use crate::engine::{RowOp, Table};
use crate::{Storage, StorageError, keys, numbers};

impl Storage {
    /// Whether this node has begun to bootstrap a secured cluster, and hasn't finished.
    pub async fn is_bootstrapping(&self) -> Result<bool, StorageError> {
        Ok(self.reader().get(Table::Node, keys::bootstrap()).await?.is_some())
    }

    /// Durably records whether this node is bootstrapping a secured cluster. Writes nothing if that is known already.
    pub async fn set_bootstrapping(&self, is_bootstrapping: bool) -> Result<(), StorageError> {
        if self.is_bootstrapping().await? == is_bootstrapping {
            return Ok(());
        }

        let table = Table::Node;
        let key = keys::bootstrap();
        let change = if is_bootstrapping {
            RowOp::Put { table, key, value: numbers::encode([]) }
        } else {
            RowOp::Delete { table, key }
        };
        self.commit(vec![change]).await
    }
}
