//! The node's modules are layered: each imports only those before it in `LADDER`.

use crate::{Split, paths, read, sources};

const NODE: &str = "daemon/node/src/";
const LADDER: &[&str] = &[
    "table_limit",
    "options",
    "settings",
    "wire",
    "cluster",
    "eventual",
    "caches",
    "strong",
    "watch",
    "cache_aside",
    "erasure",
    "backup",
    "upgrade",
    "redis",
    "upkeep",
    "membership",
    "operator",
    "components",
    "admin",
    "execute",
    "routing",
    "backend",
    "service",
    "meters",
    "assemble",
    "start",
    "deprecated",
    "lib",
];

/// Returns the paths in a node source file that refer to a higher layer.
fn upward_paths(file: &str, source: &str) -> Vec<String> {
    let layer = |module: &str| LADDER.iter().position(|name| *name == module);
    let module: Vec<&str> = file.trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect();
    let own = layer(module[0]).unwrap_or_else(|| panic!("{file} is not listed in `LADDER`"));
    let to_root = "super::".repeat(module.len());
    let is_upward = |path: &String| {
        let inside = path.strip_prefix("crate::").or_else(|| path.strip_prefix(&to_root));
        inside.and_then(|path| layer(path.split("::").next()?)).is_some_and(|other| other > own)
    };
    paths(&Split::of(source).code).into_iter().map(|(_, path)| path).filter(is_upward).map(|path| format!("{file}: {path}")).collect()
}

#[test]
fn node_modules_import_only_lower_layers() {
    assert_eq!(upward_paths("eventual/read.rs", "use crate::{wire, strong::X}; use super::watch::Y;").len(), 1);
    assert_eq!(upward_paths("eventual/mod.rs", "use super::watch::Y;").len(), 1);
    let found: Vec<String> =
        sources().iter().filter_map(|file| Some(upward_paths(file.strip_prefix(NODE)?, &read(file)))).flatten().collect();
    assert_eq!(found, Vec::<String>::new());
}
