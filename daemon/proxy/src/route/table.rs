//! The table of origins and their rules.

mod compiler;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use http::Response;
use http::request::Parts;
use ipnet::IpNet;
use isochrone_config::SiteList;
use isochrone_config::internal::ListedSite;
use isochrone_ident::lock;

use super::Origin;
use super::client::OwnMark;
use super::head::RequestHead;
use super::ranges::{AddressSet, canonical};
use super::request_id::RequestIds;
use super::routed_request::RoutedRequest;
use crate::body::ResponseBody;
use crate::client_info::ClientInfo;
use compiler::CompiledSites;

/// The daemon's own settings that affect routing.
#[derive(Debug, Clone, Default)]
pub struct TableSettings {
    /// Proxies whose `X-Forwarded-For` is trusted.
    pub trusted: Vec<IpNet>,
    /// Clients that may purge every origin.
    pub purge_clients: Vec<IpNet>,
    /// This daemon's unique name in `Via` and `CDN-Loop`, for loop detection.
    pub own_name: String,
    /// Whether trusted proxies report clients in `Forwarded` (RFC 7239) instead of `X-Forwarded-For`. Origins then get `Forwarded` too.
    pub uses_forwarded: bool,
}

/// An error or warning about an origin's settings.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("origin {origin}: {reason}")]
pub struct TableError {
    /// The origin's name.
    pub origin: String,
    /// The rule's line number, if the fault is in a rule.
    pub line: Option<usize>,
    /// The explanation.
    pub reason: String,
    /// Whether it is only a warning: the table works, but some setting has no effect.
    pub is_warning: bool,
}

impl TableError {
    pub(super) fn error(origin: &str, line: Option<usize>, reason: String) -> Self {
        Self { origin: origin.to_owned(), line, reason, is_warning: false }
    }
}

/// A response that needs neither cache nor origin: a redirect, a refusal or maintenance.
#[derive(Debug)]
pub struct DirectResponse {
    /// The response.
    pub response: Response<ResponseBody>,
    /// The reason, one token from a fixed set, for `Cache-Status` and the log.
    pub reason: &'static str,
    /// The client's address, seen through trusted proxies.
    pub client: IpAddr,
    /// The request's origin. `None` if no origin serves the host.
    pub origin: Option<Arc<Origin>>,
    /// The index of the rule that caused it.
    pub rule: Option<usize>,
}

/// The result of routing a request.
#[derive(Debug)]
pub enum Prepared {
    /// The request continues to the cache or the origin.
    Errand(Box<RoutedRequest>),
    /// This daemon responds directly.
    Answer(Box<DirectResponse>),
}

/// All origins.
#[derive(Debug)]
pub struct Table {
    sites: Arc<CompiledSites>,
    pub(super) trusted: AddressSet,
    pub(super) uses_forwarded: bool,
    /// Whether any origin accepts purges as GET or POST.
    pub(super) has_plain_purges: bool,
    pub(super) own_mark: Arc<OwnMark>,
    pub(super) request_ids: Arc<RequestIds>,
    /// The sites of the last result of [`Table::successor`].
    next_sites: Mutex<Arc<CompiledSites>>,
}

impl Default for Table {
    fn default() -> Self {
        Self::new(&SiteList::default(), TableSettings::default()).expect("an empty table is valid")
    }
}

impl Table {
    /// A table without sites. Its successors derive request ids from `seed`.
    pub(crate) fn with_seed(seed: u64) -> Self {
        Self { request_ids: Arc::new(RequestIds::new(seed)), ..Self::default() }
    }

    /// Compiles the origins of a cluster file.
    ///
    /// # Errors
    /// All their errors and warnings.
    pub fn new(sites: &SiteList, settings: TableSettings) -> Result<Self, Vec<TableError>> {
        Self::recompile(sites, settings, [&Arc::default(); 2])
    }

    /// The same, but sites that are unchanged from this table, or from the last result of this method, are not compiled again. Those must
    /// have had the same `settings`.
    ///
    /// # Errors
    /// All their errors and warnings.
    pub fn successor(&self, sites: &SiteList, settings: TableSettings) -> Result<Self, Vec<TableError>> {
        let last = Arc::clone(&lock(&self.next_sites));
        let mut table = Self::recompile(sites, settings, [&self.sites, &last])?;
        table.request_ids = Arc::clone(&self.request_ids);
        *lock(&self.next_sites) = Arc::clone(&table.sites);
        Ok(table)
    }

    fn recompile(sites: &SiteList, settings: TableSettings, previous: [&Arc<CompiledSites>; 2]) -> Result<Self, Vec<TableError>> {
        let TableSettings { trusted, purge_clients, own_name, uses_forwarded } = settings;
        let (trusted, purge_clients): (AddressSet, AddressSet) = (trusted.into_iter().collect(), purge_clients.into_iter().collect());
        let sites = CompiledSites::new(ListedSite::all_of(sites), previous, &purge_clients, !trusted.is_empty())?;
        Ok(Self {
            has_plain_purges: sites.has_plain_purges,
            sites,
            trusted,
            uses_forwarded,
            own_mark: Arc::new(OwnMark::new(&own_name)),
            request_ids: Arc::default(),
            next_sites: Mutex::default(),
        })
    }

    /// Makes diagnostics use this table's line numbers. Tables share their origins, so call it only for the table that becomes active.
    pub(crate) fn publish_line_numbers(&self) {
        for (origin, source) in self.origins().iter().zip(&self.sites.sources) {
            origin.line_shift.store(source.line_shift, Ordering::Relaxed);
        }
    }

    /// The origins.
    #[must_use]
    pub fn origins(&self) -> &[Arc<Origin>] {
        &self.sites.origins
    }

    /// Warnings about settings that have no effect.
    #[must_use]
    pub fn warnings(&self) -> &[TableError] {
        &self.sites.warnings
    }

    /// Whether `client` is a trusted proxy. Its requests are never routed by host and target alone.
    #[must_use]
    pub fn is_trusted(&self, client: IpAddr) -> bool {
        self.trusted.contains(canonical(client))
    }

    /// The origin that serves a lower-case host name.
    #[must_use]
    pub fn origin_of(&self, name: &str) -> Option<&Arc<Origin>> {
        self.sites.hosts.find(name).map(|index| &self.sites.origins[index])
    }

    /// The host name in a `Host` header, and the origin that serves it.
    pub(crate) fn origin_of_header(&self, value: &[u8]) -> Option<(Box<str>, &Arc<Origin>)> {
        let name = super::host::RequestHost::parse(value)?.name;
        let origin = self.origin_of(&name)?;
        Some((name, origin))
    }

    /// Like `origin_of`, but excludes the catch-all origin.
    pub(super) fn named_origin_of(&self, name: &str) -> Option<&Arc<Origin>> {
        self.sites.hosts.find(name).filter(|index| Some(*index) != self.sites.hosts.any()).map(|index| &self.sites.origins[index])
    }

    /// The catch-all origin, for hosts that no other origin serves.
    pub(super) fn any_origin(&self) -> Option<&Arc<Origin>> {
        self.sites.hosts.any().map(|index| &self.sites.origins[index])
    }

    /// Routes a request and builds the upstream request.
    #[must_use]
    pub fn prepare(&self, head: Parts, client_info: &ClientInfo) -> Prepared {
        match self.route(&RequestHead::of(&head), client_info).and_then(|route| self.upstream_request(route, head)) {
            Ok(request) => Prepared::Errand(request),
            Err(direct) => Prepared::Answer(direct),
        }
    }
}
