//! The memory budgets, which follow the machine.

use isochrone_ident::MemoryAccount;

use crate::problem::Origin;
use crate::settings::{NODE, NodeSettings};
use crate::strict::{ParsedSource, read_override};
use crate::units::ByteSize;

const MIB: u64 = 1 << 20;
/// The least memory in which a daemon is useful.
const MEMORY_BYTES_MIN: u64 = 192 * MIB;
/// The memory that no budget can have: the program, its threads, and the buffers of the stores.
const OVERHEAD_BYTES: u64 = 128 * MIB;

/// Returns the defaults for a machine with this much memory. The two large caches grow to a sixteenth of it. The store's maximum holds the
/// keys of the default cache.
pub(crate) fn machine_defaults(memory_bytes: u64) -> Vec<ParsedSource> {
    let mib = (memory_bytes / MIB / 16).clamp(256, 1024);
    ["store.memory_bytes", "proxy.memory_bytes"].map(|key| read_override(&NODE, key, &format!("{mib}MiB"), Origin::Default)).into()
}

fn lower(size: &mut ByteSize, bytes_max: u64) {
    *size = ByteSize::bytes(size.as_u64().min(bytes_max));
}

impl NodeSettings {
    /// Lowers the memory budgets to what fits in `memory_bytes` even if all are used. Cached values and buffers are not counted in that,
    /// because they take only what is free at the time.
    pub(crate) fn fit_memory(&mut self, memory_bytes: u64) {
        let spare = memory_bytes.saturating_sub(OVERHEAD_BYTES).max(48 * MIB);
        let buffers = MemoryAccount::buffer_bytes_for(memory_bytes);
        let largest_request = self.limits.value_bytes.as_u64().max(self.transactions.bytes_max.as_u64());
        // Keys take up to two thirds of the store's budget.
        lower(&mut self.store.memory_bytes, spare / 4 * 3 + 48 * MIB);
        // The tables of the proxy's disk tier and of its purges take up to half of its budget.
        lower(&mut self.proxy.memory_bytes, spare / 4 * 3);
        lower(&mut self.strong.memory_bytes, (spare / 6).max(memory_bytes.saturating_sub(1536 * MIB) / 2));
        lower(&mut self.copies.bytes, (spare / 24).max(memory_bytes.saturating_sub(1536 * MIB) / 4));
        lower(&mut self.strong.copies_bytes, (spare / 48).max(memory_bytes.saturating_sub(1536 * MIB) / 4));
        lower(&mut self.http.sendfile_bytes, spare / 16);
        lower(&mut self.watch.recent_bytes, spare / 32);
        lower(&mut self.replication.recent_writes_bytes, spare / 32);
        lower(&mut self.proxy.cluster.journal_bytes, spare / 32);
        lower(&mut self.redis.memory_bytes, buffers);
        lower(&mut self.limits.body_bytes_in_flight, buffers.max(largest_request));
        for queue in [&mut self.strong.store_queue_bytes, &mut self.strong.channel_queue_bytes] {
            lower(queue, (buffers / 2).max(largest_request));
        }
    }

    /// The least memory that a daemon needs. Its budgets are upper bounds, and shrink to fit the machine.
    #[must_use]
    pub fn memory_bytes_needed(&self) -> u64 {
        MEMORY_BYTES_MIN.max(OVERHEAD_BYTES + 4 * self.limits.value_bytes.as_u64())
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
    fn the_stores_budget_follows_the_machine() {
        let store_mib = [64, 256, 512, 8192, 1 << 20].map(|memory_mib| load(memory_mib, &[]).settings.store.memory_bytes.as_u64() / MIB);
        assert_eq!(store_mib, [84, 144, 256, 512, 1024]);
    }

    #[test]
    fn a_machine_of_usual_size_gets_the_defaults_of_the_schema() {
        let of_schema = NodeSettings::load(None, std::iter::empty(), &[("node.region".into(), "eu-west".into())]).expect("valid").settings;
        let mut fitted = of_schema.clone();
        fitted.fit_memory(2048 * MIB);
        assert_eq!(fitted, of_schema);
    }

    #[test]
    fn a_budget_that_is_set_is_an_upper_bound() {
        let store_mib = |memory_mib| load(memory_mib, &[("store.memory_bytes", "1GiB")]).settings.store.memory_bytes.as_u64() / MIB;
        assert_eq!([512, 2048, 1 << 20].map(store_mib), [336, 1024, 1024]);
    }
}
