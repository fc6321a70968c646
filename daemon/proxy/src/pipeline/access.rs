//! The access phase: denied addresses, credentials, rate limits, and what a partitioned daemon may serve.
//!
//! [`AccessControl::decide`] runs for every request, on the fast and the slow path. The fast path serves only what it admits outright.
//! [`AccessControl::enforce`] carries out any other decision.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use http::header::RETRY_AFTER;
use http::request::Parts;
use http::{Response, StatusCode};
use isochrone_config::Isolation;
use isochrone_ident::WallMicros;
use metrics::counter;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::ClusterCell;
use super::auth::{AuthDenial, Authenticator, Clearance, Connection};
use super::log::RequestLog;
use super::outcome::CacheResult;
use super::phases::{Requester, Served};
use super::rate::RateTable;
use super::respond::refusal;
use crate::body::ResponseBody;
use crate::cluster::CacheCluster;
use crate::route::{AddressSet, Origin, Policy, RequestHead, Route, RoutedRequest, Table};

/// The members of each set by its name, and the addresses among them.
type DenySets = BTreeMap<String, Arc<(Vec<Bytes>, AddressSet)>>;

/// The state of the access phase.
pub(super) struct AccessControl {
    /// The cluster's sets that sites deny.
    denied_sets: ArcSwap<DenySets>,
    /// Created for the first request with a limit.
    rates: OnceLock<RateTable>,
    cluster: ClusterCell,
    pub(super) auth: Authenticator,
}

/// Why a request is refused.
#[derive(Debug)]
pub(super) enum Denial {
    Address,
    Credentials(AuthDenial),
    /// The client may retry after this long.
    Rate(Duration),
    Isolated,
}

/// The result of [`AccessControl::decide`].
pub(super) type Decision = Result<Clearance, Denial>;

/// The result for a request that passed the access phase.
#[derive(Debug, Clone, Copy)]
pub(super) struct Admission {
    /// The daemon is partitioned from the majority, and may have missed purges (U4).
    is_isolated: bool,
}

impl AccessControl {
    pub(super) fn new(cluster: ClusterCell, auth: Authenticator) -> Self {
        Self { denied_sets: ArcSwap::default(), rates: OnceLock::new(), cluster, auth }
    }

    /// Decides on a request by its address, connection and credentials. It neither waits nor counts.
    pub(super) fn decide(&self, route: &Route<'_>, head: &RequestHead<'_>, connection: Connection<'_>, now: WallMicros) -> Decision {
        if self.denies(route.origin, route.client()) {
            return Err(Denial::Address);
        }
        if !route.is_guarded() {
            return Ok(Clearance::default());
        }
        self.auth.check(route, head, connection, now).map_err(Denial::Credentials)
    }

    /// Counts a request against its rate limit, completes a pending decision, and adds the client's identity to the request. A pending
    /// decision needs `sent`, the request as the client sent it.
    pub(super) async fn enforce(
        &self,
        decision: Decision,
        request: &mut RoutedRequest,
        sent: Option<&Parts>,
        requester: Requester,
        now: WallMicros,
    ) -> Result<(), Denial> {
        if matches!(decision, Err(Denial::Address)) {
            return Err(Denial::Address);
        }
        // The rate limit comes before the credentials, so that it also limits guessing.
        let RoutedRequest { origin, rule, policy, client, .. } = &*request;
        if let Err(wait) = self.charge(origin, *rule, policy, *client, requester) {
            counter!("isochrone_proxy_rate_limited_total", "origin" => origin.name.clone()).increment(1);
            if policy.rate_limit.is_some_and(|limit| !limit.dry_run) {
                return Err(Denial::Rate(wait));
            }
        }
        let clearance = decision?;
        clearance.identities().for_each(|identity| request.add_identity(identity));
        if clearance.is_pending {
            let sent = sent.ok_or_else(|| Denial::Credentials(AuthDenial::unavailable("the request was not kept for the check")))?;
            Box::pin(self.auth.verify(request, sent, now)).await.map_err(Denial::Credentials)?;
        }
        Ok(())
    }

    /// Whether this daemon may have missed purges.
    pub(super) fn is_isolated(&self) -> bool {
        self.cluster.get().is_some_and(|cluster| cluster.is_isolated())
    }

    /// Checks whether a site's cache may be used.
    pub(super) async fn admit_to_cache(&self, origin: &Origin) -> Result<Admission, Denial> {
        let is_isolated = match self.cluster.get().filter(|cluster| cluster.is_isolated()) {
            Some(cluster) => Box::pin(cluster.stays_isolated()).await,
            None => false,
        };
        if is_isolated && origin.site.isolation == Isolation::Refuse { Err(Denial::Isolated) } else { Ok(Admission { is_isolated }) }
    }

