//! What travels in a request's extensions on its way to an upstream.

use std::sync::Arc;

use http::header::AUTHORIZATION;
use http::{Extensions, HeaderMap};

use crate::http1::is_connection_auth_scheme;
use crate::upstream::PinnedConnections;

/// In a request's extensions: it goes over a new connection, and is not retried once an upstream may have received it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SendOnce;

/// Asks the pool for the upstream with this URL, if it is healthy. All slices of a file come from one upstream, because two servers often
/// give the same file different ETags.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PreferredUpstream(pub(crate) Arc<str>);

/// Marks the requests of a client connection that has used NTLM or Negotiate. These schemes authenticate a connection, so its later requests
/// get personal responses without carrying credentials.
/// It holds the upstream connections that belong to that client connection.
#[derive(Clone, Default)]
pub(crate) struct ConnectionAuth(pub(crate) Arc<PinnedConnections>);

/// Whether any `Authorization` header uses such a scheme.
pub(crate) fn starts_connection_auth(headers: &HeaderMap) -> bool {
    headers.get_all(AUTHORIZATION).iter().any(|value| is_connection_auth_scheme(value.as_bytes()))
}

/// Whether the request came on a connection that has used NTLM or Negotiate. Such a request must bypass the cache.
pub(crate) fn has_connection_auth(extensions: &Extensions) -> bool {
    extensions.get::<ConnectionAuth>().is_some()
}
