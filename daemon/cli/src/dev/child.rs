//! Supervises one region's daemon process: logs to a file, stops it by closing its stdin, and reports it if it exits.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::process::{Child, ChildStdin, Command};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::super::failure::CommandFailure;
use super::super::output::print_notice;

/// How long a daemon has to shut down before it is killed.
const GRACE: Duration = Duration::from_secs(10);
/// The delay before `--restart` restarts a daemon.
const RESTART_PAUSE: Duration = Duration::from_secs(1);
/// How many lines of the log are shown when a daemon exits.
const TAIL_LINES: usize = 10;
const TAIL_BYTES: u64 = 16 << 10;
/// Longer log lines are truncated to this length.
const TAIL_CHARS: usize = 240;

/// How to start a daemon.
#[derive(Debug, Clone)]
pub(super) struct LaunchSpec {
    /// Its region.
    pub(super) region: &'static str,
    /// The path of this executable.
    pub(super) program: PathBuf,
    /// The node file.
    pub(super) config: PathBuf,
    /// Settings from the command line.
    pub(super) settings: Vec<(String, String)>,
    /// Where stdout and stderr go.
    pub(super) log: PathBuf,
}

impl LaunchSpec {
    fn arguments(&self) -> Vec<String> {
        let mut arguments = vec!["serve".to_owned(), "--config".to_owned(), self.config.display().to_string()];
        for (key, value) in &self.settings {
            arguments.extend(["--set".to_owned(), format!("{key}={value}")]);
        }
        arguments
    }

    /// The command line for starting it manually.
    pub(super) fn manual_command(&self) -> String {
        std::iter::once(self.program.display().to_string()).chain(self.arguments()).map(|word| quoted(&word)).collect::<Vec<_>>().join(" ")
    }

    /// Spawns the daemon. Its stdin is a pipe from this process, so it exits whenever this process does. It gets its own process group, so
    /// that the terminal's Ctrl-C does not reach it and it is stopped once, in order. Settings in the environment are not passed on.
    fn start(&self) -> io::Result<Child> {
        let log = OpenOptions::new().create(true).append(true).open(&self.log)?;
        let mut command = Command::new(&self.program);
        command.args(self.arguments()).arg("--exit-with-stdin");
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("ISOCHRONE__")) {
            command.env_remove(name);
        }
        // Logs go to a file, so disable colours. Return freed memory to the system promptly, as the unit in deploy/ does.
        command.env("NO_COLOR", "1").env("MIMALLOC_PURGE_DELAY", "10");
        command.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log).process_group(0).kill_on_drop(true).spawn()
    }
}

fn quoted(word: &str) -> String {
    let is_plain = word.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_./=:,@%+".contains(&b));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', "'\\''")) }
}

/// A running daemon.
#[derive(Debug)]
pub(super) struct RunningDaemon {
    spec: LaunchSpec,
    child: Child,
    /// Held separately, because `Child::wait` would close it.
    stdin: Option<ChildStdin>,
}

impl RunningDaemon {
    /// Starts a daemon with an empty log. The previous log is kept with the suffix `.1`.
    ///
    /// # Errors
    /// If the log cannot be opened or the process cannot be spawned.
    pub(super) fn start(spec: LaunchSpec) -> Result<Self, CommandFailure> {
        let _ = fs::rename(&spec.log, spec.log.with_extension("log.1"));
        let mut child = spec.start().map_err(|error| CommandFailure::file("start", &spec.program, &error))?;
        let stdin = child.stdin.take();
        Ok(Self { spec, child, stdin })
    }

    /// Its process id, while it runs.
    pub(super) fn pid(&self) -> u32 {
        self.child.id().unwrap_or(0)
    }

