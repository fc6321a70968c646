//! Who is turned away before the cache is looked at: denied addresses, clients beyond their rate, and all while the daemon is isolated.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use http::StatusCode;
use http::header::RETRY_AFTER;
use isochrone_config::Isolation;
use metrics::counter;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::ProxyInner;
use super::cached::NotedAnswer;
use super::notes::AnswerNotes;
use super::outcome::AnsweredBy;
use super::quest::FillErrand;
use super::rate::RateTable;
use crate::cluster::CacheCluster;
use crate::route::{AddressSet, Errand, Origin};

/// The sets of the cluster that origins deny, by name: their members, and the addresses among those.
pub(super) type DeniedSets = ArcSwap<BTreeMap<String, Arc<(Vec<Bytes>, AddressSet)>>>;

impl ProxyInner {
    /// The refusal of a client that is denied, or beyond its rate.
    pub(super) fn turn_away(&self, errand: &Errand) -> Option<NotedAnswer> {
        if self.denies(&errand.origin, errand.client) {
            return Some(refusal(errand, StatusCode::FORBIDDEN, "denied", "This site does not serve your address."));
        }
        let limit = errand.policy.rate_limit.as_ref()?;
        let wait = self.rates.get_or_init(RateTable::new).admit(rated_client(errand), limit).err()?;
        counter!("isochrone_proxy_rate_limited_total", "origin" => errand.origin.name.clone()).increment(1);
        (!limit.dry_run).then(|| {
            let mut noted = refusal(errand, StatusCode::TOO_MANY_REQUESTS, "rate-limit", "Your address has sent too many requests.");
            noted.0.headers_mut().insert(RETRY_AFTER, (wait.as_secs() + u64::from(wait.subsec_nanos() > 0)).into());
            noted
        })
    }

    fn denies(&self, origin: &Origin, client: IpAddr) -> bool {
        let is_in = |name| self.denied.load().get(name).is_some_and(|set| set.1.contains(client));
        origin.denied.contains(client) || origin.spec.deny_sets.iter().any(is_in)
    }

    /// Whether a hit may be given at a glance: nothing stands against this client, and its request is no refresh.
    pub(super) fn may_glance(&self, origin: &Origin, client: IpAddr) -> bool {
        let may_refresh = origin.spec.purge.refresh && origin.may_purge(client);
        !may_refresh && !self.denies(origin, client) && !self.cluster.get().is_some_and(|cluster| cluster.is_isolated())
    }

    /// Answers by way of the cache, and as the origin's `isolation` says where purges may have been missed (U4).
    pub(super) async fn answer_in_touch(self: &Arc<Self>, quest: Arc<FillErrand>) -> NotedAnswer {
        let is_isolated = match self.cluster.get() {
            Some(cluster) => cluster.stays_isolated().await,
            None => false,
        };
        if is_isolated && quest.errand.origin.spec.isolation == Isolation::Refuse {
            return refusal(
                &quest.errand,
                StatusCode::SERVICE_UNAVAILABLE,
                "isolated",
                "This region cannot tell whether its pages are current.",
            );
        }
        let mut noted = self.answer_cached(quest).await;
        if is_isolated && noted.1.answered_by != AnsweredBy::Daemon {
            noted.1.detail = Some("isolated");
        }
        noted
    }

    /// Reads the denied sets, for ever. One that cannot be read stays as it was.
    pub(super) async fn follow_denied_sets(self: Arc<Self>, cluster: Arc<CacheCluster>) {
        loop {
            let names: BTreeSet<_> = self.table.load().origins().iter().flat_map(|origin| origin.spec.deny_sets.clone()).collect();
            let mut sets = BTreeMap::new();
            for name in names {
                let before = self.denied.load().get(&name).cloned();
                let changed = cluster.peers.read_set(&name).await.filter(|members| before.as_ref().is_none_or(|set| set.0 != *members));
                let set = changed.map(|members| {
                    let texts: Vec<_> = members.iter().map(|member| String::from_utf8_lossy(member).trim().to_owned()).collect();
                    let mut faults = 0;
                    let addresses = AddressSet::parse(&texts, &mut |_| faults += 1);
                    if faults > 0 {
                        tracing::warn!(set = name, faults, "members of a denied set are neither addresses nor ranges, and are left out");
                    }
                    Arc::new((members, addresses))
                });
                sets.extend(set.or(before).map(|set| (name, set)));
            }
            self.denied.store(Arc::new(sets));
            tokio::time::sleep(cluster.options.heartbeat).await;
        }
    }
}

/// Stands for a client under one limit: the origin's, or that of a rule which has its own. Who has one IPv6 address has a /64.
fn rated_client(errand: &Errand) -> u64 {
    let rule = errand.rule.filter(|place| errand.origin.spec.rules[*place].route.rate_limit.is_some());
    let address = match errand.client {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits() >> 64 << 64,
    };
    xxh3_64_with_seed(&address.to_le_bytes(), xxh3_64(errand.origin.name.as_bytes()) ^ rule.map_or(0, |place| place as u64 + 1))
}

fn refusal(errand: &Errand, status: StatusCode, detail: &'static str, explanation: &str) -> NotedAnswer {
    (errand.fail(status, explanation), AnswerNotes { detail: Some(detail), ..AnswerNotes::of(AnsweredBy::Daemon) })
}
