//! Accepts connections for any [`ConnectionServer`]. Each core has a thread, a runtime and its own socket on the same port.

use std::future::Future;
use std::io;
use std::net::{SocketAddr, TcpStream as StdStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Builder;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::descriptors::{self, DescriptorsLeft};
use crate::meter::{ConnectionMeter, refused};
use crate::sockets::{ListenError, Sockets, block_new_connections};
use crate::thread_load::{ThreadAssignment, ThreadLoads};

/// The pause after an accept that failed for lack of descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// The delay for each new connection while the process is close to its memory limit.
const EXHAUSTED_PAUSE: Duration = Duration::from_millis(20);
const CRITICAL_PAUSE: Duration = Duration::from_millis(500);

/// While draining, the accept queue is considered empty after this long without a connection.
const DRAIN_ACCEPT_TIMEOUT: Duration = Duration::from_millis(5);

/// The capacity of each thread's handover queue. If it is full, a connection stays on the thread that accepted it.
const TRANSFER_QUEUE_MAX: usize = 256;

/// How many connections over the limit each thread sends a rejection to at a time. Further ones are closed without a response.
const REJECTIONS_MAX: usize = 64;

/// How long the threads may take to exit after an abort.
const ABORT_TIME: Duration = Duration::from_secs(2);

/// A listener's stage of shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Connections are accepted.
    Serving,
    /// Accepted connections are served, and no new ones are accepted.
    Draining,
    /// All connections are closed immediately.
    Aborted,
}

/// Serves the connections of a listener.
pub trait ConnectionServer: Send + Sync + 'static {
    /// The connection metrics.
    fn meter(&self) -> &ConnectionMeter;

    /// The maximum number of open connections.
    fn connections_max(&self) -> usize;

    /// The response for a client over that limit. With `None`, its connection is just closed.
    fn turned_away(&self) -> Option<Bytes>;

    /// Whether a connection's task may call [`tokio::task::block_in_place`]. Another thread then serves the others meanwhile.
    #[doc(hidden)]
    fn may_block(&self) -> bool {
        false
    }

    /// Serves a connection until it ends. While the future runs, the connection counts as open and delays the listener's shutdown, so the
    /// future must watch `phase`.
    fn serve(self: Arc<Self>, stream: TcpStream, peer: SocketAddr, phase: watch::Receiver<Phase>) -> impl Future<Output = ()> + Send;
}

/// The result of a drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Drained {
    /// The connections that were closed at the timeout. 0 means that every accepted request got its response.
    pub cut: usize,
}

/// A listening port. Dropping it closes all connections.
pub struct Listener {
    address: SocketAddr,
    phase: watch::Sender<Phase>,
    open: Arc<AtomicUsize>,
    /// Closed when every acceptor has exited.
    ended: mpsc::Receiver<()>,
}

impl Listener {
    /// Starts a thread for each socket. The threads are named `name` plus a number.
    ///
    /// # Errors
    /// [`ListenError::Thread`]. Nothing is left open.
    pub fn start<S: ConnectionServer>(name: &str, sockets: Sockets, server: S) -> Result<Self, ListenError> {
        let may_block = server.may_block();
        let (listener, acceptors) = prepare(&sockets, server, descriptors::limit());
        for (socket, acceptor) in sockets.into_each().zip(acceptors) {
            let name = format!("{name}-{}", acceptor.thread);
            let mut builder = if may_block { Builder::new_multi_thread() } else { Builder::new_current_thread() };
            let runtime = builder.worker_threads(1).thread_name(&name).enable_all().build().map_err(ListenError::Thread)?;
            let mut phase = acceptor.shared.phase.clone();
            let serving = runtime.spawn(async move {
                match TcpListener::from_std(socket) {
                    Ok(listener) => acceptor.run(listener).await,
                    Err(error) => tracing::error!(%error, "cannot use the listener's socket"),
                }
                // Other threads may still use tasks of this one, such as upstream connections.
                while phase.changed().await.is_ok() {}
            });
            std::thread::Builder::new().name(name).spawn(move || runtime.block_on(serving)).map_err(ListenError::Thread)?;
        }
        Ok(listener)
    }

    /// Accepts on the current runtime, and may use the file descriptors that other listeners keep in reserve. Must be called inside a
    /// runtime.
    ///
    /// # Errors
    /// [`ListenError`] if a socket cannot be registered with the runtime. Nothing is left open.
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

    /// Stops accepting, completes every accepted request, and shuts down. Connections that are still open after `within` are closed.
    pub async fn drain(mut self, within: Duration) -> Drained {
        self.drain_connections(within).await
    }

    /// Like [`Self::drain`], but the threads and the tasks that requests have spawned on them run until the listener is dropped.
    pub async fn drain_connections(&mut self, within: Duration) -> Drained {
        self.phase.send_replace(Phase::Draining);
        if timeout(within, self.ended.recv()).await.is_ok() {
            return Drained { cut: 0 };
        }
        let cut = self.open.load(Ordering::Relaxed);
        self.phase.send_replace(Phase::Aborted);
        if timeout(ABORT_TIME, self.ended.recv()).await.is_err() {
            tracing::error!(listener = %self.address, "the listener's threads did not exit in time");
        }
        Drained { cut }
    }
}

