//! The defaults of the memory budgets, which follow the machine.

use crate::problem::Origin;
use crate::settings::{NODE, NodeSettings};
use crate::strict::{ParsedSource, read_override};

const MIB: u64 = 1 << 20;
/// What the process uses at most beyond its budgets, apart from request bodies.
const OVERHEAD_MIB: u64 = 300;
/// Each budget, with its default in the schema and the most that it grows to. The store's maximum holds the keys of the default cache.
const BUDGETS_MIB: [(&str, u64, u64); 5] = [
    ("store.memory_bytes", 256, 1024),
    ("proxy.memory_bytes", 256, 1024),
    ("strong.memory_bytes", 256, 256),
    ("copies.bytes", 64, 64),
    ("strong.copies_bytes", 32, 32),
];
/// A budget grows to the machine's memory divided by this, and shrinks to no less than its default divided by it.
const SHARE: u64 = 16;

/// Returns the budgets for a machine, as a layer of defaults. They shrink in proportion until they fit beside the overhead.
pub(crate) fn machine_defaults(memory_bytes: u64) -> Vec<ParsedSource> {
    let memory_mib = memory_bytes / MIB;
    let usual_mib: u64 = BUDGETS_MIB.iter().map(|(_, usual, _)| usual).sum();
    let available_mib = memory_mib.saturating_sub(OVERHEAD_MIB).max(usual_mib / SHARE);
    let budget = |(key, usual, max): (&str, u64, u64)| {
        let mib = if available_mib < usual_mib { usual * available_mib / usual_mib } else { (memory_mib / SHARE).clamp(usual, max) };
        read_override(&NODE, key, &format!("{mib}MiB"), Origin::Default)
    };
    BUDGETS_MIB.map(budget).into()
}

impl NodeSettings {
    /// The memory that a daemon uses at most once its caches are full, apart from request bodies.
    #[must_use]
    pub fn memory_bytes_needed(&self) -> u64 {
        let proxy = if self.proxy.listen.is_some() { self.proxy.memory_bytes.as_u64() } else { 0 };
        let others = [self.store.memory_bytes, self.strong.memory_bytes, self.copies.bytes, self.strong.copies_bytes];
        let redis = if self.redis.listen.is_some() { self.redis.memory_bytes.as_u64() } else { 0 };
        OVERHEAD_MIB * MIB + proxy + redis + others.iter().map(|bytes| bytes.as_u64()).sum::<u64>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Loaded;

    fn load(memory_mib: u64, more: &[(&str, &str)]) -> Loaded {
        let required = NODE.keys().filter(|key| key.required).map(|key| (key.path, key.example));
        let flags = required.chain([("proxy.listen", "127.0.0.1:8180")]).chain(more.iter().copied());
        let flags: Vec<_> = flags.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        NodeSettings::load_for_machine(None, std::iter::empty(), &flags, memory_mib * MIB).expect("they are valid")
    }

    #[test]
    fn the_default_budgets_fit_the_machine() {
        for memory_mib in [360, 488, 512, 1024, 1164, 2048, 8192, 1 << 20] {
            assert!(load(memory_mib, &[]).settings.memory_bytes_needed() <= memory_mib * MIB, "{memory_mib} MiB");
        }
        let store_mib = [64, 512, 2048, 8192, 1 << 20].map(|memory_mib| load(memory_mib, &[]).settings.store.memory_bytes.as_u64() / MIB);
        assert_eq!(store_mib, [16, 62, 256, 512, 1024]);
    }

    #[test]
    fn a_machine_of_usual_size_gets_the_defaults_of_the_schema() {
        let loaded = load(2048, &[]);
        let of_schema = crate::strict::defaults(&NODE);
        assert!(BUDGETS_MIB.iter().all(|(key, ..)| loaded.provenance.0[key] == of_schema[key]));
    }

    #[test]
    fn a_budget_that_is_set_stays_as_it_is() {
        assert_eq!(load(512, &[("store.memory_bytes", "1GiB")]).settings.store.memory_bytes.as_u64(), 1024 * MIB);
    }
}
