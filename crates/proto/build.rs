//! Compiles `proto/` with protox, so that no system `protoc` is needed. In the repository that is a link to the folder at its
//! root; a package contains the files.

use std::path::PathBuf;

/// The surface for clients.
const PUBLIC: [&str; 14] = [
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
    "quorate/v1/archive.proto",
    "quorate/v1/diagnostics.proto",
];

/// Between nodes.
const INTERNAL: [&str; 2] = ["quorate/internal/v1/raft.proto", "quorate/internal/v1/node.proto"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("proto");
    println!("cargo:rerun-if-changed={}", root.display());
    // With comments, and with options that the types for code generation would lose, such as `google.api.http`.
    let mut public = protox::Compiler::new([&root])?;
    public.include_imports(true).include_source_info(true).open_files(PUBLIC)?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), public.encode_file_descriptor_set())?;
    let mut descriptors = protox::compile(PUBLIC.iter().chain(&INTERNAL), [&root])?;
    descriptors.file.retain(|file| file.package() != "google.api");
    tonic_prost_build::configure()
        .skip_debug([".quorate.v1.CreateKeyResponse"])
        .codec_path("crate::codec::Reserving")
        .bytes(".")
        .btree_map(".")
        .compile_fds(descriptors)?;
    Ok(())
}
