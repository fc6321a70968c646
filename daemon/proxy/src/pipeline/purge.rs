//! Purges, which are applied locally first and then by every other cache.

use std::time::Duration;

use http::request::Parts;
use http::{HeaderName, HeaderValue, Response, header};
use metrics::counter;
use serde_json::json;
use tokio::time::timeout;

use super::Proxy;
use super::log::RequestLog;
use crate::body::{self, ResponseBody};
use crate::cache::{Purge, PurgeBatch, PurgeEpoch, PurgePreview};
use crate::client_info::ClientInfo;
use crate::cluster::{PurgeProgress, PurgeReceipt};
use crate::route::{DirectResponse, Headers, PurgeForm, unavailable};

/// Why a purge is refused with 503.
pub(crate) const PURGES_CLOSED: &str = "this daemon is starting or stopping, or is no member of its cluster; send the purge to another one";

impl PurgeReceipt {
    /// The header that reports the purge's epoch to a CMS, and how many regions have applied it.
    #[must_use]
    pub fn header(&self) -> (HeaderName, HeaderValue) {
        let unconfirmed = self.regions.iter().filter(|region| !region.is_applied()).count();
        let all = self.regions.len().max(1);
        let text = format!("epoch={}; regions={}/{all}", self.epoch.0, all - unconfirmed);
        (HeaderName::from_static("isochrone-purge"), HeaderValue::try_from(text).expect("the text is ASCII"))
    }

    /// [`PurgeReceipt::header`], and the header that says how the purge was read.
    pub(crate) fn headers(&self, read_as: &str) -> impl Iterator<Item = (HeaderName, HeaderValue)> {
        let read_as =
            HeaderValue::from_bytes(read_as.as_bytes()).ok().map(|value| (HeaderName::from_static("isochrone-purge-read-as"), value));
        [self.header()].into_iter().chain(read_as)
    }

    /// The response to a purge request. Fastly's clients expect JSON.
    fn response(&self, read_as: &str, is_for_fastly: bool) -> Response<ResponseBody> {
        let (kind, text) = match is_for_fastly {
            true => ("application/json", format!("{}\n", json!({ "status": "ok", "id": self.epoch.0.to_string() }))),
            false => ("text/plain", format!("purged\nread as: {read_as}\n")),
        };
        let mut response = Response::new(body::whole(text.into()));
        let headers = [(header::CONTENT_TYPE, kind), (header::CACHE_CONTROL, "no-store")];
        response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
        response.headers_mut().extend(self.headers(read_as));
        response
    }
}

/// Receives who has requested a purge, and how it was read. It must not block.
pub type PurgeListener = Box<dyn Fn(String, &str) + Send + Sync>;

impl Proxy {
    /// Installs the listener for the purges that this daemon accepts. Only the first call has an effect.
    pub fn on_purge(&self, listener: PurgeListener) {
        let _ = self.0.purge_listener.set(listener);
    }

    /// Notifies that listener. Call it before waiting for the purge, because the client may disconnect meanwhile.
    pub fn report_purge(&self, actor: String, read_as: &str) {
        if self.accepts_purges() || self.0.restart.relay().is_some() {
            self.notify_purge_listener(actor, read_as);
        }
    }

    pub(super) fn notify_purge_listener(&self, actor: String, read_as: &str) {
        if let Some(relay) = self.0.restart.relay() {
            relay.report_purge(actor, read_as);
        } else if let Some(listener) = self.0.purge_listener.get() {
            listener(actor, read_as);
        }
    }

    /// Applies a purge here and sends it to all other caches. `None` before [`Proxy::join`], or unless [`Proxy::accepts_purges`]; nothing is
    /// purged then.
    #[must_use]
    pub fn begin_purge(&self, batch: PurgeBatch) -> Option<PurgeProgress> {
        self.0.cluster.get()?.purge(batch)
    }

    /// What a purge would match in this daemon's memory, with at most `urls_max` URLs listed. Nothing is purged. It visits every entry, so
    /// do not call it on a serving thread.
    #[must_use]
    pub fn preview_purge(&self, batch: &PurgeBatch, urls_max: usize) -> PurgePreview {
        self.0.storage.cache.preview_purge(batch, urls_max)
    }

