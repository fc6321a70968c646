//! The memory that this process may use: the machine's, or less if a control group limits it.

use std::fs;
use std::path::Path;
use std::sync::OnceLock;

/// It is read once, so that a reload computes the same defaults.
pub fn memory_limit_bytes() -> u64 {
    static LIMIT: OnceLock<u64> = OnceLock::new();
    *LIMIT.get_or_init(|| {
        // The systemd unit hides /proc/meminfo.
        let system = rustix::system::sysinfo();
        let machine = system.totalram * u64::from(system.mem_unit);
        let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        cgroup_limit(&groups, Path::new("/sys/fs/cgroup")).map_or(machine, |limit| limit.min(machine))
    })
}

/// Returns the lowest limit of the process's groups and their ancestors. `groups` is the text of `/proc/self/cgroup` (cgroups(7)).
/// In a container, its own group may be mounted as the root, so groups that do not exist are skipped.
fn cgroup_limit(groups: &str, root: &Path) -> Option<u64> {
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
            // A group without a limit has the text "max".
            let read = |file| fs::read_to_string(mount.join(ancestor).join(file)).ok()?.trim().parse::<u64>().ok();
            limits.extend(files.iter().filter_map(read));
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(groups: &str, files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().expect("a folder");
        for (name, text) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().expect("it has one")).expect("created");
            fs::write(path, format!("{text}\n")).expect("written");
        }
        cgroup_limit(groups, root.path())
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
    }
}
