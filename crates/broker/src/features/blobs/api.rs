//! `BlobService`, and the export and import of blobs.

mod copies;
mod download;
pub(super) mod references;
mod sharing;
mod upload;

use quorate_model::blob::BlobReference;
use quorate_proto::v1;

fn to_wire(blob: &BlobReference) -> v1::Blob {
    v1::Blob { sha256: blob.sha256.clone(), size: blob.size }
}
