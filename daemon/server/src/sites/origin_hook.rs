//! Connects the node's cluster file to the proxy's routing table.

use std::sync::{Arc, LazyLock};

use isochrone_config::{ClusterSpec, OriginSpec, SiteList};
use isochrone_node::OriginHook;
use isochrone_proxy::route::{Table, TableError, TableSettings};

use super::ProxiedSites;

/// A daemon without a proxy has no sites, but still validates origins: it may receive an `apply`.
pub(crate) struct ProxyOrigins(pub(crate) Option<Arc<ProxiedSites>>);

/// Stands in for the active table in a process without a proxy, and remembers the sites that were validated last.
static EMPTY_TABLE: LazyLock<Table> = LazyLock::new(Table::default);

impl ProxyOrigins {
    fn validate(&self, specs: &SiteList) -> Result<Vec<String>, String> {
        let line = |fault: &TableError| match fault.line {
            Some(line) => format!("line {line}: {fault}"),
            None => fault.to_string(),
        };
        match self.0.as_ref().map_or_else(|| EMPTY_TABLE.successor(specs, TableSettings::default()), |sites| sites.proxy.validate(specs)) {
            Ok(table) => Ok(table.warnings().iter().map(|fault| format!("note: {}", line(fault))).collect()),
            Err(faults) => Err(faults.iter().map(line).collect::<Vec<_>>().join("\n")),
        }
    }
}

impl OriginHook for ProxyOrigins {
    fn check(&self, origins: &[OriginSpec]) -> Result<Vec<String>, String> {
        self.validate(&origins.iter().collect())
    }

    fn activate(&self, origins: &[OriginSpec]) -> Result<(), String> {
        self.0.as_ref().map_or(Ok(()), |sites| sites.activate(&origins.iter().collect()))
    }

    fn check_sites(&self, spec: &ClusterSpec) -> Result<Vec<String>, String> {
        self.validate(spec.site_list())
    }

    fn activate_sites(&self, spec: &ClusterSpec) -> Result<(), String> {
        self.0.as_ref().map_or(Ok(()), |sites| sites.activate(spec.site_list()))
    }

    fn needs_origins_callback(&self) -> bool {
        false
    }
}

/// Validates a cluster file's origins as `isochrone apply` does. Returns warnings, one per line.
///
/// # Errors
/// Why the origins cannot be used.
pub fn check_origins(spec: &ClusterSpec) -> Result<Vec<String>, String> {
    isochrone_node::check_origins_with(spec, Some(&ProxyOrigins(None)))
}