    /// Purges all caches and waits until the purge is settled. With a disk tier, the purge is on disk by then. Unless
    /// [`Proxy::accepts_purges`], nothing is purged and the receipt is not settled.
    pub async fn purge(&self, purge: &Purge) -> PurgeReceipt {
        self.purge_within(purge.clone().into(), Duration::MAX).await.unwrap_or_else(|| self.refused_receipt())
    }

    /// As [`Proxy::purge`] on behalf of a CMS, waiting at most [`crate::cluster::ClusterOptions::plugin_wait`].
    pub async fn purge_for_plugin(&self, batch: PurgeBatch) -> PurgeReceipt {
        self.try_purge_for_plugin(batch).await.unwrap_or_else(|| self.refused_receipt())
    }

    /// `None` if the purge is refused with [`PURGES_CLOSED`].
    pub(crate) async fn try_purge_for_plugin(&self, batch: PurgeBatch) -> Option<PurgeReceipt> {
        self.purge_within(batch, self.0.cluster.get().map_or(Duration::MAX, |cluster| cluster.options.plugin_wait)).await
    }

    pub(super) async fn purge_within(&self, batch: PurgeBatch, wait: Duration) -> Option<PurgeReceipt> {
        if let Some(relay) = self.0.restart.relay() {
            return relay.purge(batch, wait).await;
        }
        let Some(cluster) = self.0.cluster.get() else { return Some(self.purge_alone(&batch).await) };
        let mut progress = cluster.purge(batch)?;
        // On a timeout, the receipt shows the progress so far.
        let _ = timeout(wait, progress.settle()).await;
        Some(progress.receipt())
    }

    fn refused_receipt(&self) -> PurgeReceipt {
        PurgeReceipt { epoch: self.0.storage.cache.epoch(), is_settled: false, regions: Vec::new() }
    }

    async fn purge_alone(&self, batch: &PurgeBatch) -> PurgeReceipt {
        let epoch = self.0.storage.cache.purge_numbered(batch, PurgeEpoch::default(), self.0.storage.now()).epoch;
        self.0.storage.cache.sync_purges().await;
        PurgeReceipt { epoch, is_settled: true, regions: Vec::new() }
    }

    /// Whether a request asks for a purge, in any of the forms that plugins use.
    #[must_use]
    pub fn is_purge(&self, head: &Parts, client_info: &ClientInfo) -> bool {
        self.purge_form(head, client_info).is_some()
    }

    pub(super) fn purge_form(&self, head: &Parts, client_info: &ClientInfo) -> Option<PurgeForm> {
        self.0.table.load().purge_form(head, client_info)
    }

    /// Responds to a purge request, which never goes to an origin. Returns `None` for a refresh, which continues as a GET.
    pub(super) async fn serve_purge(&self, form: PurgeForm, head: &Parts, client_info: &ClientInfo) -> Option<Response<ResponseBody>> {
        let (table, began) = (self.table(), self.0.storage.now());
        let headers = Headers::Map(&head.headers);
        let client = table.client_of(headers, client_info);
        let receipt = match table.purge_request(head, client_info) {
            Ok(batch) => {
                let read_as = table.describe_purge(&batch);
                self.report_purge(format!("client {client}"), &read_as);
                let receipt = self.try_purge_for_plugin(batch).await.map(|receipt| (receipt, read_as));
                receipt.ok_or_else(|| Box::new(unavailable("purge", PURGES_CLOSED, client, headers).response))
            }
            Err(refusal) => Err(refusal),
        };
        let response = match receipt {
            Ok((receipt, read_as)) => {
                tracing::info!(%client, epoch = receipt.epoch.0, read_as, "purged");
                (form == PurgeForm::Purge).then(|| receipt.response(&read_as, head.headers.contains_key("fastly-key")))?
            }
            Err(refusal) => {
                counter!("isochrone_proxy_purges_refused_total", "status" => refusal.status().as_str().to_owned()).increment(1);
                *refusal
            }
        };
        let mut log = RequestLog::begin(self.0.observer.clone(), began, head, client_info);
        log.set_host(head.headers.get(header::HOST));
        Some(log.finish_direct(DirectResponse { response, reason: "purge", client, origin: None, rule: None }))
    }
}
