//! The requests that may wait for longer than `http.request_timeout`, and transfer no bytes meanwhile.
//!
//! The listener does not close their connections as stalled, and drops such a request as soon as its client disconnects. Otherwise a lock
//! or a fill token would go to a client that is gone.

use std::time::Duration;

use http::{Method, Uri};
use isochrone_command::internal::{FillRequest, InvalidateCommand};

use super::Api;
use crate::path::QueryParameters;
use crate::route::{RouteId, resolve};

impl Api {
    /// How much longer than `request_time` a request may take.
    pub(crate) fn extra_timeout(&self, method: &Method, uri: &Uri) -> Duration {
        let Some((route, _)) = resolve(uri.path()) else { return Duration::ZERO };
        let has_parameter = |name| {
            let Some(text) = uri.query() else { return false };
            let Some(operation) = route.operation(method) else { return false };
            QueryParameters::parse(Some(text), operation.query).is_ok_and(|query| query.bytes(name).is_some())
        };
        match route.id {
            RouteId::Locks if *method == Method::POST => self.0.limits.lock_wait,
            RouteId::Txn => self.0.limits.transaction_time,
            RouteId::Kv if has_parameter("fill") => FillRequest::WAIT_MAX,
            RouteId::Invalidate if has_parameter("wait") => InvalidateCommand::WAIT_MAX,
            _ => Duration::ZERO,
        }
    }
}
