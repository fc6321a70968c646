//! Validation of a cluster file's origins before it is applied.

use isochrone_config::{ClusterSpec, Mode};

use crate::membership::hooks::OriginHook;

/// Validates a cluster file's origins: their references to namespaces here, and everything else through the hook. Returns warnings, one per
/// line.
///
/// # Errors
/// Why the origins cannot be used.
pub fn check_origins_with(spec: &ClusterSpec, hook: Option<&dyn OriginHook>) -> Result<Vec<String>, String> {
    for (origin, set) in spec.site_list().iter().flat_map(|origin| origin.deny_sets.iter().map(move |set| (origin, set))) {
        let name = set.split('/').next().unwrap_or_default();
        if !spec.namespaces().any(|ns| ns.name.as_str() == name && ns.mode == Mode::Eventual) {
            return Err(format!("origin {}: `deny` refers to the set {set}, but there is no eventual namespace `{name}`", origin.name));
        }
    }
    let has_dns = spec.acme().dns.is_some();
    for (origin, acme) in spec.site_list().iter().filter_map(|site| Some((site, site.acme.as_ref()?))) {
        if let Some(host) = acme.names(&origin.hosts).find(|host| host.starts_with('*') && !has_dns) {
            let advice = "set `acme.dns`, or order certificates on demand with `acme.ask` or `acme.allow`";
            return Err(format!("origin {}: a certificate for {host} needs the dns-01 challenge: {advice}", origin.name));
        }
        if let Some((name, _)) = acme.allow.as_ref().filter(|(name, _)| spec.namespace(name).is_none_or(|ns| ns.mode != Mode::Eventual)) {
            return Err(format!("origin {}: `acme.allow` refers to a set, but there is no eventual namespace `{name}`", origin.name));
        }
    }
    hook.map_or_else(|| Ok(Vec::new()), |hook| hook.check_sites(spec))
}

/// [`check_origins_with`] without a hook.
///
/// # Errors
/// When an origin refers to a namespace that does not exist.
#[deprecated = "does not compile the rules; use `isochrone::node::check_origins`, which does"]
pub fn check_origins(spec: &ClusterSpec) -> Result<Vec<String>, String> {
    check_origins_with(spec, None)
}
