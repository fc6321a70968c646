//! The access phase: denied addresses, credentials, rate limits, and what a partitioned daemon may serve.
//!
//! [`AccessControl::decide`] runs for every request, on the fast and the slow path. The fast path serves only what it admits outright.
//! [`AccessControl::enforce`] carries out any other decision.

use std::net::IpAddr;
use std::sync::OnceLock;
use std::time::Duration;

use http::header::RETRY_AFTER;
use http::request::Parts;
use http::{Response, StatusCode};
use isochrone_config::Isolation;
use isochrone_ident::WallMicros;
use metrics::counter;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::ClusterCell;
use super::auth::{AuthDenial, Authenticator, Clearance, Connection};
use super::deny_lists::DenyLists;
use super::log::RequestLog;
use super::outcome::CacheResult;
use super::phases::{Requester, Served};
use super::rate::RateTable;
use super::respond::refusal;
use crate::body::ResponseBody;
use crate::route::{Origin, Policy, RequestHead, Route, RoutedRequest};

/// The state of the access phase.
pub(super) struct AccessControl {
    pub(super) deny_lists: DenyLists,
    /// Created for the first request with a limit.
    rates: OnceLock<RateTable>,
    cluster: ClusterCell,
    pub(super) auth: Authenticator,
}

/// Why a request is refused.
#[derive(Debug)]
pub(super) enum Denial {
    Address,
    /// A deny list has not been read. This is the decision if the client turns out not to be in it.
    UnreadDenyList(Box<Decision>),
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
        Self { deny_lists: DenyLists::default(), rates: OnceLock::new(), cluster, auth }
    }

    /// Decides on a request by its address, connection and credentials. It neither waits nor counts.
    pub(super) fn decide(&self, route: &Route<'_>, head: &RequestHead<'_>, connection: Connection<'_>, now: WallMicros) -> Decision {
        let by_credentials = || {
            if route.is_guarded() {
                self.auth.check(route, head, connection, now).map_err(Denial::Credentials)
            } else {
                Ok(Clearance::default())
            }
        };
        match self.denies(route.origin, route.client()) {
            Some(false) => by_credentials(),
            Some(true) => Err(Denial::Address),
            None => Err(Denial::UnreadDenyList(Box::new(by_credentials()))),
        }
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
        let decision = match decision {
            Err(Denial::Address) => return Err(Denial::Address),
            Err(Denial::UnreadDenyList(otherwise)) => {
                Box::pin(self.wait_for_deny_lists(&request.origin)).await;
                match self.denies(&request.origin, request.client) {
                    Some(false) => *otherwise,
                    Some(true) => return Err(Denial::Address),
                    None => return Err(Denial::UnreadDenyList(otherwise)),
                }
            }
            decision => decision,
        };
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

    /// `None` if that depends on a list that has not been read.
    fn denies(&self, origin: &Origin, client: IpAddr) -> Option<bool> {
        match &origin.site.deny_sets[..] {
            _ if origin.denied.contains(client) => Some(true),
            [] => Some(false),
            names => self.deny_lists.contain(names, client),
        }
    }

    /// Waits a little longer than one read of a site's deny lists may take. Returns whether they have been read.
    pub(super) async fn wait_for_deny_lists(&self, origin: &Origin) -> bool {
        let timeout = self.cluster.get().map_or(Duration::ZERO, |cluster| cluster.options.lease + 4 * cluster.options.heartbeat);
        self.deny_lists.wait_until_read(&origin.site.deny_sets, timeout).await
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
}

impl Denial {
    pub(super) fn respond(self, request: &RoutedRequest, log: RequestLog) -> Response<ResponseBody> {
        let (response, status) = match self {
            Self::Credentials(denial) => return denial.respond(request, log),
            Self::Address => refusal(request, StatusCode::FORBIDDEN, "denied", "This site does not serve your address."),
            Self::UnreadDenyList(_) => {
                refusal(request, StatusCode::SERVICE_UNAVAILABLE, "deny-list", "This region cannot check your address at the moment.")
            }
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
