//! Tests a bucket's conditional writes. Some stores accept a condition and ignore it, which no single write reveals.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use object_store::{PutMode, Result, UpdateVersion};

use crate::{Objects, is_conflict, is_unsupported};

const CONTENT: &[u8] = b"Quorate tests the store's conditional writes with this object.\n";

/// A tag and a generation that the test's object doesn't have. S3 and Azure compare the tag, and Google compares the
/// generation.
const WRONG_TAG: &str = "\"00000000000000000000000000000000\"";
const WRONG_GENERATION: &str = "1";

impl Objects {
    /// Returns whether [`Objects::create`] leaves an existing object alone in this store. The test also finds out
    /// whether [`Objects::replace_unless`] can rely on its condition, which that method reports from then on.
    ///
    /// The test writes a small object under `name`, and leaves it there. If it deleted the object, the test of another
    /// process could create it a second time, and blame the store.
    ///
    /// # Errors
    /// [`NotSupported`](crate::Error::NotSupported) if the store refuses conditional writes.
    pub async fn test_conditions(&self, name: &str) -> Result<bool> {
        // In a directory, the operating system refuses to create a name twice, and replacements take a lock.
        if self.directory.is_some() {
            return Ok(true);
        }

        let content = Bytes::from_static(CONTENT);
        self.create(name, content.clone()).await?;
        let keeps_existing = match self.upload_if(name, &content, &PutMode::Create).await {
            Ok(()) => false,
            Err(error) if is_conflict(&error) => true,
            Err(error) => return Err(error),
        };

        let wrong = UpdateVersion { e_tag: Some(WRONG_TAG.to_owned()), version: Some(WRONG_GENERATION.to_owned()) };
        match self.upload_if(name, &content, &PutMode::Update(wrong)).await {
            Ok(()) => self.ignores_versions.store(true, Ordering::Relaxed),
            Err(error) if is_conflict(&error) || is_unsupported(&error) => {}
            // A denial of this write must not hide that the store has ignored the condition of the previous one.
            Err(crate::Error::PermissionDenied { .. }) if !keeps_existing => {}
            Err(error) => return Err(error),
        }
        Ok(keeps_existing)
    }
}
