//! The supervisor.
//!
//! | signal | effect |
//! |---|---|
//! | SIGTERM | stops all processes |
//! | SIGQUIT | the same, but the daemon does not leave its cluster under `lifecycle.leave_on_stop`. `systemctl restart` sends it |
//! | SIGHUP | reloads the settings |
//! | SIGABRT | aborts the current process. systemd's watchdog sends it |
//! | SIGINT | exits, and leaves the daemon for the next supervisor to replace. The unit of 0.5.0 restarts this way |

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream as StdStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use isochrone_server::process::with_short_path;
use rustix::process::{Pid, Signal, geteuid, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixListener, UnixStream};
use tokio::process::Child;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::{CHILD_VARIABLE, RESTART_REQUEST, Report, SOCKET_FILE};
use crate::failure::CommandFailure;
use crate::output::print_notice;

/// A replaced process that has not exited this long after `--linger` is hung, and is killed.
const EXIT_ALLOWANCE: Duration = Duration::from_secs(60);
/// So is a candidate that has neither taken over nor failed after this long.
const CANDIDATE_TIMEOUT: Duration = Duration::from_mins(15);
const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);
const EVENTS_MAX: usize = 64;

/// Runs this command line as a child, and returns the exit code of the last process that served.
pub(crate) fn run(linger: Duration) -> Result<ExitCode, CommandFailure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let supervised = runtime.and_then(|runtime| runtime.block_on(supervise(linger)));
    supervised.map_err(|error| CommandFailure::failed("cannot run the daemon", error.to_string()))
}

/// Children are numbered, because a process id may be reused.
type ChildId = u64;

enum Event {
    Reported(ChildId, Report),
    Exited(ChildId, ExitStatus),
    /// A replaced process should have exited by now.
    Overdue(ChildId),
    CandidateOverdue(ChildId),
    RestartRequested(UnixStream),
}

struct SupervisedChild {
    pid: Pid,
    stdin: OwnedWriteHalf,
}

/// A child that is taking over, and the command that waits for it.
struct Candidate {
    id: ChildId,
    client: UnixStream,
    failure: Option<String>,
}

struct Supervisor {
    linger: Duration,
    events: mpsc::Sender<Event>,
    children: BTreeMap<ChildId, SupervisedChild>,
    next_id: ChildId,
    current: ChildId,
    /// Set once the current process has exited.
    exit: Option<ExitStatus>,
    candidate: Option<Candidate>,
    /// The socket for `isochrone restart`, once it is bound.
    socket: Option<PathBuf>,
    is_stopping: bool,
}

async fn supervise(linger: Duration) -> io::Result<ExitCode> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut quit = signal(SignalKind::quit())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut watchdog = signal(SignalKind::from_raw(Signal::ABORT.as_raw()))?;
    let (events, mut received) = mpsc::channel(EVENTS_MAX);
    let mut supervisor = Supervisor {
        linger,
        events,
        children: BTreeMap::new(),
        next_id: 0,
        current: 0,
        exit: None,
        candidate: None,
        socket: None,
        is_stopping: false,
    };
    supervisor.spawn()?;
    loop {
        tokio::select! {
            biased;
            Some(event) = received.recv() => supervisor.handle(event).await,
            _ = interrupt.recv() => {
                for child in supervisor.children.values_mut() {
                    drop(child.stdin.write_all(b"\n").await);
                }
                return Ok(ExitCode::SUCCESS);
            }
            _ = terminate.recv() => supervisor.stop(Signal::TERM),
            _ = quit.recv() => supervisor.stop(Signal::INT),
            _ = hangup.recv() => supervisor.signal(supervisor.current, Signal::HUP),
            _ = watchdog.recv() => {
                supervisor.signal(supervisor.current, Signal::ABORT);
                // A stopped process would not die of it.
                supervisor.signal(supervisor.current, Signal::CONT);
            }
        }
        if let Some(status) = supervisor.final_status() {
            let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0));
            for id in supervisor.children.keys() {
                supervisor.signal(*id, Signal::KILL);
            }
            return Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)));
        }
    }
}

