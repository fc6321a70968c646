//! The client of a request, and its connection.

use std::fmt;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use http::{HeaderMap, StatusCode, Version};
use isochrone_ident::lock;

use crate::upstream::Io;

/// Forwards interim (1xx) responses to a client. They are optional (RFC 9110 section 15.2), so they are dropped if they cannot or must not
/// be sent.
pub trait Interim: Send + Sync {
    /// Sends an interim response. Call it before the final response starts.
    fn send(&self, status: StatusCode, headers: HeaderMap) -> BoxFuture<'_, ()>;
}

/// Discards interim responses.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoInterim;

impl Interim for NoInterim {
    fn send(&self, _status: StatusCode, _fields: HeaderMap) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// The connection details of a request.
#[derive(Clone)]
pub struct ClientInfo {
    /// The peer's address: the client, or a proxy in front of this one.
    pub peer: SocketAddr,
    /// The peer's IP address, or the one from the PROXY protocol. Request headers have not been considered yet.
    pub client: IpAddr,
    /// Whether the connection uses TLS.
    pub is_tls: bool,
    /// The TLS server name (SNI).
    pub server_name: Option<Arc<str>>,
    /// The HTTP version.
    pub version: Version,
    /// The sink for interim responses.
    pub interim: Arc<dyn Interim>,
}

/// The client's side of a connection that is being upgraded, for example to WebSocket. It is stored in the extensions of the upgrade
/// request.
///
/// It resolves to the raw connection once a 101 has been sent, so the handler awaits it in a separate task and joins it to the origin's
/// side. Any other response is sent normally, and this resolves to an error. HTTP/2 works the same way: an extended CONNECT (RFC 8441) is
/// presented as the equivalent HTTP/1.1 GET with `Upgrade`, and a 101 is sent as a 200.
#[derive(Clone)]
pub struct UpgradeEnd(Arc<Mutex<PendingEnd>>);

type PendingEnd = BoxFuture<'static, Result<Box<dyn Io>, NotUpgraded>>;

/// The client disconnected before the upgrade, or the response was not a 101.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the client's connection was not upgraded")]
pub struct NotUpgraded;

impl UpgradeEnd {
    /// Wraps a future that resolves to the connection. Only one of the clones may poll it to completion.
    pub fn new(end: impl Future<Output = Result<Box<dyn Io>, NotUpgraded>> + Send + 'static) -> Self {
        Self(Arc::new(Mutex::new(Box::pin(end))))
    }
}

impl Future for UpgradeEnd {
    type Output = Result<Box<dyn Io>, NotUpgraded>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        lock(&self.0).as_mut().poll(cx)
    }
}

impl fmt::Debug for UpgradeEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UpgradeEnd")
    }
}
