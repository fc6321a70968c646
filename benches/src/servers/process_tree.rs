//! Measures a server's whole process tree, because some servers handle requests in worker processes.

use std::fs;
use std::time::Duration;

use crate::Failure;
use crate::process::{children_cpu_time, cpu_time};

/// The process and its descendants.
fn members(root: u32) -> Vec<u32> {
    let parents = parents();
    let mut found = vec![root];
    let mut at = 0;
    while let Some(&one) = found.get(at) {
        found.extend(parents.iter().filter(|(_, parent)| *parent == one).map(|(pid, _)| *pid));
        at += 1;
    }
    found
}

/// Each process of the machine and its parent.
fn parents() -> Vec<(u32, u32)> {
    let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };
    let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok());
    pids.filter_map(|pid| Some((pid, parent_in(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)?))).collect()
}

/// Field 4, counted from 1; the name in parentheses is field 2 and may have any characters: proc_pid_stat(5).
fn parent_in(stat: &str) -> Option<u32> {
    stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()
}

/// The total CPU time of the process tree, user and system, with the children that have exited.
///
/// # Errors
/// Fails if the root process has exited.
pub(crate) fn cpu(root: u32) -> Result<Duration, Failure> {
    // A descendant may exit in the meantime.
    let others: Duration = members(root)[1..].iter().filter_map(|&pid| cpu_time(pid).ok()).sum();
    Ok(cpu_time(root)? + children_cpu_time(root)? + others)
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::time::Instant;

    use super::*;
    use crate::process::Process;

    #[test]
    fn work_of_a_child_counts() {
        let dir = tempfile::tempdir().expect("a folder");
        let busy = "(while :; do :; done) & wait";
        let shell = Process::start(Command::new("/bin/sh").args(["-c", busy]), &dir.path().join("log")).expect("started");
        let deadline = Instant::now() + Duration::from_secs(10);
        while cpu(shell.pid()).expect("it runs") < Duration::from_millis(50) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(10));
        }
        assert!(cpu_time(shell.pid()).expect("it runs") < cpu(shell.pid()).expect("it runs"), "the shell itself only waits");
        members(shell.pid()).into_iter().skip(1).for_each(|pid| crate::process::send(pid, "KILL"));
    }

    #[test]
    fn a_parent_is_read_whatever_the_process_name() {
        assert_eq!(parent_in("7 (a) b (c) S 12 7 7 0"), Some(12));
    }
}
