//! Requests that bypass the cache: other methods than GET and HEAD, routes without caching, and upgrades.

use std::sync::{Arc, OnceLock};

use http::{Method, Request, Response, StatusCode, Uri};
use http_body_util::BodyExt;
use hyper::body::Body;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use isochrone_freshness::{ForwardReason, asker_fields, invalidated, storing};
use tokio::io::copy_bidirectional;

use super::Pipeline;
use super::cache_status::CacheStatus;
use super::context::FetchContext;
use super::failure::OriginFailure;
use super::fetch::{FetchResult, UpstreamResponse};
use super::outcome::CacheResult;
use super::phases::Served;
use super::respond::{Source, origin_failed};
use super::storage::Checkpoint;
use super::upload::{LimitedUpload, UploadFailure};
use crate::body::RequestBody;
use crate::client_info::{ClientInfo, UpgradeEnd};
use crate::route::{RoutedRequest, Upgrade};

impl Pipeline {
    /// Streams a request to the origin, and its response back.
    pub(super) async fn pass(&self, mut request: Box<RoutedRequest>, body: RequestBody, client_info: &ClientInfo) -> Served {
        if request.body_bytes_max().is_some_and(|limit| declared_length(&request, &body) > limit) {
            return UploadFailure::TooLarge.respond(&request);
        }
        if let Some(response) = request.fixed_response() {
            return (response, CacheStatus { detail: Some("rule"), ..CacheStatus::of(CacheResult::Daemon) });
        }
        let status =
            CacheStatus::forwarded(CacheResult::Bypass, if request.uses_cache { ForwardReason::Method } else { ForwardReason::Bypass });
        let client_end = request.head.extensions.remove::<UpgradeEnd>();
        let context = FetchContext::for_client(request, client_info.interim.clone());
        let before = self.storage.checkpoint();
        let upload_error = (!body.is_end_stream()).then(Arc::<OnceLock<UploadFailure>>::default);

        let unfinished = UnfinishedRequest { pipeline: self, request: &context.request };
        let result = self.send_with_body(&context, body, upload_error.clone()).await;
        std::mem::forget(unfinished);

        let mut response = match (result, upload_error.as_deref().and_then(OnceLock::get)) {
            (Ok(response), _) => response,
            (Err(_), Some(failure)) => return failure.respond(&context.request),
            (Err(failure), None) => {
                return origin_failed(
                    &context.request,
                    &OriginFailure::NoResponse(failure.error),
                    CacheStatus { tries: failure.tries, ..status },
                );
            }
        };
        if response.head.status == StatusCode::SWITCHING_PROTOCOLS
            && let (Some(client), Some(origin)) = (client_end, response.head.extensions.remove::<OnUpgrade>())
        {
            tokio::spawn(tunnel(client, origin));
        }
        let was_purged = self.storage.cache.epoch() != before.epoch;
        for url in invalidated(&context.request_view(), &response.response_view()) {
            self.invalidate_url(&context.request, &url);
        }
        // The request's own invalidation is not one that its response could have missed.
        let now = self.storage.checkpoint();
        let since = if was_purged { Checkpoint { epoch: before.epoch, ..now } } else { now };
        Box::pin(self.respond_to_pass(&context, response, since, status)).await
    }

    /// Sends the request. The error of its body, if any, is put into `error`.
    async fn send_with_body(&self, context: &FetchContext, body: RequestBody, error: Option<Arc<OnceLock<UploadFailure>>>) -> FetchResult {
        let request = &context.request;
        if body.is_end_stream() && request.upgrade == Upgrade::None {
            return self.fetcher.send_as_sent(context).await;
        }
        let mut head = request.head.clone();
        head.headers.remove(http::header::ACCEPT_ENCODING);
        head.headers.extend(request.client_accept_encoding().map(|value| (http::header::ACCEPT_ENCODING, value.clone())));
        let bytes_left = request.body_bytes_max().unwrap_or(u64::MAX);
        let body = LimitedUpload { body, bytes_left, failure: error.unwrap_or_default() }.boxed_unsync();
        Box::pin(self.fetcher.send(request, Request::from_parts(head, body), context.sending())).await
    }

    /// Passes the response on. One to a POST is also stored if it says that a GET would get the same (RFC 9110 section 9.3.3).
    async fn respond_to_pass(
        &self,
        context: &Arc<FetchContext>,
        response: UpstreamResponse,
        since: Checkpoint,
        status: CacheStatus,
    ) -> Served {
        let request = &context.request;
        let may_be_stored = request.uses_cache
            && request.head.method == Method::POST
            && request.check_storing(response.head.status, &response.head.headers).is_ok();
        // It may be in an encoding of this client's choice.
        let is_encoded = request.policy.is_compressed && response.head.headers.contains_key(http::header::CONTENT_ENCODING);
        let stored = (may_be_stored && !is_encoded).then(|| storing(&context.request_view(), &response.response_view(), context.options()));
        let Some(stored) = stored.and_then(Result::ok).filter(|stored| context.is_shared(&response.head.headers, stored)) else {
            let status = CacheStatus { tries: response.tries, ..status };
            return self.responder.respond_uncached(context, Response::from_parts(response.head, response.body), status);
        };
        if !request.key.is_plain() {
            self.storage.keyed_urls.insert(request.key.url_hash());
        }
        let own_headers = asker_fields(&response.response_view(), context.options());
        let status = CacheStatus { result: CacheResult::Miss, own_headers, tries: response.tries.clone(), ..status };
        let (fill, reader) = self.misses.start_fill(context, stored, response, since, None, false);
        let served = self.responder.respond(context, Source::Fill(fill, Some(reader)), status.clone()).await;
        served.unwrap_or_else(|| origin_failed(request, &OriginFailure::Status(StatusCode::BAD_GATEWAY), status))
    }

    /// Invalidates a URL that an unsafe request has changed (RFC 9111 section 4.4).
    fn invalidate_url(&self, request: &RoutedRequest, url: &Uri) {
        if *url == request.target {
            self.invalidate_everywhere(request);
        } else if let Some(other) = self.route_own(url) {
            self.invalidate_everywhere(&other);
        }
    }
}

/// The length that a request announces for its body, or zero.
fn declared_length(request: &RoutedRequest, body: &RequestBody) -> u64 {
    let header = request.head.headers.get(http::header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    header.unwrap_or_else(|| body.size_hint().lower())
}

/// A request that the origin may be working on. If its client leaves, an unsafe one may still take effect, and no response would say so.
struct UnfinishedRequest<'a> {
    pipeline: &'a Pipeline,
    request: &'a RoutedRequest,
}

impl Drop for UnfinishedRequest<'_> {
    fn drop(&mut self) {
        if !self.request.head.method.is_safe() {
            self.pipeline.invalidate_everywhere(self.request);
        }
    }
}

/// Joins both ends of an upgraded connection until one closes. It has no timeout, because a WebSocket may be idle for hours.
async fn tunnel(client: UpgradeEnd, origin: OnUpgrade) {
    let (client, origin) = tokio::join!(client, origin);
    if let (Ok(mut client), Ok(origin)) = (client, origin) {
        // An error on either side ends the tunnel, and there is no caller to report it to.
        drop(copy_bidirectional(&mut client, &mut TokioIo::new(origin)).await);
    }
}
