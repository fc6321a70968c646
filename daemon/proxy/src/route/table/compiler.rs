//! Compiles sites, and reuses what earlier tables and similar sites have compiled.
//!
//! With thousands of sites, the time goes into cache misses. Unchanged sites are therefore recognised by their address, without reading them.

use std::cell::OnceCell;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use foldhash::fast::FixedState;
use isochrone_config::internal::ListedSite;
use isochrone_config::{PurgeSpec, Site};

use super::TableError;
use crate::route::host::{HostError, HostIndex};
use crate::route::{AddressSet, Origin};

/// How many different sets of routes are remembered for sharing. There are fewer presets.
const TEMPLATES_MAX: usize = 32;
/// The warning for a private range that may purge while no proxy is trusted.
const PURGED_BY_ALL: &str = "private addresses may purge. Behind a load balancer every client appears to have a private address: list the balancer in `proxy.trusted`, or any client can purge";

/// The sites of one cluster file, compiled without errors.
#[derive(Debug, Default)]
pub(super) struct CompiledSites {
    /// What each origin was compiled from.
    pub(super) sources: Vec<ListedSite>,
    pub(super) origins: Vec<Arc<Origin>>,
    pub(super) hosts: Arc<HostIndex>,
    has_host_warnings: bool,
    pub(super) warnings: Vec<TableError>,
    pub(super) has_plain_purges: bool,
}

impl CompiledSites {
    /// Compiles the sites that are in neither `active` nor `last`.
    pub(super) fn new(
        sites: &[ListedSite],
        [active, last]: [&Arc<Self>; 2],
        purge_clients: &AddressSet,
        has_trusted_proxies: bool,
    ) -> Result<Arc<Self>, Vec<TableError>> {
        let is_same = |(one, other): (&ListedSite, &ListedSite)| Arc::ptr_eq(&one.site, &other.site) && one.line_shift == other.line_shift;
        if last.sources.len() == sites.len() && last.sources.iter().zip(sites).all(is_same) {
            return Ok(Arc::clone(last));
        }
        let mut errors = Vec::new();
        let hosts = if active.has_same_hosts(sites) { Arc::clone(&active.hosts) } else { Arc::new(index_hosts(sites, &mut errors)) };
        let has_host_warnings = !errors.is_empty();
        let mut compiler = SiteCompiler::new([active, last], purge_clients);
        let compile = |(index, listed): (usize, &ListedSite)| {
            let errors_before = errors.len();
            let origin = compiler.compile(index, &listed.site, &mut errors);
            for error in &mut errors[errors_before..] {
                error.line = error.line.map(|line| line.saturating_add_signed(listed.line_shift));
            }
            errors.extend(origin.warnings(listed.line_shift));
            if origin.allows_private_purges && !has_trusted_proxies {
                errors.push(TableError { is_warning: true, ..TableError::error(&origin.name, None, PURGED_BY_ALL.to_owned()) });
            }
            origin
        };
        let origins: Vec<Arc<Origin>> = sites.iter().enumerate().map(compile).collect();
        if errors.iter().any(|fault| !fault.is_warning) {
            return Err(errors);
        }
        let has_plain_purges = origins.iter().any(|origin| origin.site.purge != PurgeSpec::default());
        Ok(Arc::new(Self { sources: sites.to_vec(), origins, hosts, has_host_warnings, warnings: errors, has_plain_purges }))
    }

    /// Whether [`index_hosts`] would return the same index for `sites`, and no warning.
    fn has_same_hosts(&self, sites: &[ListedSite]) -> bool {
        let is_same = |(one, other): (&ListedSite, &ListedSite)| Arc::ptr_eq(&one.site, &other.site) || one.site.hosts == other.site.hosts;
        !self.has_host_warnings && self.sources.len() == sites.len() && self.sources.iter().zip(sites).all(is_same)
    }
}

fn index_hosts(sites: &[ListedSite], errors: &mut Vec<TableError>) -> HostIndex {
    let mut hosts = HostIndex::with_capacity(2 * sites.len());
    for (index, spec) in sites.iter().map(|listed| &listed.site).enumerate() {
        let mut report = |reason, is_warning| errors.push(TableError { is_warning, ..TableError::error(&spec.name, None, reason) });
        if spec.hosts.is_empty() {
            report("it has no hosts, so it receives no requests".to_owned(), true);
        }
        for host in &spec.hosts {
            match hosts.insert(host, index) {
                Ok(()) => {}
                Err(HostError::Name) => {
                    report(format!("`{host}` is not a valid host: write `shop.example`, `*.shop.example` or `*`"), false)
                }
                Err(HostError::Taken(before)) if before == index => report(format!("the host `{host}` is listed twice"), true),
                Err(HostError::Taken(before)) => {
                    report(format!("the host `{host}` already belongs to the origin {}", sites[before].site.name), false)
                }
            }
        }
    }
    hosts
}

struct SiteCompiler<'a> {
    purge_clients: &'a AddressSet,
    /// Two earlier results. The first takes precedence.
    previous: [&'a CompiledSites; 2],
    /// Their origins, by the address of the site that they were compiled from.
    by_address: OnceCell<HashMap<usize, &'a Arc<Origin>, FixedState>>,
    by_name: OnceCell<HashMap<&'a str, &'a Arc<Origin>, FixedState>>,
    /// Origins with different routes, most recently used first.
    templates: VecDeque<Arc<Origin>>,
}

impl<'a> SiteCompiler<'a> {
    fn new(previous: [&'a CompiledSites; 2], purge_clients: &'a AddressSet) -> Self {
        Self { purge_clients, previous, by_address: OnceCell::new(), by_name: OnceCell::new(), templates: VecDeque::new() }
    }

    fn compile(&mut self, index: usize, site: &Arc<Site>, errors: &mut Vec<TableError>) -> Arc<Origin> {
        let reused = self.identical(index, site).cloned().or_else(|| self.namesake(index, &site.name)?.reuse(site));
        reused.unwrap_or_else(|| self.compile_new(site, errors))
    }

    fn identical(&self, index: usize, site: &Arc<Site>) -> Option<&'a Arc<Origin>> {
        let [first, second] = self.previous;
        if first.sources.get(index).is_some_and(|source| Arc::ptr_eq(&source.site, site)) {
            return first.origins.get(index);
        }
        let by_address = |sites: &'a CompiledSites| sites.sources.iter().map(|source| Arc::as_ptr(&source.site).addr()).zip(&sites.origins);
        self.by_address.get_or_init(|| by_address(second).chain(by_address(first)).collect()).get(&Arc::as_ptr(site).addr()).copied()
    }

    fn namesake(&self, index: usize, name: &str) -> Option<&'a Arc<Origin>> {
        let origins = &self.previous[0].origins;
        let by_name = || self.by_name.get_or_init(|| origins.iter().map(|origin| (&*origin.name, origin)).collect());
        origins.get(index).filter(|origin| &*origin.name == name).or_else(|| by_name().get(name).copied())
    }

    fn compile_new(&mut self, site: &Arc<Site>, errors: &mut Vec<TableError>) -> Arc<Origin> {
        let twin = self.templates.iter().position(|origin| origin.routes_like(site)).and_then(|index| self.templates.remove(index));
        let errors_before = errors.len();
        let origin = Arc::new(Origin::new(site, twin.as_deref(), self.purge_clients, errors));
        if errors.len() == errors_before {
            self.templates.truncate(TEMPLATES_MAX - 1);
            self.templates.push_front(Arc::clone(&origin));
        }
        origin
    }
}
