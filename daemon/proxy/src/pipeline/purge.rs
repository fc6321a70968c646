//! Purges, which are applied locally first and then by every other cache.

use http::request::Parts;
use http::{HeaderName, HeaderValue, Response, header};
use metrics::counter;
use tokio::time::timeout;

use super::Proxy;
use super::log::RequestLog;
use crate::body::{self, ResponseBody};
use crate::cache::{Purge, PurgeBatch, PurgeEpoch};
use crate::client_info::ClientInfo;
use crate::cluster::{PurgeProgress, PurgeReceipt};
use crate::route::{DirectResponse, Headers, PurgeForm};

impl PurgeReceipt {
    /// The header that reports the purge's epoch to a CMS, and how many regions have applied it.
    #[must_use]
    pub fn header(&self) -> (HeaderName, HeaderValue) {
        let unconfirmed = self.regions.iter().filter(|region| !region.is_applied()).count();
        let all = self.regions.len().max(1);
        let text = format!("epoch={}; regions={}/{all}", self.epoch.0, all - unconfirmed);
        (HeaderName::from_static("isochrone-purge"), HeaderValue::try_from(text).expect("the text is ASCII"))
    }
}

impl Proxy {
    /// Applies a purge here and sends it to all other caches. `None` before [`Proxy::join`]; nothing is purged then.
    #[must_use]
    pub fn begin_purge(&self, batch: PurgeBatch) -> Option<PurgeProgress> {
        Some(self.0.cluster.get()?.purge(batch))
    }

    /// Purges all caches and waits until the purge is settled. With a disk tier, the purge is on disk by then.
    pub async fn purge(&self, purge: &Purge) -> PurgeReceipt {
        let Some(mut progress) = self.begin_purge(purge.clone().into()) else { return self.purge_alone(&purge.clone().into()).await };
        progress.settle().await;
        progress.receipt()
    }

    /// Purges on behalf of a CMS, waiting at most [`crate::cluster::ClusterOptions::plugin_wait`].
    pub async fn purge_for_plugin(&self, batch: PurgeBatch) -> PurgeReceipt {
        let Some(cluster) = self.0.cluster.get() else { return self.purge_alone(&batch).await };
        let mut progress = cluster.purge(batch);
        // On a timeout, the receipt shows the progress so far.
        let _ = timeout(cluster.options.plugin_wait, progress.settle()).await;
        progress.receipt()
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
        let response = match table.purge_request(head, client_info) {
            Ok(batch) => {
                let receipt = self.purge_for_plugin(batch).await;
                let mut response = Response::new(body::whole("purged\n".into()));
                let headers = [(header::CONTENT_TYPE, "text/plain"), (header::CACHE_CONTROL, "no-store")];
                response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
                response.headers_mut().extend([receipt.header()]);
                (form == PurgeForm::Purge).then_some(response)?
            }
            Err(refusal) => {
                counter!("isochrone_proxy_purges_refused_total", "status" => refusal.status().as_str().to_owned()).increment(1);
                *refusal
            }
        };
        let mut log = RequestLog::begin(self.0.observer.clone(), began, head, client_info);
        log.set_host(head.headers.get(header::HOST));
        let client = table.client_of(Headers::Map(&head.headers), client_info);
        Some(log.finish_direct(DirectResponse { response, reason: "purge", client, origin: None, rule: None }))
    }
}
