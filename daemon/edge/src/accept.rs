//! Accepting connections: on one thread and one current-thread runtime a core, each with a socket of its own on the same port, whatever the connections are served by.

use std::future::Future;
use std::io;
use std::net::{SocketAddr, TcpStream as StdStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::descriptors::{self, DescriptorsLeft};
use crate::meter::{ConnectionMeter, refused};
use crate::seats::{ConnectionSeat, ThreadSeats};
use crate::sockets::{ListenError, Sockets, let_nobody_in};

/// After an accept that failed for want of descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// While draining: no further connection for so long means that the kernel holds none.
const LAST_ACCEPT: Duration = Duration::from_millis(5);

/// Connections on their way from one thread to another; beyond it they stay where they were accepted.
const HANDED_OVER_MAX: usize = 256;

/// Connections beyond the limit that are told so at a time, a thread each; more are just closed.
const TURNED_AWAY_MAX: usize = 64;

/// How long the threads may take to end once everything is cut.
const ABORT_TIME: Duration = Duration::from_secs(2);

/// How far a listener is with its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Connections are accepted.
    Serving,
    /// What was accepted is answered, nothing new is accepted.
    Draining,
    /// Everything is cut.
    Aborted,
}

/// Serves the connections of a listener.
pub trait ConnectionServer: Send + Sync + 'static {
    /// Where connections are counted.
    fn meter(&self) -> &ConnectionMeter;

    /// How many may be open at a time.
    fn connections_max(&self) -> usize;

    /// What a client beyond them is told. `None`: nothing, it is closed.
    fn turned_away(&self) -> Option<Bytes>;

    /// Serves one until it ends. It counts as open, and holds up the listener's end, for as long as the future lasts; it has to follow the phase.
    fn serve(self: Arc<Self>, stream: TcpStream, peer: SocketAddr, phase: watch::Receiver<Phase>) -> impl Future<Output = ()> + Send;
}

/// How a drain ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Drained {
    /// Connections that were cut because the time was over. 0: every accepted request was answered.
    pub cut: usize,
}

/// A port that is listened on. Dropping it cuts everything.
pub struct Listener {
    address: SocketAddr,
    phase: watch::Sender<Phase>,
    open: Arc<AtomicUsize>,
    /// Ends when every acceptor has ended.
    ended: mpsc::Receiver<()>,
}

impl Listener {
    /// Accepts on a thread for each socket. The threads have that name and a number.
    ///
    /// # Errors
    /// [`ListenError::Thread`]; nothing is left open.
    pub fn start<S: ConnectionServer>(name: &str, sockets: Sockets, server: S) -> Result<Self, ListenError> {
        let (listener, acceptors) = prepare(&sockets, server, descriptors::limit());
        for (socket, acceptor) in sockets.into_each().zip(acceptors) {
            let name = format!("{name}-{}", acceptor.thread);
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(ListenError::Thread)?;
            let body = move || {
                runtime.block_on(async move {
                    match TcpListener::from_std(socket) {
                        Ok(listener) => acceptor.run(listener).await,
                        Err(error) => tracing::error!(%error, "a listener's socket cannot be used"),
                    }
                });
            };
            std::thread::Builder::new().name(name).spawn(body).map_err(ListenError::Thread)?;
        }
        Ok(listener)
    }

    /// Accepts on the caller's own runtime, and may use the file descriptors that other listeners leave. Must be called inside it.
    ///
    /// # Errors
    /// [`ListenError`] when a socket cannot be watched; nothing is left open.
    pub fn start_here<S: ConnectionServer>(sockets: Sockets, server: S) -> Result<Self, ListenError> {
        let (listener, acceptors) = prepare(&sockets, server, None);
        for (socket, acceptor) in sockets.into_each().zip(acceptors) {
            let socket = TcpListener::from_std(socket).map_err(|reason| ListenError::Bind { address: listener.address, reason })?;
            tokio::spawn(acceptor.run(socket));
        }
        Ok(listener)
    }

