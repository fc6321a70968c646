//! Upstream connections that belong to one client connection.
//!
//! NTLM and Negotiate authenticate a connection, not a request (RFC 4559). Any later request on it is served as that user, so it must never go
//! back to the pool.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use http::request::Parts;
use isochrone_ident::lock;

use super::connections::{ConnectionFacts, ConnectionIdentity, UpstreamConnection};
use crate::message::{ConnectionAuth, starts_connection_auth};

/// Idle connections that one client connection may hold. Beyond that the oldest is closed.
const PINNED_MAX: usize = 8;

/// Who gets a connection when its request has ended.
#[derive(Clone)]
pub(super) enum ConnectionOwner {
    /// Any request.
    Pool,
    /// Requests from this client connection and client address. A load balancer sends several clients' requests on one connection.
    Client(Arc<PinnedConnections>, IpAddr),
    /// It is closed, because it was authenticated and the client connection is unknown.
    Unknown,
}

impl ConnectionOwner {
    pub(super) fn of(head: &Parts, client: IpAddr) -> Self {
        match head.extensions.get::<ConnectionAuth>() {
            Some(ConnectionAuth(pinned)) => Self::Client(Arc::clone(pinned), client),
            None if starts_connection_auth(&head.headers) => Self::Unknown,
            None => Self::Pool,
        }
    }
}

struct PinnedConnection {
    /// The server's URL, compared by address: changed settings make a new server, which must not inherit connections.
    server: Arc<str>,
    client: IpAddr,
    connection: UpstreamConnection,
    facts: ConnectionFacts,
}

impl PinnedConnection {
    fn is_for(&self, server: &Arc<str>, client: IpAddr) -> bool {
        Arc::ptr_eq(&self.server, server) && self.client == client
    }
}

#[derive(Default)]
struct PinnedState {
    idle: Vec<PinnedConnection>,
    is_closed: bool,
}

/// The idle upstream connections of one client connection.
#[derive(Default)]
pub(crate) struct PinnedConnections(Mutex<PinnedState>);

impl PinnedConnections {
    /// The client connection has ended. Closes the idle connections, and the others when their responses end.
    pub(crate) fn close(&self) {
        *lock(&self.0) = PinnedState { idle: Vec::new(), is_closed: true };
    }

    pub(super) fn has(&self, server: &Arc<str>, client: IpAddr) -> bool {
        lock(&self.0).idle.iter().any(|pinned| pinned.is_for(server, client))
    }

    /// Takes the most recently used connection, which is the one that a handshake in progress needs.
    pub(super) fn take(
        &self,
        server: &Arc<str>,
        client: IpAddr,
        identity: &ConnectionIdentity,
    ) -> Option<(UpstreamConnection, ConnectionFacts)> {
        let idle = &mut lock(&self.0).idle;
        idle.retain_mut(|pinned| !pinned.connection.is_closed());
        let pinned = idle.remove(idle.iter().rposition(|pinned| pinned.is_for(server, client) && pinned.facts.identity == *identity)?);
        Some((pinned.connection, pinned.facts))
    }

    pub(super) fn put(&self, server: &Arc<str>, client: IpAddr, mut connection: UpstreamConnection, facts: ConnectionFacts) {
        let is_reusable = match &mut connection {
            UpstreamConnection::Http1(connection) => connection.prepare_for_reuse(),
            other => !other.is_closed(),
        };
        let mut state = lock(&self.0);
        if is_reusable && !state.is_closed {
            if state.idle.len() == PINNED_MAX {
                state.idle.remove(0);
            }
            state.idle.push(PinnedConnection { server: Arc::clone(server), client, connection, facts });
        }
    }
}