/// A connection that one thread has accepted for another.
struct TransferredConnection {
    stream: StdStream,
    peer: SocketAddr,
    counted: CountedConnection,
}

/// The state that all acceptors of a listener share.
struct ListenerShared<S> {
    server: Arc<S>,
    phase: watch::Receiver<Phase>,
    open: Arc<AtomicUsize>,
    loads: ThreadLoads,
    /// The handover queues of all threads.
    threads: Vec<mpsc::Sender<TransferredConnection>>,
    /// Whether the sockets stay open after this listener closes them. Their queued connections are then left for the next process.
    sockets_stay_open: Arc<AtomicBool>,
    /// The open file limit below which it keeps a reserve. `None` if it may use all descriptors.
    descriptors_max: Option<u64>,
}

/// The state of one acceptor.
struct TcpAcceptor<S> {
    shared: Arc<ListenerShared<S>>,
    /// The index of its thread.
    thread: usize,
    /// Connections that other threads hand over to it.
    transfer_queue: mpsc::Receiver<TransferredConnection>,
    _running: mpsc::Sender<()>,
}

/// Creates a listener's handle and its acceptors, one per socket.
fn prepare<S: ConnectionServer>(sockets: &Sockets, server: S, descriptors_max: Option<u64>) -> (Listener, Vec<TcpAcceptor<S>>) {
    let (phase_sender, phase) = watch::channel(Phase::Serving);
    let (running, ended) = mpsc::channel(1);
    let open = Arc::new(AtomicUsize::new(0));
    let (threads, receivers): (Vec<_>, Vec<_>) = (0..sockets.count()).map(|_| mpsc::channel(TRANSFER_QUEUE_MAX)).unzip();
    let shared = Arc::new(ListenerShared {
        server: Arc::new(server),
        phase,
        open: Arc::clone(&open),
        loads: ThreadLoads::new(threads.len()),
        threads,
        sockets_stay_open: sockets.stay_open(),
        descriptors_max,
    });
    let acceptor =
        |(thread, transfer_queue)| TcpAcceptor { shared: Arc::clone(&shared), thread, transfer_queue, _running: running.clone() };
    let acceptors = receivers.into_iter().enumerate().map(acceptor).collect();
    (Listener { address: sockets.address(), phase: phase_sender, open, ended }, acceptors)
}

/// Counts a connection as open until it is dropped.
struct CountedConnection {
    open: Arc<AtomicUsize>,
    gauge: metrics::Gauge,
    assignment: ThreadAssignment,
}

impl Drop for CountedConnection {
    fn drop(&mut self) {
        self.open.fetch_sub(1, Ordering::Relaxed);
        self.gauge.decrement(1.0);
    }
}

impl<S: ConnectionServer> TcpAcceptor<S> {
    /// Accepts until the listener drains. Then it empties the kernel's accept queue, closes the socket and waits for the open connections.
    async fn run(mut self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        let mut rejections = JoinSet::new();
        let mut phase = self.shared.phase.clone();
        while *phase.borrow() == Phase::Serving {
            tokio::select! {
                biased;
                changed = phase.changed() => if changed.is_err() { break },
                Some(_) = connections.join_next(), if !connections.is_empty() => {}
                Some(_) = rejections.join_next(), if !rejections.is_empty() => {}
                Some(transferred) = self.transfer_queue.recv() => self.receive(transferred, &mut connections),
                accepted = listener.accept() => self.on_accept(accepted, &mut connections, &mut rejections).await,
            }
        }
        let stay_open = self.shared.sockets_stay_open.load(Ordering::Acquire);
        if !stay_open {
            block_new_connections(&listener);
        }
        while !stay_open && let Ok(Ok(accepted)) = timeout(DRAIN_ACCEPT_TIMEOUT, listener.accept()).await {
            self.on_accept(Ok(accepted), &mut connections, &mut rejections).await;
        }
        drop(listener);
        self.transfer_queue.close();
        while let Some(transferred) = self.transfer_queue.recv().await {
            self.receive(transferred, &mut connections);
        }
        while connections.join_next().await.is_some() {}
    }