    /// The address, with the port that was chosen.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Accepts nothing new, answers every request that was accepted, and ends. What is not done `within` that time is cut.
    pub async fn drain(mut self, within: Duration) -> Drained {
        self.phase.send_replace(Phase::Draining);
        if timeout(within, self.ended.recv()).await.is_ok() {
            return Drained { cut: 0 };
        }
        let cut = self.open.load(Ordering::Relaxed);
        self.phase.send_replace(Phase::Aborted);
        if timeout(ABORT_TIME, self.ended.recv()).await.is_err() {
            tracing::error!(listener = %self.address, "a listener's threads do not end");
        }
        Drained { cut }
    }
}

/// A connection that one thread has accepted for another.
struct HandedOver {
    stream: StdStream,
    peer: SocketAddr,
    counted: CountedConnection,
}

/// What all acceptors of a listener have in common.
struct ListenerShared<S> {
    server: Arc<S>,
    phase: watch::Receiver<Phase>,
    open: Arc<AtomicUsize>,
    seats: ThreadSeats,
    /// The ways to all threads of the listener.
    threads: Vec<mpsc::Sender<HandedOver>>,
    /// Whether the sockets stay open when this listener closes them, so that what the kernel holds is somebody else's.
    leaves_sockets: bool,
    /// The limit of open files that it stays clear of; `None`: it may use them all.
    descriptors_max: Option<u64>,
}

/// One acceptor: what it needs to run.
struct TcpAcceptor<S> {
    shared: Arc<ListenerShared<S>>,
    /// Its own thread among those of the listener.
    thread: usize,
    /// What others hand over to it.
    handed_over: mpsc::Receiver<HandedOver>,
    _running: mpsc::Sender<()>,
}

/// Makes the acceptors of a listener, one for each socket, and what controls them.
fn prepare<S: ConnectionServer>(sockets: &Sockets, server: S, descriptors_max: Option<u64>) -> (Listener, Vec<TcpAcceptor<S>>) {
    let (phase_sender, phase) = watch::channel(Phase::Serving);
    let (running, ended) = mpsc::channel(1);
    let open = Arc::new(AtomicUsize::new(0));
    let (threads, receivers): (Vec<_>, Vec<_>) = (0..sockets.count()).map(|_| mpsc::channel(HANDED_OVER_MAX)).unzip();
    let shared = Arc::new(ListenerShared {
        server: Arc::new(server),
        phase,
        open: Arc::clone(&open),
        seats: ThreadSeats::new(threads.len()),
        threads,
        leaves_sockets: sockets.are_inherited(),
        descriptors_max,
    });
    let acceptor = |(thread, handed_over)| TcpAcceptor { shared: Arc::clone(&shared), thread, handed_over, _running: running.clone() };
    let acceptors = receivers.into_iter().enumerate().map(acceptor).collect();
    (Listener { address: sockets.address(), phase: phase_sender, open, ended }, acceptors)
}

/// A connection that is counted.
struct CountedConnection {
    open: Arc<AtomicUsize>,
    gauge: metrics::Gauge,
    seat: ConnectionSeat,
}

impl Drop for CountedConnection {
    fn drop(&mut self) {
        self.open.fetch_sub(1, Ordering::Relaxed);
        self.gauge.decrement(1.0);
    }
}

impl<S: ConnectionServer> TcpAcceptor<S> {
    /// Accepts until the listener drains; then takes what the kernel had accepted already, closes the socket and waits for the rest.
    async fn run(mut self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        let mut turned_away = JoinSet::new();
        let mut phase = self.shared.phase.clone();
        while *phase.borrow() == Phase::Serving {
            tokio::select! {
                biased;
                changed = phase.changed() => if changed.is_err() { break },
                Some(_) = connections.join_next(), if !connections.is_empty() => {}
                Some(_) = turned_away.join_next(), if !turned_away.is_empty() => {}
                Some(handed_over) = self.handed_over.recv() => self.receive(handed_over, &mut connections),
                accepted = listener.accept() => self.take(accepted, &mut connections, &mut turned_away).await,
            }
        }
        if !self.shared.leaves_sockets {
            let_nobody_in(&listener);
        }
        while !self.shared.leaves_sockets
            && let Ok(Ok(accepted)) = timeout(LAST_ACCEPT, listener.accept()).await
        {
            self.take(Ok(accepted), &mut connections, &mut turned_away).await;
        }
        drop(listener);
        self.handed_over.close();
        while let Some(handed_over) = self.handed_over.recv().await {
            self.receive(handed_over, &mut connections);
        }
        while connections.join_next().await.is_some() {}
    }

