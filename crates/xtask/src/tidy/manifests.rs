//! Which crate may depend on which: the arrows of docs/ARCHITECTURE.md, held by a machine.

use std::collections::BTreeSet;
use toml::{Table, Value};

/// A crate and the crates of this workspace that it may depend on. What is not listed is forbidden;
/// a new crate needs a row.
const ARROWS: [(&str, &[&str]); 28] = [
    ("quorate-types", &[]),
    ("quorate-model", &["quorate-types"]),
    ("quorate-proto", &[]),
    ("quorate-encryption", &[]),
    ("quorate-objects", &[]),
    ("quorate-kafka-wire", &[]),
    ("quorate-filter", &["quorate-model"]),
    ("quorate-schema", &["quorate-proto"]),
    ("quorate-storage", &["quorate-encryption", "quorate-model"]),
    ("quorate-consensus", &["quorate-storage", "quorate-model", "quorate-proto"]),
    ("quorate-client", &["quorate-proto", "quorate-types"]),
    ("quorate-python", &["quorate-client", "quorate-proto", "quorate-types"]),
    ("quorate-archive", &["quorate-client", "quorate-encryption", "quorate-objects", "quorate-proto", "quorate-model"]),
    ("quorate-gateway", &["quorate-proto", "quorate-model"]),
    (
        "quorate-broker",
        &[
            "quorate-consensus",
            "quorate-encryption",
            "quorate-filter",
            "quorate-schema",
            "quorate-storage",
            "quorate-model",
            "quorate-proto",
        ],
    ),
    // No front end depends on another, or on anything below the broker that holds state.
    ("quorate-api", &["quorate-broker", "quorate-model", "quorate-proto"]),
    ("quorate-kafka", &["quorate-broker", "quorate-kafka-wire", "quorate-model", "quorate-proto"]),
    ("quorate-pubsub", &["quorate-broker", "quorate-model", "quorate-proto"]),
    (
        "quorate-server",
        &[
            "quorate-api",
            "quorate-broker",
            "quorate-kafka",
            "quorate-pubsub",
            "quorate-encryption",
            "quorate-gateway",
            "quorate-objects",
            "quorate-consensus",
            "quorate-storage",
            "quorate-model",
            "quorate-proto",
        ],
    ),
    ("quorate-commands", &["quorate-archive", "quorate-client", "quorate-encryption", "quorate-model"]),
    (
        "quorate-cli",
        &[
            "quorate-archive",
            "quorate-client",
            "quorate-commands",
            "quorate-encryption",
            "quorate-server",
            "quorate-model",
        ],
    ),
    // The harness and the benchmarks build the simulated outside world, which lives below the server.
    // Its misbehaving client sends requests that the SDK can't build.
    (
        "quorate-jepsen",
        &[
            "quorate-archive",
            "quorate-client",
            "quorate-kafka-wire",
            "quorate-pubsub",
            "quorate-server",
            "quorate-model",
            "quorate-proto",
            "quorate-consensus",
            "quorate-storage",
        ],
    ),
    (
        "quorate-benches",
        &["quorate-client", "quorate-server", "quorate-model", "quorate-consensus", "quorate-storage", "quorate-proto"],
    ),
    ("quorate-peers", &["quorate-benches", "quorate-client"]),
    ("quorate-kafka-fuzz", &["quorate-kafka-wire"]),
    ("quorate-model-fuzz", &["quorate-model"]),
    ("quorate-workspace-hack", &["quorate-benches", "quorate-jepsen"]),
    ("xtask", &[]),
];

/// Further crates that a crate may name only as dev-dependencies.
const FOR_TESTS: [(&str, &str); 5] = [
    ("quorate-client", "quorate-model"),
    ("quorate-server", "quorate-kafka-wire"),
    ("quorate-commands", "quorate-proto"),
    ("quorate-cli", "quorate-kafka-wire"),
    ("quorate-cli", "quorate-proto"),
];

/// Crates from outside that only one crate may name, by prefix, and why.
const CONFINED: [(&str, &str, &str); 3] = [
    ("rocksdb", "quorate-storage", "rows must be reachable only through the storage crate"),
    ("librocksdb-sys", "quorate-storage", "rows must be reachable only through the storage crate"),
    ("openraft", "quorate-consensus", "its types must not leak out of the consensus crate"),
];

/// Crates from outside that the pure crates must not name: each would bring IO, a clock or chance.
const IMPURE: [&str; 8] = ["tokio", "tonic", "futures", "rand", "fastrand", "chrono", "time", "tracing"];

