//! Tests with a client that always has another request and never blocks a write, which a real socket cannot guarantee.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll};
use std::thread;
use std::time::Duration;

use futures_util::future::BoxFuture;
use isochrone_http::protocol::Protocol;
use isochrone_http::transport::Transport;
use isochrone_ident::{Namespace, WallMicros};
use isochrone_listener::accept::Phase;
use isochrone_listener::meter::ConnectionMeter;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::connection::{AltSvc, ConnectionShared, serve};
use crate::{
    Api, Auth, Backend, EdgeLimits, FastRead, Level, ListCommand, ListPage, NamespaceView, ReadCommand, Refusal, Served, WriteCommand,
    Written,
};

/// A backend without namespaces, so that none of its other methods is called.
struct EmptyBackend;

impl Backend for EmptyBackend {
    fn namespace(&self, _: &Namespace) -> Option<NamespaceView> {
        None
    }

    fn glance(&self, _: &Namespace, _: &[u8], _: Level, _: Option<&str>) -> FastRead {
        FastRead::Ask
    }

    fn read(&self, _: ReadCommand) -> BoxFuture<'_, Result<Served, Refusal>> {
        Box::pin(async { Err(Refusal::DeadlineBefore) })
    }

    fn write(&self, _: WriteCommand) -> BoxFuture<'_, Result<Written, Refusal>> {
        Box::pin(async { Err(Refusal::DeadlineBefore) })
    }

    fn list(&self, _: ListCommand) -> BoxFuture<'_, Result<ListPage, Refusal>> {
        Box::pin(async { Err(Refusal::DeadlineBefore) })
    }
}

/// A transport that always has another request, and accepts every write.
struct Endless(usize);

impl AsyncRead for Endless {
    fn poll_read(mut self: Pin<&mut Self>, _: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        const REQUEST: &[u8] = b"GET /v1/kv/nowhere/a HTTP/1.1\r\nhost: x\r\n\r\n";
        let part = &REQUEST[self.0..][..(REQUEST.len() - self.0).min(buffer.remaining())];
        buffer.put_slice(part);
        self.0 = (self.0 + part.len()) % REQUEST.len();
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Endless {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl Transport for Endless {}

#[test]
fn an_endless_client_yields_to_others_and_stops_when_the_listener_drains() {
    let (ended, end) = mpsc::channel();
    // Use a separate thread, because a connection that never yields would also block this test.
    thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let limits = EdgeLimits::default();
            let api = Api::new(Arc::new(EmptyBackend), Arc::new(Auth::none()), limits.clone(), Arc::new(|| WallMicros(1)));
            let shared = ConnectionShared { handler: api, limits, meter: ConnectionMeter::of("test"), alt_svc: AltSvc::default() };
            let (sender, phase) = watch::channel(Phase::Serving);
            let connection = tokio::spawn(serve(Endless(0), Protocol::Http1, Arc::new(shared), phase));
            sleep(Duration::from_millis(50)).await;
            ended.send("others had their turn").expect("the test waits");
            sender.send_replace(Phase::Draining);
            connection.await.expect("no panic");
            ended.send("it ended").expect("the test waits");
        });
    });
    for expected in ["others had their turn", "it ended"] {
        assert_eq!(end.recv_timeout(Duration::from_secs(20)), Ok(expected));
    }
}
