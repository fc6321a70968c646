//! Checks the origins of a cluster file before it is applied.

use isochrone_config::{ClusterSpec, Mode};
use isochrone_proxy::route::{Table, TableFault, TableSettings};

/// What of a cluster file's origins can never have an effect, a line each.
///
/// # Errors
/// Everything for which they cannot be used.
pub fn check_origins(spec: &ClusterSpec) -> Result<Vec<String>, String> {
    let line = |fault: &TableFault| match fault.line {
        Some(line) => format!("line {line}: {fault}"),
        None => fault.to_string(),
    };
    for (origin, set) in spec.origins().iter().flat_map(|origin| origin.deny_sets.iter().map(move |set| (origin, set))) {
        let name = set.split('/').next().unwrap_or_default();
        if !spec.namespaces().any(|ns| ns.name.as_str() == name && ns.mode == Mode::Eventual) {
            return Err(format!("origin {}: deny names the set {set}, but there is no eventual namespace `{name}`", origin.name));
        }
    }
    match Table::compile(spec.origins(), TableSettings::default()) {
        Ok(table) => Ok(table.warnings().iter().map(|fault| format!("note: {}", line(fault))).collect()),
        Err(faults) => Err(faults.iter().map(line).collect::<Vec<_>>().join("\n")),
    }
}
