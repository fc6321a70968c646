//! Child processes and temporary directories that are cleaned up however this process exits.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::signal::unix::{SignalKind, signal};

use crate::{Failure, watchdog};

/// How long a child may take to exit after SIGTERM.
const GRACE: Duration = Duration::from_secs(15);
/// The interval for polling whether a process has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How much of a log's end is shown.
const TAIL_BYTES: u64 = 2 << 10;

/// The processes to stop and the directories to remove when this process exits.
#[derive(Debug)]
struct Cleanup {
    processes: Vec<u32>,
    folders: Vec<PathBuf>,
}

static CLEANUP: Mutex<Cleanup> = Mutex::new(Cleanup { processes: Vec::new(), folders: Vec::new() });

fn cleanup<T>(change: impl FnOnce(&mut Cleanup) -> T) -> T {
    change(&mut CLEANUP.lock().unwrap_or_else(PoisonError::into_inner))
}

/// Installs handlers that stop all children and remove all temporary directories on SIGINT, SIGTERM, SIGHUP or a panic. After SIGKILL, a
/// watchdog shell stops the children, but the directories remain.
///
/// # Errors
/// Fails if the signal handlers cannot be installed.
pub fn install_cleanup() -> io::Result<()> {
    let before = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        before(panic);
        clean_up();
    }));
    watchdog::start();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    std::thread::spawn(move || {
        if runtime.block_on(any_signal()).is_ok() {
            clean_up();
            std::process::exit(130);
        }
    });
    Ok(())
}

async fn any_signal() -> io::Result<()> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::select! { biased;
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hangup.recv() => {}
    }
    Ok(())
}

fn clean_up() {
    let Cleanup { processes, folders } =
        cleanup(|cleanup| Cleanup { processes: cleanup.processes.clone(), folders: cleanup.folders.clone() });
    for &pid in &processes {
        send(pid, "TERM");
    }
    let deadline = Instant::now() + GRACE;
    for &pid in &processes {
        if !has_exited_by(pid, deadline) {
            send(pid, "KILL");
        }
    }
    for folder in folders {
        let _ = fs::remove_dir_all(folder);
    }
}

/// A temporary directory that is removed on drop.
#[derive(Debug)]
pub struct Scratch(tempfile::TempDir);

impl Scratch {
    /// A new folder in `parent`.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn new(parent: &Path) -> io::Result<Self> {
        let dir = tempfile::Builder::new().prefix("isochrone-bench-").tempdir_in(parent)?;
        cleanup(|cleanup| cleanup.folders.push(dir.path().to_owned()));
        Ok(Self(dir))
    }

    /// The directory's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let own = self.path().to_owned();
        cleanup(|cleanup| cleanup.folders.retain(|folder| *folder != own));
    }
}

/// A child process that is stopped on drop: first with SIGTERM, then with SIGKILL.
#[derive(Debug)]
pub struct Process {
    child: Child,
    stdin: Option<ChildStdin>,
    log: PathBuf,
    is_over: bool,
}

impl Process {
    /// Starts `command` with piped stdin and stdout. Its stderr is appended to the file `log`.
    ///
    /// # Errors
    /// Fails if the program cannot be started, or the log cannot be opened.
    pub fn start(command: &mut Command, log: &Path) -> Result<Self, Failure> {
        let stderr = OpenOptions::new().create(true).append(true).open(log)?;
        let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(stderr).env("NO_COLOR", "1").spawn();
        let mut child = spawned.map_err(|error| format!("cannot start {}: {error}", command.get_program().display()))?;
        cleanup(|cleanup| cleanup.processes.push(child.id()));
        watchdog::watch(child.id());
        let stdin = child.stdin.take();
        Ok(Self { child, stdin, log: log.to_owned(), is_over: false })
    }

    /// Its process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Takes its stdout. Returns `None` the second time.
    pub fn stdout(&mut self) -> Option<ChildStdout> {
        self.child.stdout.take()
    }

    /// The tail of its log, for error messages.
    #[must_use]
    pub fn log_tail_text(&self) -> String {
        tail(&self.log).unwrap_or_default()
    }