    async fn on_accept(&self, accepted: io::Result<(TcpStream, SocketAddr)>, connections: &mut JoinSet<()>, rejections: &mut JoinSet<()>) {
        let descriptors_left = |stream: &TcpStream| {
            self.shared.descriptors_max.map_or(DescriptorsLeft::ToServe, |limit| descriptors::estimate_remaining(stream, limit))
        };
        // Each connection takes memory, so new ones wait in the kernel's queue while there is hardly any.
        let account = isochrone_ident::MemoryAccount::of_process();
        if account.is_exhausted() {
            sleep(if account.is_critical() { CRITICAL_PAUSE } else { EXHAUSTED_PAUSE }).await;
        }
        match accepted {
            Ok((stream, peer)) => match self.admit(descriptors_left(&stream)) {
                Some(counted) => self.dispatch(stream, peer, counted, connections),
                None if rejections.len() < REJECTIONS_MAX && descriptors_left(&stream) != DescriptorsLeft::None => {
                    if let Some(response) = self.shared.server.turned_away() {
                        rejections.spawn(reject(stream, response));
                    }
                }
                None => {}
            },
            Err(error) if is_per_connection_error(&error) => {}
            Err(error) => {
                refused("accept");
                tracing::warn!(%error, "cannot accept connections");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }

    /// Serves a connection here, or hands it over to the thread to which it was assigned.
    fn dispatch(&self, stream: TcpStream, peer: SocketAddr, counted: CountedConnection, connections: &mut JoinSet<()>) {
        let thread = counted.assignment.thread;
        if thread == self.thread {
            return self.serve(stream, peer, counted, connections);
        }
        // A socket that cannot be deregistered from this runtime is broken.
        let Ok(stream) = stream.into_std() else { return };
        if let Err(returned) = self.shared.threads[thread].try_send(TransferredConnection { stream, peer, counted }) {
            let mut returned = returned.into_inner();
            returned.counted.assignment = self.shared.loads.assign_to(self.thread);
            self.receive(returned, connections);
        }
    }

    /// Serves a connection that another thread has accepted.
    fn receive(&self, transferred: TransferredConnection, connections: &mut JoinSet<()>) {
        let TransferredConnection { stream, peer, counted } = transferred;
        match TcpStream::from_std(stream) {
            Ok(stream) => self.serve(stream, peer, counted, connections),
            Err(error) => tracing::warn!(%error, "dropped a connection: cannot register its socket with the runtime"),
        }
    }

    fn serve(&self, stream: TcpStream, peer: SocketAddr, counted: CountedConnection, connections: &mut JoinSet<()>) {
        // This fails only if the socket is already closed, which the first read will report.
        let _ = stream.set_nodelay(true);
        let (server, phase) = (Arc::clone(&self.shared.server), self.shared.phase.clone());
        connections.spawn(async move {
            let _counted = counted;
            server.serve(stream, peer, phase).await;
        });
    }

    fn admit(&self, descriptors_left: DescriptorsLeft) -> Option<CountedConnection> {
        let ListenerShared { server, phase, open, loads, .. } = &*self.shared;
        let meter = server.meter();
        meter.accepted.increment(1);
        let before = open.fetch_add(1, Ordering::Relaxed);
        meter.open.increment(1.0);
        // During shutdown, other threads may have exited already, so the connection stays here.
        let is_serving = *phase.borrow() == Phase::Serving;
        let assignment = if is_serving { loads.assign(self.thread) } else { loads.assign_to(self.thread) };
        let counted = CountedConnection { open: Arc::clone(open), gauge: meter.open.clone(), assignment };
        if descriptors_left != DescriptorsLeft::ToServe {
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

/// Whether an accept error concerns only one connection, and not the listener.
fn is_per_connection_error(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset | io::ErrorKind::Interrupted)
}

/// Sends the rejection, then discards the client's input, so that a reset does not destroy the response.
async fn reject(mut stream: TcpStream, response: Bytes) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let send = async {
        stream.write_all(&response).await?;
        stream.shutdown().await?;
        let mut sink = [0; 4096];
        while stream.read(&mut sink).await? > 0 {}
        io::Result::Ok(())
    };
    // The client may have disconnected. It is rejected either way.
    let _ = timeout(Duration::from_millis(500), send).await;
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Hands each connection to a task that echoes one byte, and does not wait for it.
    struct DetachedEcho(ConnectionMeter);

    impl ConnectionServer for DetachedEcho {
        fn meter(&self) -> &ConnectionMeter {
            &self.0
        }

        fn connections_max(&self) -> usize {
            2
        }

        fn turned_away(&self) -> Option<Bytes> {
            None
        }

        async fn serve(self: Arc<Self>, mut stream: TcpStream, _: SocketAddr, _: watch::Receiver<Phase>) {
            tokio::spawn(async move {
                let byte = stream.read_u8().await?;
                stream.write_u8(byte).await
            });
        }
    }

    #[tokio::test]
    async fn tasks_that_requests_have_spawned_outlive_the_drain_and_end_with_the_listener() {
        let sockets = Sockets::bind(([127, 0, 0, 1], 0).into(), 2).expect("bound");
        let mut listener = Listener::start("test", sockets, DetachedEcho(ConnectionMeter::of("proxy"))).expect("started");
        let mut first = TcpStream::connect(listener.address()).await.expect("connected");
        let mut second = TcpStream::connect(listener.address()).await.expect("connected");
        assert_eq!(listener.drain_connections(Duration::from_secs(30)).await, Drained { cut: 0 });
        // Long enough for a thread to exit.
        sleep(Duration::from_millis(100)).await;
        first.write_u8(7).await.expect("sent");
        assert_eq!(first.read_u8().await.ok(), Some(7));
        drop(listener);
        assert!(second.read_u8().await.is_err());
    }
}
