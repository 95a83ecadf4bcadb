//! Compiles `proto/` with protox, so that no system `protoc` is needed. In the repository, `proto/` is a symlink to the
//! top-level directory; a published package contains the files.

use std::path::PathBuf;

/// Files of the public API.
const PUBLIC: &[&str] = &[
    "quorate/v1/message.proto",
    "quorate/v1/messages.proto",
    "quorate/v1/publisher.proto",
    "quorate/v1/reader.proto",
    "quorate/v1/subscriber.proto",
    "quorate/v1/subscription.proto",
    "quorate/v1/topic.proto",
    "quorate/v1/cluster.proto",
    "quorate/v1/access.proto",
    "quorate/v1/request.proto",
    "quorate/v1/transaction.proto",
    "quorate/v1/stream.proto",
    "quorate/v1/key_value.proto",
    "quorate/v1/schema.proto",
    "quorate/v1/schedule.proto",
    "quorate/v1/blob.proto",
    "quorate/v1/saga.proto",
    "quorate/v1/consumer_group.proto",
    "quorate/v1/archive.proto",
    "quorate/v1/diagnostics.proto",
    "quorate/v1/decoder.proto",
    "quorate/v1/forecast.proto",
];

/// Files of the node-to-node API, and of stored documents.
const INTERNAL: [&str; 3] =
    ["quorate/catalog/v1/catalog.proto", "quorate/internal/v1/raft.proto", "quorate/internal/v1/node.proto"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("proto");
    println!("cargo:rerun-if-changed={}", root.display());
    // This descriptor set keeps comments and options such as `google.api.http`, which the types for code generation
    // would drop.
    let mut public = protox::Compiler::new([&root])?;
    public.include_imports(true).include_source_info(true).open_files(PUBLIC)?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), public.encode_file_descriptor_set())?;
    let mut descriptors = protox::compile(PUBLIC.iter().chain(&INTERNAL), [&root])?;
    descriptors.file.retain(|file| file.package() != "google.api");
    tonic_prost_build::configure()
        .skip_debug([".quorate.v1.CreateKeyResponse", ".quorate.v1.SetPasswordRequest"])
        .extern_path(".quorate.v1.WatchClusterResponse", "crate::watch::WatchClusterResponse")
        .codec_path("crate::codec::Reserving")
        .bytes(".")
        .btree_map(".")
        .compile_fds(descriptors)?;
    Ok(())
}