    /// Sends a signal, such as `INT`.
    pub fn signal(&self, name: &str) {
        if !self.is_over {
            send(self.pid(), name);
        }
    }

    /// Waits up to `timeout` for it to exit, and returns whether it did.
    pub fn ended_within(&mut self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        while !self.has_ended() && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
        self.is_over
    }

    /// Whether it has exited.
    pub fn has_ended(&mut self) -> bool {
        if !self.is_over && matches!(self.child.try_wait(), Ok(Some(_)) | Err(_)) {
            self.is_over = true;
            let pid = self.pid();
            cleanup(|cleanup| cleanup.processes.retain(|&other| other != pid));
            watchdog::unregister(pid);
        }
        self.is_over
    }

    /// Sends SIGTERM, closes stdin and waits. Kills the process if it does not exit in time.
    pub fn stop(&mut self) {
        self.signal("TERM");
        drop(self.stdin.take());
        if !self.ended_within(GRACE) {
            self.kill();
        }
    }

    /// Sends SIGKILL and waits for it to exit.
    pub fn kill(&mut self) {
        if !self.has_ended() {
            let _ = self.child.kill();
            let _ = self.child.wait();
            self.has_ended();
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Runs a program to completion, and returns its stdout.
///
/// # Errors
/// Fails if it cannot be started, exits with an error, or runs longer than `timeout`. An error exit includes the tail of its log.
pub fn output(command: &mut Command, log: &Path, timeout: Duration) -> Result<String, Failure> {
    let name = command.get_program().display().to_string();
    let mut process = Process::start(command, log)?;
    let stdout = process.stdout();
    // The program would block on a full pipe.
    let reader = std::thread::spawn(|| stdout.map_or_else(|| Ok(String::new()), std::io::read_to_string));
    if !process.ended_within(timeout) {
        return Err(format!("{name} did not end within {timeout:?}").into());
    }
    let text = reader.join().map_err(|_| format!("cannot read the output of {name}"))??;
    let is_good = process.child.wait().is_ok_and(|status| status.success());
    if is_good { Ok(text) } else { Err(format!("{name} failed:\n{}", process.log_tail_text()).into()) }
}

/// Sends a signal to a child or other descendant. It uses the shell's built-in `kill`, which every machine has.
pub fn send(pid: u32, signal: &str) {
    let _ = Command::new("/bin/sh").arg("-c").arg(format!("kill -{signal} {pid}")).stderr(Stdio::null()).status();
}

/// Whether any thread of a process is left. A process is a zombie once its main thread has exited, but its sockets close with the last one.
#[must_use]
pub fn is_running(pid: u32) -> bool {
    let Ok(status) = fs::read_to_string(format!("/proc/{pid}/status")) else { return false };
    let has_exited = status.contains("\nState:\tZ") || status.contains("\nState:\tX");
    !has_exited || !status.contains("\nThreads:\t1\n")
}

/// Waits until a process has exited or `deadline` has passed. Returns whether it exited.
#[must_use]
pub fn has_exited_by(pid: u32, deadline: Instant) -> bool {
    while is_running(pid) {
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}

/// A process's resident memory in bytes (`VmRSS`).
///
/// # Errors
/// Fails if the process has exited.
pub fn resident_bytes(pid: u32) -> Result<u64, Failure> {
    memory_bytes(pid, "VmRSS:")
}

/// A process's peak resident memory (`VmHWM`) since its start or since [`reset_peak_bytes`].
///
/// # Errors
/// Fails if the process has exited.
pub fn peak_bytes(pid: u32) -> Result<u64, Failure> {
    memory_bytes(pid, "VmHWM:")
}

/// Resets a process's [`peak_bytes`] to its current resident memory (proc_pid_clear_refs(5)).
///
/// # Errors
/// Fails if the process has exited.
pub fn reset_peak_bytes(pid: u32) -> Result<(), Failure> {
    Ok(fs::write(format!("/proc/{pid}/clear_refs"), "5")?)
}

fn memory_bytes(pid: u32, name: &str) -> Result<u64, Failure> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    kibibytes_in(&status, name).ok_or_else(|| format!("process {pid} has no {name}").into())
}

/// Ticks per second in `/proc/PID/stat`. Linux always reports hundredths of a second (proc_pid_stat(5), `USER_HZ`).
const TICKS: u64 = 100;

/// A process's total CPU time, user and system, for all threads. The resolution is 10 ms.
///
/// # Errors
/// Fails if the process has exited.
pub fn cpu_time(pid: u32) -> Result<Duration, Failure> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let ticks = cpu_ticks_in(&stat).ok_or_else(|| format!("process {pid} has no processor time"))?;
    Ok(Duration::from_millis(ticks * 1000 / TICKS))
}

/// The same for its children that have exited and were waited for.
///
/// # Errors
/// Fails if the process has exited.
pub fn children_cpu_time(pid: u32) -> Result<Duration, Failure> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let ticks = ticks_in(&stat, 16).ok_or_else(|| format!("process {pid} has no processor time"))?;
    Ok(Duration::from_millis(ticks * 1000 / TICKS))
}

fn cpu_ticks_in(stat: &str) -> Option<u64> {
    ticks_in(stat, 14)
}

/// The sum of field `first` and the next, counted from 1; the name in parentheses is field 2 and may have any characters.
fn ticks_in(stat: &str, first: usize) -> Option<u64> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(first - 3);
    let mut ticks = || fields.next()?.parse::<u64>().ok();
    Some(ticks()? + ticks()?)
}

