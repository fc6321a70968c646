//! The temporary keys of one run. They have a random prefix and a TTL, so even a run that is killed leaves nothing behind permanently.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::Method;
use isochrone_ident::Namespace;

use super::targets::{AttemptOutcome, TargetDaemon};
use crate::client::{ApiRequest, RequestPayload};

/// How long keys outlive the run.
const MARGIN: Duration = Duration::from_secs(600);
const DELETE_CONCURRENCY: usize = 32;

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
    pub(super) fn request(&self, method: Method, collection: &str, ns: &Namespace, name: &str) -> ApiRequest {
        ApiRequest::new(method, format!("/v1/{collection}/{ns}/{}{name}", self.prefix))
    }

    pub(super) fn write(&self, method: Method, collection: &str, ns: &Namespace, name: &str, body: impl Into<Bytes>) -> ApiRequest {
        self.request(method, collection, ns, &format!("{name}?ttl={}s", self.ttl_seconds)).payload(RequestPayload::Bytes(body.into()))
    }

    /// Deletes values. A daemon that fails once is not used again. Keys that no daemon deletes are left to expire.
    pub(super) async fn delete(&self, daemons: &[TargetDaemon], ns: &Namespace, names: impl Iterator<Item = String>) {
        let failed = &AtomicUsize::new(0);
        let delete = |name: String| async move {
            for (index, daemon) in daemons.iter().enumerate().skip(failed.load(Ordering::Relaxed)) {
                if let Ok(AttemptOutcome::Done { .. }) = daemon.try_once(&self.request(Method::DELETE, "kv", ns, &name)).await {
                    return;
                }
                failed.fetch_max(index + 1, Ordering::Relaxed);
            }
        };
        stream::iter(names).for_each_concurrent(DELETE_CONCURRENCY, delete).await;
    }
}
