//! Compiles Google's services and the documents of the catalog.

const FILES: [&str; 4] = [
    "google/pubsub/v1/pubsub.proto",
    "google/pubsub/v1/schema.proto",
    "google/iam/v1/iam_policy.proto",
    "quorate/catalog/v1/catalog.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    const ROOT: &str = "../../proto";
    FILES.iter().for_each(|file| println!("cargo:rerun-if-changed={ROOT}/{file}"));
    let generator = tonic_prost_build::configure().build_client(false).bytes(".").btree_map(".");
    Ok(generator.compile_fds(protox::compile(FILES, [ROOT])?)?)
}