fn kibibytes_in(status: &str, name: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

fn tail(log: &Path) -> io::Result<String> {
    let mut file = File::open(log)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sleeper(dir: &Path) -> Process {
        Process::start(Command::new("sleep").arg("60"), &dir.join("log")).expect("started")
    }

    #[test]
    fn a_process_is_stopped_on_drop() {
        let dir = tempfile::tempdir().expect("a folder");
        let process = sleeper(dir.path());
        let pid = process.pid();
        assert!(is_running(pid));
        assert!(cleanup(|cleanup| cleanup.processes.contains(&pid)));
        drop(process);
        assert!(!is_running(pid));
        assert!(!cleanup(|cleanup| cleanup.processes.contains(&pid)));
    }

    #[test]
    fn a_killed_process_is_gone_before_it_is_reaped() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut process = sleeper(dir.path());
        send(process.pid(), "KILL");
        assert!(has_exited_by(process.pid(), Instant::now() + Duration::from_secs(5)), "a zombie does not run");
        assert!(process.ended_within(Duration::from_secs(5)));
    }

    #[test]
    fn a_scratch_folder_is_removed_with_its_contents() {
        let parent = tempfile::tempdir().expect("a folder");
        let scratch = Scratch::new(parent.path()).expect("made");
        let path = scratch.path().to_owned();
        fs::write(path.join("file"), vec![1; 10_000]).expect("written");
        drop(scratch);
        assert!(!path.exists());
    }

    #[test]
    fn memory_is_read_in_bytes() {
        assert_eq!(kibibytes_in("Name:\tx\nVmRSS:\t   12 kB\nThreads:\t1\n", "VmRSS:"), Some(12 << 10));
        assert_eq!(kibibytes_in("Name:\tx\n", "VmRSS:"), None);
        assert!(resident_bytes(std::process::id()).expect("it runs") > 1 << 20);
    }

    #[test]
    fn cpu_time_is_parsed_whatever_the_process_name() {
        assert_eq!(cpu_ticks_in("7 (a) b (c) S 1 7 7 0 -1 4194304 1 2 3 4 150 50 9 9 20 0"), Some(200));
        assert_eq!(cpu_ticks_in("7 (a"), None);
        let before = cpu_time(std::process::id()).expect("it runs");
        let started = Instant::now();
        while started.elapsed() < Duration::from_millis(60) {
            std::hint::spin_loop();
        }
        assert!(cpu_time(std::process::id()).expect("it runs") > before);
    }
}
