//! Reads of strong keys that this daemon's read leases serve (Q24).

use isochrone_command::RedisDatabase;
use isochrone_ident::Version;
use isochrone_quorum::KeyName;
use isochrone_quorum::internal::LeasedValue;
use isochrone_redis::Command;
use isochrone_redis::internal::{CommandResult, NoticeLevel};

use super::RedisPath;
use super::fast_path::{FastCommand, FastOptions};
use super::local::LoadedKey;
use crate::cluster::view::ClusterView;

fn name_of(loaded: &LoadedKey<'_>) -> KeyName {
    KeyName { namespace: loaded.spec.name.clone(), key: loaded.key.clone() }
}

impl RedisPath {
    /// Runs a command that only reads, if all of its keys have a lease.
    pub(super) fn try_leased_read(
        &self,
        view: &ClusterView,
        database: &RedisDatabase,
        command: &Command,
        arguments: &[&[u8]],
        level: NoticeLevel,
    ) -> Option<CommandResult> {
        let strong = &self.strong_path.strong;
        if !strong.has_any_read_leases() {
            return None;
        }
        let fast = FastCommand::read_in_one_namespace(view, database, command, arguments)?;
        if !strong.has_read_leases(&fast.spec.name) {
            return None;
        }
        if fast.key_count == 1 {
            let loaded = fast.keys().next()??;
            let leased = strong.read_leased(&name_of(&loaded))?;
            return self.run_on_leases(view, fast, [loaded], [leased], level);
        }
        let keys = fast.keys().collect::<Option<Vec<_>>>()?;
        let leased = strong.read_all_leased(&Vec::from_iter(keys.iter().map(name_of)))?;
        self.run_on_leases(view, fast, keys, leased, level)
    }

    fn run_on_leases<'a>(
        &self,
        view: &ClusterView,
        fast: FastCommand<'_>,
        mut keys: impl AsMut<[LoadedKey<'a>]> + IntoIterator<Item = LoadedKey<'a>>,
        leased: impl IntoIterator<Item = LeasedValue>,
        level: NoticeLevel,
    ) -> Option<CommandResult> {
        for (loaded, leased) in keys.as_mut().iter_mut().zip(leased) {
            self.load_object(loaded, self.strong_path.leased_object(leased));
        }
        let now_ms = self.now_ms();
        let (result, outcome) = self.run_on(fast, keys.as_mut(), now_ms, FastOptions::local(level))?;
        // A key that has expired must be deleted before a reply says so.
        if !outcome.effects.is_empty() {
            return None;
        }
        self.strong_path.strong.count_leased_reads(fast.key_count);
        for loaded in keys {
            self.count_and_unload(view, loaded, false, now_ms);
        }
        Some(result)
    }

    /// Whether leases show that all of these keys still have the versions that were loaded.
    pub(super) fn are_confirmed_by_leases<'a, 'b: 'a>(&self, keys: impl Iterator<Item = &'a LoadedKey<'b>>) -> bool {
        let strong = &self.strong_path.strong;
        if !strong.has_any_read_leases() {
            return false;
        }
        let (names, versions): (Vec<KeyName>, Vec<Option<Version>>) = keys.map(|loaded| (name_of(loaded), loaded.stored)).unzip();
        let version_of = |leased| self.strong_path.leased_object(leased).map(|object| object.version);
        strong.read_all_leased(&names).is_some_and(|leased| leased.into_iter().map(version_of).eq(versions))
    }
}
