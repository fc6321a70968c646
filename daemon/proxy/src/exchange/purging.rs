//! Purges: applied here at once, and then by every other cache.

use http::request::Parts;
use http::{HeaderName, HeaderValue, Response, header};
use metrics::counter;
use tokio::time::timeout;

use super::Proxy;
use super::cached::NotedAnswer;
use super::notes::AnswerNotes;
use super::outcome::AnsweredBy;
use crate::body;
use crate::cache::{Purge, PurgeBatch, PurgeEpoch};
use crate::cluster::{PurgeProgress, PurgeReceipt};
use crate::route::PurgeForm;
use crate::visitor::Visitor;

impl PurgeReceipt {
    /// The field that tells a CMS the purge's number, and how many regions have applied it.
    #[must_use]
    pub fn field(&self) -> (HeaderName, HeaderValue) {
        let lacking = self.regions.iter().filter(|region| !region.is_applied()).count();
        let all = self.regions.len().max(1);
        let text = format!("epoch={}; regions={}/{all}", self.epoch.0, all - lacking);
        (HeaderName::from_static("isochrone-purge"), HeaderValue::try_from(text).expect("digits and signs"))
    }
}

impl Proxy {
    /// Applies a purge here and sends it to all other caches. `None` before [`Proxy::join`]; nothing is purged then.
    #[must_use]
    pub fn begin_purge(&self, batch: PurgeBatch) -> Option<PurgeProgress> {
        Some(self.0.cluster.get()?.purge(batch))
    }

    /// Purges in all caches, and waits until that is settled. Where answers outlive the process, so does the purge.
    pub async fn purge(&self, purge: &Purge) -> PurgeReceipt {
        let Some(mut progress) = self.begin_purge(purge.clone().into()) else { return self.purge_alone(&purge.clone().into()).await };
        progress.settle().await;
        progress.receipt()
    }

    /// The same for a CMS, which waits no longer than [`crate::cluster::ClusterOptions::plugin_wait`].
    pub async fn purge_for_plugin(&self, batch: PurgeBatch) -> PurgeReceipt {
        let Some(cluster) = self.0.cluster.get() else { return self.purge_alone(&batch).await };
        let mut progress = cluster.purge(batch);
        // The receipt tells how far it came.
        let _ = timeout(cluster.options.plugin_wait, progress.settle()).await;
        progress.receipt()
    }

    async fn purge_alone(&self, batch: &PurgeBatch) -> PurgeReceipt {
        let epoch = self.0.cache.purge_numbered(batch, PurgeEpoch::default(), (self.0.wall)()).epoch;
        self.0.cache.purges_kept().await;
        PurgeReceipt { epoch, is_settled: true, regions: Vec::new() }
    }

    /// Whether a request asks for a purge, in any of the forms that plugins use.
    #[must_use]
    pub fn is_purge(&self, head: &Parts, visitor: &Visitor) -> bool {
        self.0.table.load().purge_form(head, visitor).is_some()
    }

    /// Answers a purge request, which never goes to an origin. `None`: it was a refresh, and goes on as a GET.
    pub(super) async fn answer_purge(&self, form: PurgeForm, head: &Parts, visitor: &Visitor) -> Option<NotedAnswer> {
        let notes = AnswerNotes { detail: Some("purge"), ..AnswerNotes::of(AnsweredBy::Daemon) };
        let batch = match self.0.table.load().purge_request(head, visitor) {
            Ok(batch) => batch,
            Err(refusal) => {
                counter!("isochrone_proxy_purges_refused_total", "status" => refusal.status().as_str().to_owned()).increment(1);
                return Some((*refusal, notes));
            }
        };
        let receipt = self.purge_for_plugin(batch).await;
        let mut response = Response::new(body::whole("purged\n".into()));
        let fields = [(header::CONTENT_TYPE, "text/plain"), (header::CACHE_CONTROL, "no-store")];
        response.headers_mut().extend(fields.map(|(name, value)| (name, HeaderValue::from_static(value))));
        response.headers_mut().extend([receipt.field()]);
        (form == PurgeForm::Purge).then_some((response, notes))
    }
}
