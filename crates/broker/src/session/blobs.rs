//! `BlobService`, and the clean-up of the blob store.

mod cleanup;
mod download;
mod references;
mod upload;

use quorate_model::blob::BlobReference;
use quorate_proto::v1;

fn to_wire(blob: &BlobReference) -> v1::Blob {
    v1::Blob { sha256: blob.sha256.clone(), size: blob.size }
}
