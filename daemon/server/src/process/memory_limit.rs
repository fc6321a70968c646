//! The memory that this process may use: the machine's, or less if a control group limits it.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// A limit, and the control group that sets it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct MemoryLimit {
    bytes: u64,
    group: Option<PathBuf>,
}

/// It is read once, so that a reload computes the same defaults.
fn limit() -> &'static MemoryLimit {
    static LIMIT: OnceLock<MemoryLimit> = OnceLock::new();
    LIMIT.get_or_init(|| {
        // The systemd unit hides /proc/meminfo.
        let system = rustix::system::sysinfo();
        let machine = MemoryLimit { bytes: system.totalram * u64::from(system.mem_unit), group: None };
        let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        cgroup_limit(&groups, Path::new("/sys/fs/cgroup")).filter(|limit| *limit < machine).unwrap_or(machine)
    })
}

/// The memory that this process may use.
pub fn memory_limit_bytes() -> u64 {
    limit().bytes
}

/// The memory of all processes under that limit which the kernel cannot reclaim. `None` if no control group sets the limit.
pub(super) fn group_usage_bytes() -> Option<u64> {
    unreclaimable_bytes(limit().group.as_ref()?, limit().bytes)
}

/// It includes the kernel's own memory, which grows with the number of connections.
fn unreclaimable_bytes(group: &Path, limit_bytes: u64) -> Option<u64> {
    let stats = fs::read_to_string(group.join("memory.stat")).ok()?;
    let sum = |names: &[&str]| names.iter().filter_map(|name| statistic(&stats, name)).sum::<u64>();
    if statistic(&stats, "anon").is_some() {
        return Some(sum(&["anon", "shmem", "sock", "kernel_stack", "pagetables", "slab_unreclaimable"]));
    }
    // Version 1 has one figure for the kernel. It includes cached file names, which are reclaimable and can fill the whole limit.
    let kernel = fs::read_to_string(group.join("memory.kmem.usage_in_bytes")).unwrap_or_default();
    let kernel_bytes = kernel.trim().parse::<u64>().unwrap_or(0).min(limit_bytes / 16);
    Some(sum(&["total_rss", "total_shmem"]) + kernel_bytes)
}

fn statistic(stats: &str, name: &str) -> Option<u64> {
    stats.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

/// Returns the lowest limit of the process's groups and their ancestors. `groups` is the text of `/proc/self/cgroup` (cgroups(7)).
/// In a container, its own group may be mounted as the root, so groups that do not exist are skipped. Version 1 then still reports the
/// limit of the hidden ancestors.
fn cgroup_limit(groups: &str, root: &Path) -> Option<MemoryLimit> {
    let mut limits = Vec::new();
    for line in groups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (fields.next(), fields.next()) else { continue };
        let (mount, files) = match controllers {
            "" => (root.to_owned(), ["memory.max", "memory.high"].as_slice()),
            _ if controllers.split(',').any(|name| name == "memory") => (root.join("memory"), ["memory.limit_in_bytes"].as_slice()),
            _ => continue,
        };
        for ancestor in Path::new(group.trim_start_matches('/')).ancestors() {
            let group = mount.join(ancestor);
            let read = |file: &str| fs::read_to_string(group.join(file)).ok();
            // A group without a limit has the text "max".
            let own = files.iter().filter_map(|file| read(file)?.trim().parse::<u64>().ok());
            let inherited = read("memory.stat").and_then(|stats| statistic(&stats, "hierarchical_memory_limit"));
            limits.extend(own.chain(inherited).map(|bytes| MemoryLimit { bytes, group: Some(group.clone()) }));
        }
    }
    // Of equal limits, that of the outermost group comes first.
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder_with(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().expect("a folder");
        for (name, text) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().expect("it has one")).expect("created");
            fs::write(path, format!("{text}\n")).expect("written");
        }
        root
    }

    fn limit(groups: &str, files: &[(&str, &str)]) -> Option<u64> {
        cgroup_limit(groups, folder_with(files).path()).map(|limit| limit.bytes)
    }

    #[test]
    fn usage_includes_the_kernel_memory_that_cannot_be_reclaimed() {
        let usage = |files: &[(&str, &str)]| unreclaimable_bytes(folder_with(files).path(), 1600);
        let version_2 = "anon 500\nfile 900\nkernel_stack 1\npagetables 2\nslab_reclaimable 90\nslab_unreclaimable 4";
        assert_eq!(usage(&[("memory.stat", version_2)]), Some(507));
        let version_1 = ("memory.stat", "total_cache 900\ntotal_rss 500");
        assert_eq!(usage(&[version_1]), Some(500));
        assert_eq!(usage(&[version_1, ("memory.kmem.usage_in_bytes", "7")]), Some(507));
        assert_eq!(usage(&[version_1, ("memory.kmem.usage_in_bytes", "1000")]), Some(600), "most of that is reclaimable");
    }

    #[test]
    fn the_lowest_limit_of_a_group_and_its_ancestors_counts() {
        let service = "0::/system.slice/isochrone.service\n";
        let unlimited = ("system.slice/isochrone.service/memory.max", "max");
        assert_eq!(limit(service, &[unlimited, ("user.slice/memory.max", "1")]), None);
        assert_eq!(limit(service, &[unlimited, ("system.slice/memory.max", "900")]), Some(900));
        assert_eq!(limit(service, &[("system.slice/isochrone.service/memory.high", "500"), ("system.slice/memory.max", "900")]), Some(500));
    }

    #[test]
    fn a_container_has_its_limit_at_the_root_in_both_versions() {
        assert_eq!(limit("0::/\n", &[("memory.max", "700")]), Some(700));
        assert_eq!(limit("5:cpu:/docker/a\n4:memory:/docker/a\n0::/\n", &[("memory/memory.limit_in_bytes", "600")]), Some(600));
        let hidden_parent =
            [("memory/memory.limit_in_bytes", "9223372036854771712"), ("memory/memory.stat", "rss 1\nhierarchical_memory_limit 500")];
        assert_eq!(limit("4:memory:/task/a\n", &hidden_parent), Some(500));
    }
}
