//! The default disk budgets, which follow the size of the volumes.

use crate::node::Loaded;
use crate::problem::Origin;
use crate::units::ByteSize;

const MIB: u64 = 1 << 20;

impl Loaded {
    /// Lowers the disk budgets that were not set, so that they suit the volumes of `node.data_dir` and of `proxy.disk_dir`.
    #[doc(hidden)]
    pub fn fit_volumes(&mut self, data_bytes: Option<u64>, proxy_bytes: Option<u64>) {
        let Self { settings, provenance } = self;
        let is_default = |key: &str| provenance.origin(key) == Origin::Default;
        let mut lowered = Vec::new();
        let mut lower_default = |key: &'static str, size: &mut ByteSize, bytes_max: u64| {
            if is_default(key) && bytes_max < size.as_u64() {
                *size = ByteSize::mib(bytes_max.div_ceil(MIB).max(1));
                lowered.push((key, *size));
            }
        };
        if let Some(volume) = data_bytes {
            let store = &mut settings.store;
            lower_default("store.evictable_bytes", &mut store.evictable_bytes, volume / 4);
            // The disk reserve protects the daemon if durable data fills the volume before this budget.
            let least =
                (2 * store.evictable_bytes.as_u64()).max(if is_default("store.log_bytes_max") { 0 } else { store.log_bytes_max.as_u64() });
            lower_default("store.disk_bytes", &mut store.disk_bytes, (volume / 4 * 3).max(least).max(16 * MIB));
        }
        if let Some(volume) = proxy_bytes {
            let bytes_max = if proxy_bytes == data_bytes { volume / 4 } else { volume / 4 * 3 };
            lower_default("proxy.disk_bytes", &mut settings.proxy.disk_bytes, bytes_max.max(64 * MIB));
        }
        for (key, size) in lowered {
            provenance.replace_default(key, &size.to_string());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeSettings;

    #[test]
    fn only_the_disk_budgets_that_are_not_set_follow_the_volume() {
        let fitted = |more: &[(&str, &str)], volume_mib: u64| {
            let flags = [("node.region", "eu-west")].iter().chain(more).map(|&(key, value)| (key.to_owned(), value.to_owned()));
            let mut loaded = NodeSettings::load(None, std::iter::empty(), &Vec::from_iter(flags)).expect("they are valid");
            loaded.fit_volumes(Some(volume_mib * MIB), Some(volume_mib * MIB));
            let NodeSettings { store, proxy, .. } = &loaded.settings;
            assert_eq!(loaded.provenance.value("store.disk_bytes"), Some(format!("\"{}\"", store.disk_bytes)));
            [store.disk_bytes, store.evictable_bytes, proxy.disk_bytes].map(|size| size.as_u64() / MIB)
        };
        assert_eq!(fitted(&[], 100), [75, 25, 64]);
        assert_eq!(fitted(&[], 1 << 20), [20 << 10, 4 << 10, 10 << 10]);
        assert_eq!(fitted(&[("store.evictable_bytes", "1GiB")], 100), [2048, 1024, 64]);
    }
}
