//! Compiles Google's services.

const FILES: [&str; 3] =
    ["google/pubsub/v1/pubsub.proto", "google/pubsub/v1/schema.proto", "google/iam/v1/iam_policy.proto"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    const ROOT: &str = "../../proto";
    FILES.iter().for_each(|file| println!("cargo:rerun-if-changed={ROOT}/{file}"));
    let generator = tonic_prost_build::configure().build_client(false).bytes(".").btree_map(".");
    let mut compiler = protox::Compiler::new([ROOT])?;
    compiler.include_imports(true).open_files(FILES)?;
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;
    Ok(generator.compile_fds(protox::compile(FILES, [ROOT])?)?)
}