impl Supervisor {
    /// Starts the program that this one was started as. After an upgrade that is another file.
    fn spawn(&mut self) -> io::Result<ChildId> {
        let (socket, stdin) = StdStream::pair()?;
        socket.set_nonblocking(true)?;
        let (reports, stdin_writer) = UnixStream::from_std(socket)?.into_split();
        let mut arguments = std::env::args_os();
        let mut command = std::process::Command::new(arguments.next().unwrap_or_default());
        command.args(arguments).env(CHILD_VARIABLE, "1").stdin(OwnedFd::from(stdin));
        // The child inherits systemd's sockets, and no signal from a terminal.
        command.env_remove("LISTEN_PID").process_group(0);
        let child = tokio::process::Command::from(command).spawn()?;
        let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed())).ok_or_else(|| io::Error::other("it has exited"))?;
        let id = self.next_id;
        self.next_id += 1;
        self.children.insert(id, SupervisedChild { pid, stdin: stdin_writer });
        tokio::spawn(watch_child(id, child, reports, self.events.clone()));
        Ok(id)
    }

    fn signal(&self, id: ChildId, signal: Signal) {
        if let Some(child) = self.children.get(&id) {
            let _ = kill_process(child.pid, signal);
        }
    }

    /// The current process stops the replaced ones.
    fn stop(&mut self, signal: Signal) {
        self.is_stopping = true;
        for id in self.candidate.iter().map(|candidate| candidate.id).chain([self.current]) {
            self.signal(id, signal);
            self.signal(id, Signal::CONT);
        }
    }

    /// The status to exit with, once nothing serves any more. After a crash it does not wait for the replaced processes, because the next
    /// start needs their ports.
    fn final_status(&self) -> Option<ExitStatus> {
        let status = self.exit?;
        (self.candidate.is_none() && (self.children.is_empty() || !status.success())).then_some(status)
    }

    fn send_later(&self, delay: Duration, event: Event) {
        let events = self.events.clone();
        tokio::spawn(async move {
            sleep(delay).await;
            drop(events.send(event).await);
        });
    }

    async fn handle(&mut self, event: Event) {
        match event {
            Event::RestartRequested(client) => self.restart(client).await,
            Event::Reported(id, Report::Failed { reason }) => {
                if let Some(candidate) = self.candidate.as_mut().filter(|candidate| candidate.id == id) {
                    candidate.failure = Some(reason);
                }
            }
            Event::Reported(id, ref report @ Report::Serving { ref data_dir, .. }) => {
                if let Some(candidate) = self.candidate.take_if(|candidate| candidate.id == id) {
                    self.send_later(self.linger.saturating_add(EXIT_ALLOWANCE), Event::Overdue(self.current));
                    self.current = id;
                    self.exit = None;
                    respond(candidate.client, report).await;
                }
                self.listen(data_dir);
            }
            Event::Exited(id, status) => {
                self.children.remove(&id);
                if id == self.current {
                    self.exit = Some(status);
                }
                if let Some(candidate) = self.candidate.take_if(|candidate| candidate.id == id) {
                    let reason = candidate.failure.unwrap_or_else(|| format!("the new process has ended with {status}"));
                    respond(candidate.client, &Report::Failed { reason }).await;
                }
                if self.exit.is_some() && self.candidate.is_none() {
                    self.children.keys().for_each(|id| self.send_later(EXIT_ALLOWANCE, Event::Overdue(*id)));
                }
            }
            Event::CandidateOverdue(id) if self.candidate.as_ref().is_none_or(|candidate| candidate.id != id) => {}
            Event::Overdue(id) | Event::CandidateOverdue(id) => self.signal(id, Signal::KILL),
        }
    }

    async fn restart(&mut self, client: UnixStream) {
        let spawned = if self.is_stopping || self.exit.is_some() {
            Err("the daemon is stopping".to_owned())
        } else if self.candidate.is_some() {
            Err("another restart is in progress".to_owned())
        } else {
            self.spawn().map_err(|error| format!("cannot start a new process: {error}"))
        };
        match spawned {
            Ok(id) => {
                self.candidate = Some(Candidate { id, client, failure: None });
                self.send_later(CANDIDATE_TIMEOUT, Event::CandidateOverdue(id));
            }
            Err(reason) => respond(client, &Report::Failed { reason }).await,
        }
    }

    /// The child has the store open, so an existing socket can only be an earlier supervisor's.
    fn listen(&mut self, data_dir: &Path) {
        let path = data_dir.join(SOCKET_FILE);
        if self.socket.as_ref() == Some(&path) {
            return;
        }
        let _ = std::fs::remove_file(&path);
        match with_short_path(data_dir, SOCKET_FILE, |path| UnixListener::bind(path)) {
            Ok(listener) => {
                tokio::spawn(accept_requests(listener, self.events.clone()));
                self.socket = Some(path);
            }
            Err(error) => print_notice(&format!("cannot create {}, so `isochrone restart` will not work: {error}", path.display())),
        }
    }
}

/// Passes on a child's reports, and then its exit.
async fn watch_child(id: ChildId, mut child: Child, reports: OwnedReadHalf, events: mpsc::Sender<Event>) {
    let mut lines = BufReader::new(reports).lines();
    let read = async {
        while let Ok(Some(line)) = lines.next_line().await {
            if let Ok(report) = serde_json::from_str(&line) {
                drop(events.send(Event::Reported(id, report)).await);
            }
        }
    };
    let mut read = std::pin::pin!(futures_util::future::maybe_done(read));
    let status = tokio::select! {
        biased;
        () = &mut read => child.wait().await,
        status = child.wait() => status,
    };
    // A program that the child has started may keep the socket open.
    drop(timeout(CLIENT_TIMEOUT, read).await);
    drop(events.send(Event::Exited(id, status.unwrap_or_else(|_| ExitStatus::from_raw(1 << 8)))).await);
}

async fn accept_requests(listener: UnixListener, events: mpsc::Sender<Event>) {
    loop {
        let Ok((mut client, _)) = listener.accept().await else {
            sleep(CLIENT_TIMEOUT).await;
            continue;
        };
        let is_allowed = client.peer_cred().is_ok_and(|peer| peer.uid() == 0 || peer.uid() == geteuid().as_raw());
        let mut request = [0; RESTART_REQUEST.len()];
        drop(timeout(CLIENT_TIMEOUT, client.read_exact(&mut request)).await);
        if is_allowed && request == *RESTART_REQUEST {
            drop(events.send(Event::RestartRequested(client)).await);
        }
    }
}

async fn respond(mut client: UnixStream, report: &Report) {
    // The command may have been interrupted.
    drop(timeout(CLIENT_TIMEOUT, client.write_all(report.line().as_bytes())).await);
}