    /// Counts a request against its rate limit. If it is over the limit, nothing is counted and the result is false.
    pub(super) fn charge_at_once(&self, route: &Route<'_>, requester: Requester) -> bool {
        self.charge(route.origin, route.rule, route.policy(), route.client(), requester).is_ok()
    }

    fn denies(&self, origin: &Origin, client: IpAddr) -> bool {
        let is_in = |name| self.denied_sets.load().get(name).is_some_and(|set| set.1.contains(client));
        origin.denied.contains(client) || origin.site.deny_sets.iter().any(is_in)
    }

    fn charge(&self, origin: &Origin, rule: Option<usize>, policy: &Policy, client: IpAddr, requester: Requester) -> Result<(), Duration> {
        // The page has been counted against the site's limit.
        if requester == Requester::Include && rule.is_none_or(|index| origin.site.rules[index].route.rate_limit.is_none()) {
            return Ok(());
        }
        policy.rate_limit.as_ref().map_or(Ok(()), |limit| self.rates().admit(rate_key(origin, rule, client), limit))
    }

    pub(super) fn rates(&self) -> &RateTable {
        self.rates.get_or_init(RateTable::new)
    }

    /// What clients have used of cluster-wide limits since the last call.
    pub(super) fn take_spent(&self) -> Vec<(u64, u64)> {
        self.rates.get().map(RateTable::take_spent).unwrap_or_default()
    }

    /// Reads the denied sets again. One that cannot be read stays as it was.
    pub(super) async fn reload_denied_sets(&self, table: &Table, cluster: &CacheCluster) {
        let names: BTreeSet<_> = table.origins().iter().flat_map(|origin| origin.site.deny_sets.clone()).collect();
        let mut sets = BTreeMap::new();
        for name in names {
            let before = self.denied_sets.load().get(&name).cloned();
            let changed = cluster.peers.read_set(&name).await.filter(|members| before.as_ref().is_none_or(|set| set.0 != *members));
            let set = changed.map(|members| {
                let texts: Vec<_> = members.iter().map(|member| String::from_utf8_lossy(member).trim().to_owned()).collect();
                let mut invalid_count = 0;
                let addresses = AddressSet::parse(&texts, &mut |_| invalid_count += 1);
                if invalid_count > 0 {
                    tracing::warn!(
                        set = name,
                        faults = invalid_count,
                        "ignoring members of a denied set that are neither addresses nor ranges"
                    );
                }
                Arc::new((members, addresses))
            });
            sets.extend(set.or(before).map(|set| (name, set)));
        }
        self.denied_sets.store(Arc::new(sets));
    }
}

impl Denial {
    pub(super) fn respond(self, request: &RoutedRequest, log: RequestLog) -> Response<ResponseBody> {
        let (response, status) = match self {
            Self::Credentials(denial) => return denial.respond(request, log),
            Self::Address => refusal(request, StatusCode::FORBIDDEN, "denied", "This site does not serve your address."),
            Self::Isolated => refusal(
                request,
                StatusCode::SERVICE_UNAVAILABLE,
                "isolated",
                "This region cannot verify that its cached pages are up to date.",
            ),
            Self::Rate(wait) => {
                let mut served = refusal(request, StatusCode::TOO_MANY_REQUESTS, "rate-limit", "Your address has sent too many requests.");
                served.0.headers_mut().insert(RETRY_AFTER, (wait.as_secs() + u64::from(wait.subsec_nanos() > 0)).into());
                served
            }
        };
        log.finish(response, status)
    }
}

impl Admission {
    /// Says in `Cache-Status` that a partitioned daemon served the response.
    pub(super) fn mark(self, mut served: Served) -> Served {
        if self.is_isolated && served.1.result != CacheResult::Daemon {
            served.1.detail = Some("isolated");
        }
        served
    }
}

/// Identifies a client under one limit: the site's, or that of a rule which has its own. An IPv6 client is a /64.
fn rate_key(origin: &Origin, rule: Option<usize>, client: IpAddr) -> u64 {
    let rule = rule.filter(|index| origin.site.rules[*index].route.rate_limit.is_some());
    let address = match client {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits() >> 64 << 64,
    };
    xxh3_64_with_seed(&address.to_le_bytes(), xxh3_64(origin.name.as_bytes()) ^ rule.map_or(0, |index| index as u64 + 1))
}
