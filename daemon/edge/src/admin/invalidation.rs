//! A purge that names a namespace: an invalidation of its values (rule F5).

use std::sync::Arc;
use std::time::Duration;

use http::Response;
use isochrone_command::Backend;
use isochrone_ident::Namespace;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::audit::PendingAudit;
use super::{Admin, json};
use crate::api::InvalidationTargets;
use crate::body::ResponseBody;
use crate::problem::{ApiProblem, Kind};

/// How long the receipt waits for a region that does not respond.
const RECEIPT_WAIT: Duration = Duration::from_secs(3);

#[derive(Deserialize)]
struct AnyPurge {
    namespace: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NamespacePurge {
    namespace: String,
    tag: Option<String>,
    prefix: Option<String>,
    #[serde(default)]
    all: bool,
}

/// Whether a purge is for a namespace, and not for the proxy.
pub(super) fn names_namespace(body: &[u8]) -> bool {
    crate::json::object::<AnyPurge>(body).is_ok_and(|purge| purge.namespace.is_some())
}

impl Admin {
    /// Sends the purges that name a namespace to `backend`. Only the first call has an effect.
    #[must_use]
    pub fn with_backend(self, backend: Arc<dyn Backend>) -> Self {
        let _ = self.0.backend.set(backend);
        self
    }

    pub(super) async fn purge_namespace(&self, body: &[u8], audit: &mut PendingAudit) -> Result<Response<ResponseBody>, ApiProblem> {
        let backend = self.0.backend.get().ok_or_else(|| Kind::NoSuchThing.because("this daemon has no namespaces"))?;
        let NamespacePurge { namespace, tag, prefix, all } =
            crate::json::object(body).map_err(|error| ApiProblem::malformed(format!("invalid purge of a namespace: {error}")))?;
        let ns = Namespace::new(&namespace).map_err(|error| ApiProblem::malformed(error.to_string()))?;
        let targets = InvalidationTargets { tag: tag.as_deref().map(str::as_bytes), prefix: prefix.as_deref().map(str::as_bytes), all };
        let command = targets.into_command(ns, RECEIPT_WAIT, None)?;
        let what = match (tag, prefix) {
            (Some(tag), _) => format!("tag {}", tag.escape_debug()),
            (_, Some(prefix)) => format!("prefix {}", prefix.escape_debug()),
            _ => "all values".to_owned(),
        };
        audit.begin("purge", [format!("{what} in namespace {namespace}")]);
        json(&backend.invalidate(command).await?)
    }
}
