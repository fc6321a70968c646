//! Checks of each daemon's machine: file descriptors, socket buffers, memory, the disk.

use super::finding::FindingLevel::{self, Problem, Warning};
use super::finding::{CheckOutcome, ExaminedCluster};
use crate::units::bytes;

const SYNC_MS_SLOW: f64 = 10.0;
const SYNC_MS_MAX: f64 = 100.0;
const BYTES_PER_SECOND_MIN: u64 = 20 << 20;
const FREE_BYTES_MIN: u64 = 256 << 20;
const CACHE_BUDGET_RATIO_MAX: u64 = 2;

pub(super) fn descriptors(cluster: &ExaminedCluster) -> CheckOutcome {
    let least = cluster.machines().filter_map(|(_, machine)| machine.descriptors_max).min();
    let mut outcome = CheckOutcome::new("descriptors", least.map(|limit| format!("the lowest limit is {limit} open files")));
    for (name, machine) in cluster.machines() {
        let (Some(limit), wanted) = (machine.descriptors_max, machine.descriptors_wanted) else { continue };
        let advice = "Raise LimitNOFILE in the systemd unit, or the hard `ulimit -n`, and restart the daemon.";
        if let Some(open) = machine.descriptors_open.filter(|open| *open >= limit / 4 * 3) {
            outcome.add(Problem, &name, format!("{open} of {limit} file descriptors are in use"), advice);
        } else if limit < wanted {
            outcome.add(Warning, &name, format!("the limit is {limit} open files, but max_connections needs {wanted}"), advice);
        }
    }
    outcome
}

pub(super) fn buffers(cluster: &ExaminedCluster) -> CheckOutcome {
    let least = cluster.machines().filter_map(|(_, machine)| machine.buffer_bytes).min();
    let mut outcome = CheckOutcome::new("buffers", least.map(|given| format!("UDP socket buffers are {}", bytes(given))));
    for (name, machine) in cluster.machines() {
        let wanted = machine.buffer_bytes_wanted;
        if let Some(given) = machine.buffer_bytes.filter(|given| *given < wanted) {
            let advice = format!(
                "Run `sysctl -w net.core.rmem_max={wanted} net.core.wmem_max={wanted}`, persist it in /etc/sysctl.d, and \
                 restart the daemon."
            );
            outcome.add(
                Warning,
                &name,
                format!("UDP socket buffers are {} instead of {}, so bursts lose packets", bytes(given), bytes(wanted)),
                &advice,
            );
        }
    }
    outcome
}

pub(super) fn memory(cluster: &ExaminedCluster) -> CheckOutcome {
    let least = cluster.machines().filter_map(|(_, machine)| machine.memory_bytes).min();
    let mut outcome =
        CheckOutcome::new("memory", least.map(|limit| format!("the budgets fit; the smallest daemon may use {}", bytes(limit))));
    for (name, machine) in cluster.machines() {
        let needed = machine.memory_bytes_needed;
        if let Some(limit) = machine.memory_bytes.filter(|limit| *limit < needed) {
            let description = format!("it needs {}, but it may use only {}", bytes(needed), bytes(limit));
            let advice = "Add memory, or lower limits.value_bytes if you have raised it.";
            outcome.add(Warning, &name, description, advice);
        }
    }
    outcome
}

pub(super) fn disks(cluster: &ExaminedCluster) -> CheckOutcome {
    let speeds = || cluster.machines().filter_map(|(_, machine)| machine.disk.as_ref());
    let slowest = speeds().map(|disk| disk.sync_ms).reduce(f64::max).zip(speeds().map(|disk| disk.bytes_per_second).min());
    let text = |(sync_ms, rate): (f64, u64)| format!("syncs in {sync_ms:.1} ms and writes {}/s", bytes(rate));
    let mut outcome = CheckOutcome::new("disks", slowest.map(|speed| format!("the slowest {}", text(speed))));
    let advice = "Put node.data_dir on a dedicated SSD: every durable write waits for a sync.";
    for (name, report) in cluster.reports() {
        let Some(machine) = &report.machine else { continue };
        if machine.is_volatile {
            outcome.add(Problem, &name, "node.data_dir is in memory (tmpfs), so a reboot erases it".to_owned(), "Move it to a disk.");
        }
        if let Some(error) = &machine.disk_error {
            outcome.add(
                Problem,
                &name,
                format!("the test write failed: {error}"),
                "Check the disk of node.data_dir: `df`, `iostat -x`, `dmesg`.",
            );
        }
        if let Some(disk) = machine.disk.as_ref().filter(|disk| disk.sync_ms > SYNC_MS_SLOW || disk.bytes_per_second < BYTES_PER_SECOND_MIN)
        {
            let description = format!("the disk {}", text((disk.sync_ms, disk.bytes_per_second)));
            outcome.add(FindingLevel::problem_if(disk.sync_ms > SYNC_MS_MAX), &name, description, advice);
        }
        let growth = report.disk_bytes_max.saturating_sub(report.disk_bytes);
        if let Some(free) = machine.free_bytes.filter(|free| *free < growth.max(FREE_BYTES_MIN)) {
            let description = format!("{} are free, and the store may grow by {}", bytes(free), bytes(growth));
            outcome.add(
                FindingLevel::problem_if(free < FREE_BYTES_MIN),
                &name,
                description,
                "Enlarge the disk, or lower store.disk_bytes.",
            );
        }
        if growth < report.disk_bytes_max / 10 {
            let description = format!("the store holds {} of {}", bytes(report.disk_bytes), bytes(report.disk_bytes_max));
            outcome.add(Warning, &name, description, "Delete keys, or raise store.disk_bytes.");
        }
    }
    outcome
}

/// Replicas evict together, so the smallest budget for a slot bounds what all of them hold (C2).
pub(super) fn cache_budgets(cluster: &ExaminedCluster) -> CheckOutcome {
    let budgets = || cluster.reports().filter_map(|(name, report)| Some((name, report.region_cache_bytes?)));
    let largest = budgets().max_by_key(|(_, budget)| *budget);
    let mut outcome =
        CheckOutcome::new("caches", largest.is_some().then(|| "the budgets match the daemons' shares of the keys".to_owned()));
    let Some((largest_name, largest)) = largest else { return outcome };
    for (name, budget) in budgets().filter(|(_, budget)| *budget < largest / CACHE_BUDGET_RATIO_MAX) {
        let description =
            format!("its budget is enough for a regional cache of {}, and that of {largest_name} for {}", bytes(budget), bytes(largest));
        outcome.add(Warning, &name, description, "Raise its store.evictable_bytes: a key that it evicts is evicted in all regions.");
    }
    outcome
}