/// What a manifest says that it must not.
pub(crate) fn complaints(path: &str, text: &str) -> Vec<String> {
    let manifest: Table = match text.parse() {
        Ok(manifest) => manifest,
        Err(error) => return vec![format!("{path}: not a manifest: {error}")],
    };
    let Some(name) = manifest.get("package").and_then(|package| package.get("name")).and_then(Value::as_str) else {
        // The root manifest describes the workspace: what it lists is only a version, not an arrow.
        return Vec::new();
    };
    let Some((_, allowed)) = ARROWS.iter().find(|(known, _)| *known == name) else {
        return vec![format!("{path}: {name} has no row in the table of arrows")];
    };
    let forbidden = |dependency: &String| forbidden_because(name, allowed, dependency);
    let mut of_tests = dependencies(&manifest, &["dev-dependencies"]);
    of_tests.retain(|dependency| !FOR_TESTS.contains(&(name, dependency)));
    let dependencies = &dependencies(&manifest, &["dependencies", "build-dependencies"]) | &of_tests;
    let found = dependencies.iter().filter_map(|dependency| Some((dependency, forbidden(dependency)?)));
    found.map(|(dependency, why)| format!("{path}: {name} → {dependency}: {why}")).collect()
}

fn forbidden_because(name: &str, allowed: &[&str], dependency: &String) -> Option<String> {
    if (dependency.starts_with("quorate-") || dependency == "xtask") && !allowed.contains(&dependency.as_str()) {
        return Some("no such arrow".to_owned());
    }
    if let Some((_, owner, why)) = CONFINED.iter().find(|(prefix, _, _)| dependency.starts_with(prefix))
        && *owner != name
    {
        return Some(format!("only {owner} may name it: {why}"));
    }
    if matches!(name, "quorate-model" | "quorate-types") && IMPURE.contains(&dependency.as_str()) {
        return Some("the model performs no IO, reads no clock and knows no chance".to_owned());
    }
    None
}

/// Names of the packages in these tables of dependencies, for any target.
fn dependencies(manifest: &Table, kinds: &[&str]) -> BTreeSet<String> {
    let targets = manifest.get("target").and_then(Value::as_table);
    let tables = targets.into_iter().flat_map(Table::values).filter_map(Value::as_table).chain([manifest]);
    let listed = tables.flat_map(|table| kinds.iter().filter_map(|kind| table.get(*kind)?.as_table()));
    listed.flatten().map(|(key, value)| package(key, value)).collect()
}

/// The package behind a dependency, which may be renamed.
fn package(key: &str, value: &Value) -> String {
    value.get("package").and_then(Value::as_str).unwrap_or(key).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_allowed_crate_dependency_passes() {
        let text =
            "[package]\nname = \"quorate-storage\"\n[dependencies]\nquorate-model.workspace = true\nrocksdb = \"1\"\n";
        assert_eq!(complaints("Cargo.toml", text), [""; 0]);
    }

    #[test]
    fn a_forbidden_crate_dependency_is_reported() {
        let text = "[package]\nname = \"quorate-model\"\n[dependencies]\nquorate-storage.workspace = true\n";
        assert_eq!(complaints("a/Cargo.toml", text), ["a/Cargo.toml: quorate-model → quorate-storage: no such arrow"]);
    }

    #[test]
    fn forbidden_dev_build_target_and_renamed_dependencies_are_reported() {
        for hidden in [
            "[dev-dependencies]\nopenraft = \"1\"",
            "[build-dependencies]\nopenraft-rt = \"1\"",
            "[target.'cfg(unix)'.dependencies]\nopenraft = \"1\"",
            "[dependencies]\nraft = { package = \"openraft\", version = \"1\" }",
        ] {
            let found = complaints("Cargo.toml", &format!("[package]\nname = \"quorate-server\"\n{hidden}\n"));
            assert_eq!(found.len(), 1, "{hidden}: {found:?}");
            assert!(found[0].contains("only quorate-consensus"), "{found:?}");
        }
    }

    #[test]
    fn only_the_tests_of_the_sdk_may_use_the_state_machines() {
        let with = |table| format!("[package]\nname = \"quorate-client\"\n[{table}]\nquorate-model = \"1\"\n");
        assert_eq!(complaints("Cargo.toml", &with("dev-dependencies")), [""; 0]);
        assert_eq!(complaints("Cargo.toml", &with("dependencies")).len(), 1);
    }

    #[test]
    fn the_model_crate_may_not_depend_on_tokio() {
        let found = complaints("Cargo.toml", "[package]\nname = \"quorate-model\"\n[dependencies]\ntokio = \"1\"\n");
        assert_eq!(found.len(), 1, "{found:?}");
    }

    #[test]
    fn a_crate_missing_from_the_dependency_table_is_reported() {
        let found = complaints("Cargo.toml", "[package]\nname = \"quorate-attic\"\n");
        assert_eq!(found, ["Cargo.toml: quorate-attic has no row in the table of arrows"]);
    }

    #[test]
    fn the_workspace_manifest_may_list_any_dependency() {
        assert_eq!(complaints("Cargo.toml", "[workspace.dependencies]\nrocksdb = \"1\"\n"), [""; 0]);
    }
}
