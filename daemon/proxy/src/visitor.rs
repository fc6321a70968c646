//! Who asks, and over what.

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

/// Passes interim answers (1xx) on to a visitor. Where they cannot be sent, or must not be, they are dropped: all of them are optional (RFC 9110 section 15.2).
pub trait Interim: Send + Sync {
    /// Sends one, before the final answer has begun.
    fn send(&self, status: StatusCode, fields: HeaderMap) -> BoxFuture<'_, ()>;
}

/// For visitors that get none.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoInterim;

impl Interim for NoInterim {
    fn send(&self, _status: StatusCode, _fields: HeaderMap) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// What is known of a request beside the request.
#[derive(Clone)]
pub struct Visitor {
    /// Who connected: the visitor, or a proxy before this one.
    pub peer: SocketAddr,
    /// The client by the connection: the peer, or whom the PROXY protocol named. Fields of the request are not looked at yet.
    pub client: IpAddr,
    /// Whether the connection has TLS.
    pub is_tls: bool,
    /// The name that TLS was asked for.
    pub server_name: Option<Arc<str>>,
    /// The protocol.
    pub version: Version,
    /// The way for interim answers.
    pub interim: Arc<dyn Interim>,
}

/// The visitor's end of a connection that is to speak another protocol, such as WebSocket. Lies in the extensions of a request that asks for that.
///
/// It gives the connection's bytes once an answer with 101 has been sent, so whoever answers so awaits it in a task of its own, and joins it with the origin's end.
/// Any other answer is an answer like all others, and this then gives an error. It is the same over HTTP/2: an extended CONNECT (RFC 8441) comes as the GET with
/// `Upgrade` that HTTP/1.1 has in its place, and a 101 leaves as the 200 that accepts it.
#[derive(Clone)]
pub struct UpgradeEnd(Arc<Mutex<PendingEnd>>);

type PendingEnd = BoxFuture<'static, Result<Box<dyn Io>, NotUpgraded>>;

/// The visitor went away before the connection changed, or was given another answer than 101.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the visitor's connection did not change its protocol")]
pub struct NotUpgraded;

impl UpgradeEnd {
    /// The end that this future gives. It is polled to its end once, by one of the clones.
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
