//! Checks that no module of the broker imports one that stands above it. The table in its `lib.rs` gives the order.
//!
//! The check reads paths that begin with `crate::` or `super::`. It can't see calls of methods.

use std::collections::BTreeSet;

/// The sources of the broker.
pub(crate) const BROKER: &str = "crates/broker/src";

/// The module that must not use the types of any protocol.
const WITHOUT_WIRE_TYPES: &str = "delivery::dispatch";

/// A macro at the root of the crate, which every module may use.
const ROOT_MACRO: &str = "service";

/// A module that the table names.
struct Layer {
    module: String,
    /// Counted from the top.
    row: usize,
}

/// Lists the imports under `root` that go upwards or sideways, and the modules that the table lacks.
pub(crate) fn complaints(sources: &[(String, String)], root: &str) -> Vec<String> {
    let lib = format!("{root}/lib.rs");
    let layers = sources.iter().find(|(path, _)| *path == lib).map(|(_, text)| layers(text)).unwrap_or_default();
    let mut complaints = Vec::new();
    for (path, text) in sources {
        let Some(module) = module_of(path, root).filter(|module| module != "lib") else { continue };
        // Each feature needs a row of its own.
        let Some(own) = layer_of(&layers, &module).filter(|it| it.module != "features" || it.module == module) else {
            complaints.push(format!("{path}: the table in {lib} has no row for `{module}`"));
            continue;
        };

        let from = &own.module;
        for import in imports(text, &module) {
            let is_allowed = layer_of(&layers, &import).is_some_and(|to| to.module == *from || to.row > own.row);
            if !is_allowed && import != ROOT_MACRO {
                complaints.push(format!("{path}: `{from}` imports `{import}`, which isn't below it"));
            }
        }
        if from == WITHOUT_WIRE_TYPES && text.contains("quorate_proto") {
            complaints.push(format!("{path}: `{from}` uses wire types; convert them in `convert`"));
        }
    }
    complaints
}

fn layers(lib: &str) -> Vec<Layer> {
    let rows = lib.lines().filter_map(|line| line.strip_prefix("//! | `")).map(expand).enumerate();
    rows.flat_map(|(row, modules)| modules.into_iter().map(move |module| Layer { module, row })).collect()
}

/// The innermost module of the table that contains a path.
fn layer_of<'a>(layers: &'a [Layer], path: &str) -> Option<&'a Layer> {
    let contains_path = |layer: &&Layer| format!("{path}::").starts_with(&format!("{}::", layer.module));
    layers.iter().filter(contains_path).max_by_key(|layer| layer.module.len())
}

fn module_of(file: &str, root: &str) -> Option<String> {
    Some(file.strip_prefix(root)?.strip_prefix('/')?.strip_suffix(".rs")?.replace('/', "::"))
}

/// The paths within the crate that a module's text names outside comments, each from the crate's root.
fn imports(text: &str, module: &str) -> BTreeSet<String> {
    let code = Vec::from_iter(text.lines().filter(|line| !line.trim_start().starts_with("//"))).join("\n");
    let tests_begin = code.find("\nmod tests {").unwrap_or(code.len());

    let mut imports = BTreeSet::new();
    for (at, _) in code.match_indices("crate::").chain(code.match_indices("super::")) {
        if code[..at].ends_with("::") || code[..at].ends_with("pub(in ") {
            continue;
        }
        let inside = if at > tests_begin { format!("{module}::tests") } else { module.to_owned() };
        imports.extend(expand(&code[at..]).iter().map(|path| from_root(path, &inside)));
    }
    imports
}

/// Resolves `crate`, `super` and `self` in a path that stands in `module`.
fn from_root(path: &str, module: &str) -> String {
    let mut names = Vec::from_iter(module.split("::"));
    for name in path.split("::") {
        match name {
            "crate" => names.clear(),
            "super" => _ = names.pop(),
            "self" | "" => {}
            _ => names.push(name),
        }
    }
    names.join("::")
}

/// The paths at the beginning of a text. `a::{b, c::{d, e}}` has three.
fn expand(text: &str) -> Vec<String> {
    let end = text.find(|it: char| !it.is_alphanumeric() && !"_:".contains(it)).unwrap_or(text.len());
    let (prefix, rest) = text.split_at(end);
    if !rest.starts_with('{') {
        return Vec::from_iter((!prefix.is_empty()).then(|| prefix.to_owned()));
    }

    let mut paths = Vec::new();
    let mut depth = 0;
    for (at, letter) in rest.char_indices() {
        match letter {
            '{' => depth += 1,
            '}' if depth == 1 => break,
            '}' => depth -= 1,
            _ => {}
        }
        if depth == 1 && matches!(letter, '{' | ',') {
            paths.extend(expand(rest[at + 1..].trim_start()).iter().map(|path| format!("{prefix}{path}")));
        }
    }
    paths
}

#[cfg(test)]
mod tests {
    use super::complaints;

    fn check(module: &str, text: &str) -> Vec<String> {
        let rows = ["features", "features::{kv, sagas}", "session", "features::sagas::engine", "delivery::dispatch"];
        let table = rows.map(|row| format!("//! | `{row}` | |\n")).concat();
        complaints(&[("src/lib.rs".to_owned(), table), (format!("src/{module}.rs"), text.to_owned())], "src")
    }

    #[test]
    fn only_imports_of_lower_modules_pass() {
        for (module, text) in [
            ("session/broker", "use super::A;\nuse crate::{delivery::dispatch, features::sagas::engine::{self, B},};"),
            ("delivery/dispatch", "/// See [`crate::session`]."),
            ("features/sagas/engine", "pub(in crate::features::sagas) struct A;\nmod tests {\n use super::*;\n}"),
        ] {
            assert_eq!(check(module, text), [""; 0]);
        }
        for (module, text, expected) in [
            ("delivery/dispatch/actor", "use crate::session::Session;", "`delivery::dispatch` imports `session::"),
            ("delivery/dispatch", "use crate::Session;", "imports `Session`"),
            ("delivery/dispatch", "use quorate_proto::v1;", "uses wire types"),
            ("session", "use crate::features::sagas::{\n engine::{A, B},\n api,\n};", "imports `features::sagas::api`"),
            ("features/sagas/engine/claims", "super::super::api::start()", "imports `features::sagas::api::start`"),
            ("features/kv", "use super::sagas;", "`features::kv` imports `features::sagas`"),
            ("features/new", "", "no row for `features::new`"),
            ("sessions", "", "no row for `sessions`"),
        ] {
            let found = check(module, text);
            assert!(found.len() == 1 && found[0].contains(expected), "{text}: {found:?}");
        }
    }
}
