//! Where a namespace wants its replicas (P8).

use std::collections::{BTreeMap, BTreeSet};

use isochrone_ident::{Namespace, Region};
use serde::{Deserialize, Serialize};

use crate::{Candidate, POLICY_WIDTH_MAX};

/// A namespace's placement policy. Namespaces with equal policies share a table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Policy {
    /// The regions that may hold replicas. Empty means all.
    pub regions: BTreeSet<Region>,
    /// The number of replicas. `None` means `per_region` in each allowed region.
    pub replicas: Option<u8>,
    /// How many replicas each of a slot's regions holds. `None` spreads them as evenly as possible.
    pub per_region: Option<u8>,
    /// The namespace whose traffic the table follows.
    pub follows: Option<Namespace>,
}

/// Where a namespace's requests come from, and where there is space for it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Demand {
    /// Each region's share of the requests, in percent.
    pub requests: BTreeMap<Region, u8>,
    /// How much of the namespace each region can hold, in percent. A region that is not listed can hold all of it.
    pub room: BTreeMap<Region, u8>,
}

/// Why a cluster cannot meet a policy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UnmetPolicy {
    /// A listed region has no member.
    #[error("`regions` lists {region}, which has no member; the regions are {known}")]
    UnknownRegion {
        /// The listed region.
        region: Region,
        /// The regions that have members, separated by commas.
        known: String,
    },
    /// The allowed regions have fewer daemons than there are replicas.
    #[error("it needs {replicas} replicas, but its regions have {daemons} daemons; add daemons or regions, or lower `replicas`")]
    TooFewDaemons {
        /// The number of replicas.
        replicas: usize,
        /// The number of daemons in the allowed regions.
        daemons: usize,
    },
    /// Too few regions have `per_region` daemons.
    #[error("it needs {needed} regions with {per_region} daemons each, but has {found}; add daemons, or lower `replicas_per_region`")]
    TooFewRegions {
        /// The replicas in each region.
        per_region: usize,
        /// The number of regions that hold a slot.
        needed: usize,
        /// The number of allowed regions that are large enough.
        found: usize,
    },
    /// More replicas than a table can have.
    #[error("it needs {0} replicas, and at most {POLICY_WIDTH_MAX} are allowed; list fewer `regions`")]
    TooWide(usize),
}

/// The number of nodes in each region.
fn region_sizes<'a>(candidates: impl IntoIterator<Item = &'a Candidate>) -> BTreeMap<&'a Region, usize> {
    let mut sizes = BTreeMap::new();
    for candidate in candidates {
        *sizes.entry(&candidate.region).or_default() += 1;
    }
    sizes
}

impl Policy {
    fn allows(&self, region: &Region) -> bool {
        self.regions.is_empty() || self.regions.contains(region)
    }

    fn per_region(&self) -> usize {
        usize::from(self.per_region.unwrap_or(1).max(1))
    }

    /// Checks that these nodes can meet the policy. A plain number of replicas may exceed the number of nodes, as in a growing cluster.
    ///
    /// # Errors
    /// [`UnmetPolicy`].
    pub fn check(&self, all: &[Candidate]) -> Result<(), UnmetPolicy> {
        let mut sizes = region_sizes(all);
        if let Some(region) = self.regions.iter().find(|region| !sizes.contains_key(region)) {
            let known = Vec::from_iter(sizes.keys().map(|known| known.as_str())).join(", ");
            return Err(UnmetPolicy::UnknownRegion { region: region.clone(), known });
        }
        sizes.retain(|region, _| self.allows(region));
        let per_region = self.per_region();
        let replicas = self.replicas.map_or(per_region * sizes.len(), usize::from);
        let found = sizes.values().filter(|&&nodes| nodes >= per_region).count();
        let daemons = sizes.values().sum();
        if replicas > usize::from(POLICY_WIDTH_MAX) {
            Err(UnmetPolicy::TooWide(replicas))
        } else if self.per_region.is_some() && found < replicas / per_region {
            Err(UnmetPolicy::TooFewRegions { per_region, needed: replicas / per_region, found })
        } else if !self.regions.is_empty() && daemons < replicas {
            Err(UnmetPolicy::TooFewDaemons { replicas, daemons })
        } else {
            Ok(())
        }
    }

    /// Whether one of these nodes is in an allowed region.
    #[must_use]
    pub fn has_candidate(&self, all: &[Candidate]) -> bool {
        all.iter().any(|candidate| self.allows(&candidate.region))
    }

    /// How many replicas a slot has at most with these nodes.
    #[must_use]
    pub fn replica_count(&self, all: &[Candidate]) -> usize {
        self.resolve(all).1.into()
    }

    /// The nodes that get replicas, and how many replicas a slot has. If the cluster has shrunk, they come as close to the policy as they
    /// can. Only if no allowed region is left do all nodes count.
    pub(crate) fn resolve(&self, all: &[Candidate]) -> (Vec<Candidate>, u8) {
        let has_candidate = self.has_candidate(all);
        let mut allowed = Vec::from_iter(all.iter().filter(|candidate| !has_candidate || self.allows(&candidate.region)).cloned());
        let per_region = self.per_region();
        let sizes = region_sizes(all.iter().filter(|candidate| allowed.contains(candidate)));
        let replicas = self.replicas.map_or_else(|| sizes.values().map(|nodes| per_region.min(*nodes)).sum(), usize::from);
        if self.replicas.is_some() && sizes.values().filter(|&&nodes| nodes >= per_region).count() * per_region >= replicas {
            allowed.retain(|candidate| sizes[&candidate.region] >= per_region);
        }
        (allowed, replicas.clamp(1, usize::from(POLICY_WIDTH_MAX)) as u8)
    }
}

impl std::fmt::Display for Policy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let replicas = |count: u8| if count == 1 { "1 replica".to_owned() } else { format!("{count} replicas") };
        match (self.replicas, self.per_region) {
            (Some(count), None) => write!(f, "{}", replicas(count))?,
            (Some(count), Some(each)) => write!(f, "{}, {each} per region", replicas(count))?,
            (None, each) => write!(f, "{} per region", replicas(each.unwrap_or(1)))?,
        }
        if !self.regions.is_empty() {
            write!(f, " in {}", Vec::from_iter(self.regions.iter().map(Region::as_str)).join(", "))?;
        }
        if self.follows.is_some() {
            write!(f, ", following its traffic")?;
        }
        Ok(())
    }
}
