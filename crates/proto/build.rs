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
    "quorate/v1/bus.proto",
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
    for file in ["quorate.v1.rs", "quorate.internal.v1.rs"].map(|name| out.join(name)) {
        std::fs::write(&file, with_boxed_unary_calls(&std::fs::read_to_string(&file)?))?;
    }
    Ok(())
}

/// Makes the generated code of each unary RPC go through `src/unary.rs`. The generator has no option for that.
///
/// If a later generator writes other lines, nothing is replaced. The code is then still correct, but larger.
fn with_boxed_unary_calls(generated: &str) -> String {
    const CODEC: &str = "let codec = crate::codec::Reserving::default();";
    const CLIENT_CALL: &str = "self.inner.unary(req, path, codec)";
    const SERVER_CALL: &str = "grpc.unary(method, req)";

    // The code of each RPC first makes a codec, and then calls tonic with it.
    let mut parts = generated.split(CODEC);
    let mut code = parts.next().unwrap_or_default().to_owned();
    for rpc in parts {
        if rpc.contains(CLIENT_CALL) {
            code += &rpc.replace(CLIENT_CALL, "crate::unary::call(&mut self.inner, req, path)");
        } else if rpc.contains(SERVER_CALL) {
            code += "let codec = crate::unary::BoxingCodec::for_method(&method);";
            code += &rpc.replace(SERVER_CALL, "grpc.unary(crate::unary::BoxedMethod::new(method), req)");
        } else {
            code += CODEC;
            code += rpc;
        }
    }
    code
}