    /// Supervises the daemon until `stop` is set, and returns its region. If it exits earlier, that is reported on stderr, and it is
    /// restarted if `restarts` is set. Otherwise the function returns.
    pub(super) async fn supervise(mut self, mut stop: watch::Receiver<bool>, restarts: bool) -> &'static str {
        loop {
            let died = tokio::select! { biased;
                _ = stop.wait_for(|is_stopped| *is_stopped) => None,
                status = self.child.wait() => Some(status),
            };
            let Some(status) = died else {
                self.stop().await;
                return self.spec.region;
            };
            print_notice(&exit_report(&self.spec, status.ok(), restarts));
            if !restarts || self.restart(&mut stop).await.is_none() {
                return self.spec.region;
            }
        }
    }

    async fn restart(&mut self, stop: &mut watch::Receiver<bool>) -> Option<()> {
        tokio::select! { biased;
            _ = stop.wait_for(|is_stopped| *is_stopped) => return None,
            () = sleep(RESTART_PAUSE) => {}
        }
        match self.spec.start() {
            Ok(child) => {
                self.child = child;
                self.stdin = self.child.stdin.take();
            }
            Err(error) => {
                print_notice(&format!("cannot restart {}: {error}", self.spec.region));
                return None;
            }
        }
        Some(())
    }

    /// Closes the daemon's stdin, which it treats like SIGTERM. Kills it if it does not exit in time.
    async fn stop(&mut self) {
        drop(self.stdin.take());
        if timeout(GRACE, self.child.wait()).await.is_err() {
            print_notice(&format!("{} did not exit within {} s and was killed", self.spec.region, GRACE.as_secs()));
            let _ = self.child.kill().await;
        }
    }
}

fn exit_report(spec: &LaunchSpec, status: Option<ExitStatus>, restarts: bool) -> String {
    let how = status.map_or_else(|| "for an unknown reason".to_owned(), |status| status.to_string());
    let tail = tail(&spec.log).unwrap_or_default();
    let next =
        if restarts { "restarting it".to_owned() } else { format!("the others keep running; to restart it:\n  {}", spec.manual_command()) };
    format!("\nthe daemon of {} exited ({how}). The end of its log, {}:\n{tail}{next}", spec.region, spec.log.display())
}

/// The log's last lines, indented.
pub(super) fn tail(log: &Path) -> io::Result<String> {
    let mut file = File::open(log)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    let cut = |line: &&str| line.chars().take(TAIL_CHARS).collect::<String>();
    Ok(lines[lines.len().saturating_sub(TAIL_LINES)..].iter().map(|line| format!("  | {}\n", cut(line))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A launch spec whose program is `script`. A shell writes the file. If this process did, another test's child could inherit the open
    /// file between fork and exec, and a file that is open for writing cannot be executed.
    fn spec(dir: &Path, script: &str) -> LaunchSpec {
        let program = dir.join("daemon");
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", r#"printf '#!/bin/sh\n%s\n' "$2" > "$1" && chmod 700 "$1""#, "sh"]).arg(&program).arg(script);
        assert!(shell.status().expect("a shell").success(), "written");
        LaunchSpec { region: "us-east", program, config: dir.join("node.toml"), settings: Vec::new(), log: dir.join("daemon.log") }
    }

    #[test]
    fn the_manual_command_line_can_be_pasted() {
        let mut spec = spec(Path::new("/tmp"), "");
        spec.config = PathBuf::from("/a b/node.toml");
        spec.settings = vec![("log.filter".to_owned(), "info,x=debug".to_owned())];
        assert!(
            spec.manual_command().ends_with("daemon serve --config '/a b/node.toml' --set log.filter=info,x=debug"),
            "{}",
            spec.manual_command()
        );
        assert_eq!(quoted("it's"), "'it'\\''s'");
    }

    #[tokio::test]
    async fn a_closed_stdin_ends_the_daemon() {
        let dir = tempfile::tempdir().expect("a directory");
        let running = RunningDaemon::start(spec(dir.path(), "cat > /dev/null; echo drained")).expect("started");
        let (stop, stopped) = watch::channel(false);
        let supervisor = tokio::spawn(running.supervise(stopped, false));
        sleep(Duration::from_millis(300)).await;
        assert_eq!(fs::read_to_string(dir.path().join("daemon.log")).expect("read"), "", "it runs until it is stopped");
        stop.send(true).expect("minded");
        assert_eq!(timeout(Duration::from_secs(5), supervisor).await.expect("in time").expect("no panic"), "us-east");
        assert_eq!(fs::read_to_string(dir.path().join("daemon.log")).expect("read"), "drained\n");
    }

    #[tokio::test]
    async fn an_exit_is_reported_with_the_end_of_the_log() {
        let dir = tempfile::tempdir().expect("a directory");
        let spec = spec(dir.path(), "for i in 1 2 3 4 5 6 7 8 9 10 11 12; do echo line $i; done; exit 3");
        let mut running = RunningDaemon::start(spec.clone()).expect("started");
        let status = running.child.wait().await.expect("ended");
        let text = exit_report(&spec, Some(status), false);
        assert!(text.contains("exit status: 3"), "{text}");
        assert!(text.contains("| line 12\n") && text.contains("| line 3\n") && !text.contains("| line 2\n"), "{text}");
        assert!(text.contains("serve --config"), "{text}");
    }
}
