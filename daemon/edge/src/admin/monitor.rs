//! The `monitor` right: the routes that it opens, and what is redacted from their responses.

use http::Uri;
use isochrone_listener::auth::{ClientIdentity, Right};
use serde_json::{Value, json};

use super::AdminTarget;
use crate::api::forbidden;
use crate::operator::ReplicationReport;
use crate::problem::ApiProblem;

/// Replaces an error message that may quote a key or a URL.
const HIDDEN_REASON: &str = "the reason is shown only to admin tokens";

/// How much of a report the client may see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Full,
    /// No key names, and no paths or queries of upstream URLs.
    Redacted,
}

impl Access {
    /// Authorizes a request for a route that needs a token.
    pub(super) fn of(identity: &ClientIdentity, target: AdminTarget) -> Result<Self, ApiProblem> {
        use AdminTarget::{Certificates, Daemons, Examine, Members, Namespaces, Replication, RoundTrips, Sites, Status, Strong};
        // `Examine` is a POST because it measures disks and ports. It changes nothing, and its reports have no hot keys.
        let is_monitoring =
            matches!(target, Status | Members | RoundTrips | Daemons | Examine | Replication | Strong | Namespaces | Sites | Certificates);
        if identity.may(Right::Admin, None) {
            Ok(Self::Full)
        } else if is_monitoring && identity.is_monitor() {
            Ok(Self::Redacted)
        } else {
            Err(forbidden(identity, Right::Admin, "*"))
        }
    }

    /// Filters `/v1/admin/daemons`.
    pub(super) fn daemons(self, mut document: Value) -> Value {
        if self == Self::Redacted {
            for hot_keys in items(&mut document, "daemons").filter_map(|daemon| daemon.pointer_mut("/report/hot_keys")) {
                *hot_keys = json!([]);
            }
            if let Some(fields) = document.as_object_mut() {
                fields.insert("is_redacted".to_owned(), true.into());
            }
        }
        document
    }

    /// Filters `/v1/admin/sites`. An upstream's path may be a secret, and so may a health check's query, which failures quote.
    pub(super) fn sites(self, mut document: Value) -> Value {
        if self == Self::Redacted {
            for upstream in items(&mut document, "origins").flat_map(|origin| items(origin, "upstreams")) {
                if let Some(url) = upstream.get_mut("upstream") {
                    *url = url.as_str().and_then(without_path).into();
                }
                if let Some(reason) = upstream.get_mut("reason").filter(|reason| !reason.is_null()) {
                    *reason = HIDDEN_REASON.into();
                }
            }
        }
        document
    }

    /// Filters `/v1/admin/replication`. A peer that rejects a write may name its key.
    pub(super) fn replication(self, mut report: ReplicationReport) -> ReplicationReport {
        if self == Self::Redacted {
            for reason in report.peers.iter_mut().filter_map(|peer| peer.refusal.as_mut()) {
                HIDDEN_REASON.clone_into(reason);
            }
        }
        report
    }
}

fn items<'a>(object: &'a mut Value, field: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    object.get_mut(field).and_then(Value::as_array_mut).into_iter().flatten()
}

/// The scheme, host and port of a URL.
fn without_path(url: &str) -> Option<String> {
    let url: Uri = url.parse().ok()?;
    let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
    Some(format!("{}://{}{port}", url.scheme()?, url.host()?))
}
