//! [`Archive`]: the calls of `ArchiveService`, with retries. The crate `quorate-archive` builds backups and mirrors on
//! them.

use quorate_proto::v1 as pb;
use quorate_proto::v1::archive_service_client::ArchiveServiceClient;

use crate::call::call;
use crate::{ANSWER_BYTES_MAX, Client, ClientError};

/// Exports and imports; from [`Client::archive`]. `archive.proto` describes the requests.
#[derive(Debug, Clone)]
pub struct Archive(Client);

impl Client {
    /// Exports and imports of topics.
    #[must_use]
    pub fn archive(&self) -> Archive {
        Archive(self.clone())
    }
}

macro_rules! calls {
    ($($method:ident $rpc:literal $request:ident $response:ident;)*) => {
        impl Archive {$(
            #[doc = concat!("Calls `", $rpc, "`.")]
            ///
            /// # Errors
            /// The refusal of the cluster, or why no node answered in time.
            pub async fn $method(&self, request: pb::$request) -> Result<pb::$response, ClientError> {
                let answered = call(self.0.router(), $rpc, |channel| {
                    let mut client = ArchiveServiceClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
                    let request = Clone::clone(&request);
                    Box::pin(async move { client.$method(request).await })
                });
                answered.await.into_result()
            }
        )*}
    };
}

calls! {
    export_metadata "ExportMetadata" ExportMetadataRequest ExportMetadataResponse;
    export_partition "ExportPartition" ExportPartitionRequest ExportPartitionResponse;
    import_metadata "ImportMetadata" ImportMetadataRequest ImportMetadataResponse;
    import_partition "ImportPartition" ImportPartitionRequest ImportPartitionResponse;
    export_group_offsets "ExportGroupOffsets" ExportGroupOffsetsRequest ExportGroupOffsetsResponse;
    import_group_offsets "ImportGroupOffsets" ImportGroupOffsetsRequest ImportGroupOffsetsResponse;
    export_blob "ExportBlob" ExportBlobRequest ExportBlobResponse;
    import_blob "ImportBlob" ImportBlobRequest ImportBlobResponse;
    record_backup "RecordBackup" RecordBackupRequest RecordBackupResponse;
}
