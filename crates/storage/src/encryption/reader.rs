//! [`DecryptingReader`]: decrypts rows after the engine has read them and verified their checksums.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;

use super::Encryption;
use crate::engine::{Direction, RowReader, ScanLimit, Table};
use crate::error::StorageError;

/// Wraps the [`RowReader`] of an encrypted directory. Limits in bytes apply to the rows as they are stored.
///
/// Each read takes the data keys only after it has its rows, because a row may use a key that was added during the
/// read.
pub(crate) struct DecryptingReader {
    pub(crate) rows: Arc<dyn RowReader>,
    pub(crate) encryption: Arc<Encryption>,
}

impl RowReader for DecryptingReader {
    fn get(&self, table: Table, key: Vec<u8>) -> BoxFuture<'static, Result<Option<Bytes>, StorageError>> {
        let reading = self.rows.get(table, key.clone());
        let encryption = Arc::clone(&self.encryption);
        async move { reading.await?.map(|row| encryption.cipher().decrypt(table, &key, row)).transpose() }.boxed()
    }

    fn get_many(
        &self,
        table: Table,
        keys: Vec<Vec<u8>>,
        bytes_max: u64,
    ) -> BoxFuture<'static, Result<Vec<Option<Bytes>>, StorageError>> {
        let reading = self.rows.get_many(table, keys.clone(), bytes_max);
        let encryption = Arc::clone(&self.encryption);
        async move {
            let rows = reading.await?.into_iter().zip(keys);
            let cipher = encryption.cipher();
            rows.map(|(row, key)| row.map(|row| cipher.decrypt(table, &key, row)).transpose()).collect()
        }
        .boxed()
    }

    fn scan(
        &self,
        table: Table,
        range: Range<Vec<u8>>,
        limit: ScanLimit,
        direction: Direction,
    ) -> BoxFuture<'static, Result<Vec<(Bytes, Bytes)>, StorageError>> {
        let reading = self.rows.scan(table, range, limit, direction);
        let encryption = Arc::clone(&self.encryption);
        async move {
            let rows = reading.await?.into_iter();
            let cipher = encryption.cipher();
            rows.map(|(key, row)| cipher.decrypt(table, &key, row).map(|value| (key, value))).collect()
        }
        .boxed()
    }
}
