//! Runs the workload under valgrind's tools, and reads their output.

use std::process::{Command, Output, Stdio};

use crate::Failure;
use crate::workload::NAMESPACES;

/// The flag with which this program runs the workload.
pub(crate) const INSIDE: &str = "--inside-valgrind";
/// The allocator's entry points.
const ALLOCATING: [&str; 4] = ["malloc", "calloc", "realloc", "posix_memalign"];
/// The function through which tokio polls every task.
const POLL: &str = "tokio::runtime::task::raw::poll";

/// The totals of one kind of write.
pub(crate) struct Executed {
    pub(crate) instructions: u64,
    pub(crate) allocations: u64,
    pub(crate) task_polls: u64,
    pub(crate) packets: u64,
    pub(crate) syncs: u64,
}

/// Makes callgrind count from now on. Counting makes a program much slower, and most of the workload is the cluster's startup.
pub(crate) fn start_instrumenting() -> Result<(), Failure> {
    let pid = format!("--pid={}", std::process::id());
    let mut vgdb = Command::new("vgdb").args(["--max-invoke-ms=0", &pid, "instrumentation", "on"]).stdout(Stdio::null()).spawn()?;
    // valgrind takes commands only while the program runs.
    while vgdb.try_wait()?.is_none() {}
    end_of_part();
    Ok(())
}

/// Makes callgrind write its counts to the next file.
#[inline(never)]
pub(crate) fn end_of_part() {
    std::hint::black_box(());
}

fn run(options: &[&str], arguments: &[&str]) -> Result<Output, Failure> {
    let output = Command::new("valgrind").args(options).arg(std::env::current_exe()?).arg(INSIDE).args(arguments).output();
    let output = output.map_err(|error| format!("cannot run valgrind: {error}. Install it with `apt-get install valgrind`"))?;
    if output.status.success() {
        Ok(output)
    } else {
        Err(format!("the workload failed:\n{}", String::from_utf8_lossy(&output.stderr)).into())
    }
}

/// Counts with callgrind, for each kind of write.
pub(crate) fn executed() -> Result<Vec<Executed>, Failure> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("counts").display().to_string();
    let options = [
        "--tool=callgrind",
        "--instr-atstart=no",
        "--compress-strings=no",
        "--dump-before=*::end_of_part",
        &format!("--callgrind-out-file={file}"),
    ];
    let printed = String::from_utf8(run(&options, &[&NAMESPACES.len().to_string(), "instrument"])?.stdout)?;
    let of_kind = |(line, part): (&str, usize)| {
        let counts = std::fs::read_to_string(format!("{file}.{part}"))?;
        let (packets, syncs) = line.split_once(' ').ok_or("the workload printed no counts")?;
        Ok(Executed {
            instructions: counts.lines().find_map(|line| line.strip_prefix("totals: ")).ok_or("callgrind wrote no total")?.parse()?,
            allocations: calls(&counts, &ALLOCATING)?,
            task_polls: calls(&counts, &[POLL])?,
            packets: packets.parse()?,
            syncs: syncs.parse()?,
        })
    };
    // The first part ends where the writes begin.
    printed.lines().zip(2..).map(of_kind).collect()
}

/// Sums the calls of some functions in callgrind's output, in which a `calls=` line follows the `cfn=` line of the called function.
fn calls(counts: &str, functions: &[&str]) -> Result<u64, Failure> {
    let is_wanted = |line: &str| line.strip_prefix("cfn=").is_some_and(|name| functions.contains(&function_path(name)));
    let wanted = counts.lines().zip(counts.lines().skip(1)).filter(|(line, _)| is_wanted(line));
    match wanted.filter_map(|(_, next)| next.strip_prefix("calls=")?.split(' ').next()?.parse::<u64>().ok()).sum() {
        0 => Err(format!("callgrind counted no call of {functions:?}; was it renamed?").into()),
        calls => Ok(calls),
    }
}

/// Removes the generic arguments from a function's name, and a suffix such as `'2`, which marks a level of recursion.
fn function_path(name: &str) -> &str {
    name.find(['<', '\'']).map_or(name, |end| name[..end].trim_end_matches("::"))
}

/// Counts the bytes that `memcpy` and its relatives copy, for each kind of write. DHAT reports only a program's total, so each run adds one
/// kind to the previous run.
pub(crate) fn bytes_copied() -> Result<Vec<u64>, Failure> {
    let total = |kinds: usize| {
        let output = run(&["--tool=dhat", "--mode=copy", "--num-callers=1", "--dhat-out-file=/dev/null"], &[&kinds.to_string()])?;
        let report = String::from_utf8(output.stderr)?;
        let bytes = report.split_once("Total:").and_then(|(_, rest)| rest.split_whitespace().next()).ok_or("DHAT reported no total")?;
        Ok(bytes.replace(',', "").parse::<u64>()?)
    };
    let totals = (0..=NAMESPACES.len()).map(total).collect::<Result<Vec<_>, Failure>>()?;
    Ok(totals.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).collect())
}
