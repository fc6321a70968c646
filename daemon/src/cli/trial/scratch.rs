//! The keys of one run. They lie under a random prefix and have a time to live, so even a run that is killed leaves nothing for good.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::Method;
use isochrone_ident::Namespace;

use super::targets::{TargetDaemon, TryOutcome};
use crate::cli::client::{ApiRequest, RequestPayload};

/// Keys outlive the run by so much.
const MARGIN: Duration = Duration::from_secs(600);
const DELETES_AT_ONCE: usize = 32;

#[derive(Clone)]
pub(super) struct ScratchKeys {
    pub(super) prefix: String,
    pub(super) ttl_seconds: u64,
}

impl ScratchKeys {
    pub(super) fn new(command: &str, run: Duration) -> Self {
        Self { prefix: format!("isochrone-{command}/{:016x}/", rand::random::<u64>()), ttl_seconds: run.saturating_add(MARGIN).as_secs() }
    }

    /// A request without a body. `collection` is `kv` or `counters`.
    pub(super) fn ask(&self, method: Method, collection: &str, ns: &Namespace, name: &str) -> ApiRequest {
        ApiRequest::new(method, format!("/v1/{collection}/{ns}/{}{name}", self.prefix))
    }

    pub(super) fn write(&self, method: Method, collection: &str, ns: &Namespace, name: &str, body: impl Into<Bytes>) -> ApiRequest {
        self.ask(method, collection, ns, &format!("{name}?ttl={}s", self.ttl_seconds)).payload(RequestPayload::Bytes(body.into()))
    }

    /// Deletes values. A daemon that fails once is not asked again; what none deletes expires.
    pub(super) async fn delete(&self, daemons: &[TargetDaemon], ns: &Namespace, names: impl Iterator<Item = String>) {
        let failed = &AtomicUsize::new(0);
        let delete = |name: String| async move {
            for (index, daemon) in daemons.iter().enumerate().skip(failed.load(Ordering::Relaxed)) {
                if let Ok(TryOutcome::Done { .. }) = daemon.try_once(&self.ask(Method::DELETE, "kv", ns, &name)).await {
                    return;
                }
                failed.fetch_max(index + 1, Ordering::Relaxed);
            }
        };
        stream::iter(names).for_each_concurrent(DELETES_AT_ONCE, delete).await;
    }
}