    async fn take(&self, accepted: io::Result<(TcpStream, SocketAddr)>, connections: &mut JoinSet<()>, turned_away: &mut JoinSet<()>) {
        let left = |stream: &TcpStream| {
            self.shared.descriptors_max.map_or(DescriptorsLeft::ToServe, |limit| descriptors::left_beside(stream, limit))
        };
        match accepted {
            Ok((stream, peer)) => match self.admit(left(&stream)) {
                Some(counted) => self.place(stream, peer, counted, connections),
                None if turned_away.len() < TURNED_AWAY_MAX && left(&stream) != DescriptorsLeft::None => {
                    if let Some(words) = self.shared.server.turned_away() {
                        turned_away.spawn(turn_away(stream, words));
                    }
                }
                None => {}
            },
            Err(error) if is_of_the_connection(&error) => {}
            Err(error) => {
                refused("accept");
                tracing::warn!(%error, "cannot accept connections");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }

    /// Serves a connection here, or hands it over to the thread where it has its seat.
    fn place(&self, stream: TcpStream, peer: SocketAddr, counted: CountedConnection, connections: &mut JoinSet<()>) {
        let thread = counted.seat.thread;
        if thread == self.thread {
            return self.serve(stream, peer, counted, connections);
        }
        // A socket that this thread cannot let go of is broken.
        let Ok(stream) = stream.into_std() else { return };
        if let Err(returned) = self.shared.threads[thread].try_send(HandedOver { stream, peer, counted }) {
            let mut returned = returned.into_inner();
            returned.counted.seat = self.shared.seats.sit(self.thread);
            self.receive(returned, connections);
        }
    }

    /// Serves a connection that another thread has accepted.
    fn receive(&self, handed_over: HandedOver, connections: &mut JoinSet<()>) {
        let HandedOver { stream, peer, counted } = handed_over;
        match TcpStream::from_std(stream) {
            Ok(stream) => self.serve(stream, peer, counted, connections),
            Err(error) => tracing::warn!(%error, "a connection is dropped: its socket cannot be watched"),
        }
    }

    fn serve(&self, stream: TcpStream, peer: SocketAddr, counted: CountedConnection, connections: &mut JoinSet<()>) {
        // A socket that cannot be set so is closed already, which the first read tells.
        let _ = stream.set_nodelay(true);
        let (server, phase) = (Arc::clone(&self.shared.server), self.shared.phase.clone());
        connections.spawn(async move {
            let _counted = counted;
            server.serve(stream, peer, phase).await;
        });
    }

    fn admit(&self, left: DescriptorsLeft) -> Option<CountedConnection> {
        let ListenerShared { server, phase, open, seats, .. } = &*self.shared;
        let meter = server.meter();
        meter.accepted.increment(1);
        let before = open.fetch_add(1, Ordering::Relaxed);
        meter.open.increment(1.0);
        // While the listener ends, another thread may have ended already.
        let is_serving = *phase.borrow() == Phase::Serving;
        let seat = if is_serving { seats.take(self.thread) } else { seats.sit(self.thread) };
        let counted = CountedConnection { open: Arc::clone(open), gauge: meter.open.clone(), seat };
        if left != DescriptorsLeft::ToServe {
            refused("open_files");
            return None;
        }
        if before < server.connections_max() {
            return Some(counted);
        }
        refused("connections");
        None
    }
}

/// Errors of one connection that was not accepted in time; the listener is well.
fn is_of_the_connection(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset | io::ErrorKind::Interrupted)
}

/// Tells a client that there are too many, and reads away what it sends, so that it hears it.
async fn turn_away(mut stream: TcpStream, words: Bytes) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let tell = async {
        stream.write_all(&words).await?;
        stream.shutdown().await?;
        let mut sink = [0; 4096];
        while stream.read(&mut sink).await? > 0 {}
        io::Result::Ok(())
    };
    // The client may be gone; it was turned away all the same.
    let _ = timeout(Duration::from_millis(500), tell).await;
}
