//! The certificate authority in a backup. It has a directory of its own, so that a bucket policy can protect it, and so
//! that deleting it damages no run.

use prost::Message;
use quorate_proto::v1::CertificateAuthority;

use crate::{Error, Result, Store};

/// The directory of the certificate authority. It has one file for each run that was created with `--with-ca`, named by
/// the run's time.
pub(crate) const DIRECTORY: &str = "ca";

pub(crate) async fn save(store: &Store, time_ms: u64, ca: &CertificateAuthority) -> Result<()> {
    store.create_private_directory(DIRECTORY)?;
    store.put(&format!("{DIRECTORY}/{time_ms:015}"), ca.encode_to_vec().into()).await.map(drop)
}

/// Lists the files, each with the time of its run.
pub(crate) async fn list(store: &Store) -> Result<Vec<(u64, String)>> {
    store.list_by_time(DIRECTORY).await
}

/// Reads the authority of the run with this time.
pub(crate) async fn load(store: &Store, time_ms: u64) -> Result<CertificateAuthority> {
    let file = list(store).await?.into_iter().find(|(ms, _)| *ms == time_ms).map(|(_, file)| file);
    let missing = || Error::Refused("--with-ca: that run of the backup was created without it".to_owned());
    let file = file.ok_or_else(missing)?;
    CertificateAuthority::decode(store.get(&file).await?).map_err(|error| Error::damaged(&file, &error))
}
