//! How much of each budget is in use, and by which namespace.

use isochrone_command::admin::{HealthLevel, HealthSummary, NamespaceUsage};
use isochrone_config::{Mode, NamespaceSpec, Retention};
use isochrone_ident::is_cache_database;
use isochrone_store::internal::ReplicaStore;

use super::AdminService;

/// The health summary warns above this fullness, as the Prometheus alert does.
const FULLNESS_MAX: f64 = 0.8;
/// A volume is nearly full if less than a tenth of it is free, and less than this.
const FREE_BYTES_MIN: u64 = 2 << 30;

impl AdminService {
    fn strong_fullness(&self) -> f64 {
        self.strong_path.strong.store.stats().bytes as f64 / self.local.options.disk_bytes_max.max(1) as f64
    }

    pub(crate) fn namespace_usage(&self) -> Vec<NamespaceUsage> {
        let view = self.local.view.load_full();
        let store = self.store.usage();
        let usage_of = |spec: &NamespaceSpec| {
            let is_pinning = view.spec.cache_settings(&spec.name).evicts_only_expiring;
            let (kind, fullness, has_size) = match (spec.mode, spec.keeping) {
                (Mode::Strong, _) => ("strong", self.strong_fullness(), false),
                (_, Retention::Durable) => ("durable", self.store.durable_usage(), self.store.digests_ready()),
                (_, Retention::Evictable) if is_pinning => ("evictable", self.store.pinned_usage(), true),
                (_, Retention::Evictable) => ("evictable", store.cache_fullness, true),
            };
            let mut usage = NamespaceUsage::default();
            usage.name = spec.name.to_string();
            kind.clone_into(&mut usage.kind);
            (usage.hits, usage.misses) = self.local.lookups.of(&spec.name);
            usage.evictions = store.evictions.get(&spec.name).copied().unwrap_or(0);
            usage.bytes = has_size.then(|| store.bytes.get(&spec.name).copied().unwrap_or(0));
            usage.fullness = fullness;
            usage.rejects_when_full = is_pinning || spec.keeping == Retention::Durable;
            usage
        };
        // Most of the default Redis databases are never used.
        let is_listed = |spec: &&NamespaceSpec| {
            !is_cache_database(spec.name.as_str())
                || self.store.has_cached_any_key(&spec.name)
                || self.local.lookups.of(&spec.name) != (0, 0)
        };
        view.namespaces().filter(is_listed).map(usage_of).collect()
    }

    pub(super) fn nearly_full_volume(&self) -> Option<HealthSummary> {
        let space = self.store.volume()?;
        if space.free_bytes >= FREE_BYTES_MIN.min(space.total_bytes / 10) {
            return None;
        }
        let sentence = format!(
            "the volume of `node.data_dir` has only {} MiB free, and new durable data is rejected when it is full: free space, or enlarge it",
            space.free_bytes >> 20
        );
        Some(HealthSummary { level: HealthLevel::Warn, sentence })
    }

    /// Warns of a budget that rejects writes when it is used up.
    pub(super) fn nearly_full_budget(&self) -> Option<HealthSummary> {
        let budgets = [
            (self.store.durable_usage(), "durable keys", "delete keys, or raise `store.disk_bytes`"),
            (self.strong_fullness(), "strong keys", "delete keys, or raise `store.disk_bytes`"),
            (
                self.store.pinned_usage(),
                "cached keys without a TTL",
                "give them one, or raise `store.evictable_bytes` and `store.memory_bytes`",
            ),
        ];
        let (fullness, keys, remedy) = budgets.into_iter().find(|(fullness, ..)| *fullness > FULLNESS_MAX)?;
        let sentence =
            format!("{keys} take {:.0} % of their budget, and writes are rejected when it is full: {remedy}", 100.0 * fullness.min(1.0));
        Some(HealthSummary { level: HealthLevel::Warn, sentence })
    }
}
