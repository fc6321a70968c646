//! `isochrone why --fetch`: sends one GET to the origin and explains what the store phase would do with the response.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Uri};
use http_body_util::BodyExt;
use hyper::body::Body;
use isochrone_freshness::{NotStored, Stored, lifetime_source, storing};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use super::cache_status::ttl;
use super::context::FetchContext;
use super::delivery::is_event_stream;
use super::esi::declares_esi;
use super::fetch::UpstreamResponse;
use super::reasons::explain_not_stored;
use super::store::{new_entry, storable};
use super::tail::shown_tries;
use super::{Proxy, local_client, why};
use crate::body;
use crate::cache::take_tags;
use crate::client_info::NoInterim;
use crate::message::SendOnce;
use crate::redaction::Redactor;
use crate::route::Prepared;

/// How much of the body is searched for ESI tags, and for how long it is read.
const BODY_BYTES_MAX: usize = 1 << 20;
const BODY_WAIT: Duration = Duration::from_secs(5);

/// The start of a response body.
struct BodySample {
    bytes: Vec<u8>,
    /// `whole`, `broken`, or `unread` if there is more.
    end: &'static str,
}

/// Why a response is not stored.
struct Obstacle {
    /// As in `Cache-Status`.
    reason: &'static str,
    why: String,
    change: &'static str,
}

impl Proxy {
    /// Sends the request that a miss for this URL and these headers would send, and explains the response. It goes straight to the origin,
    /// is not retried, and leaves the cache as it is. The result has `error` if there is no response.
    pub fn why_fetch<'a>(&'a self, target: &'a Uri, headers: &'a HeaderMap) -> BoxFuture<'a, Value> {
        Box::pin(async move {
            let prepared = why::get(target, headers).map(|head| self.table().prepare(head, &local_client(target)));
            let request = match prepared {
                Some(Prepared::Errand(request)) if request.fixed_response().is_none() => request,
                _ => return json!({ "error": "the proxy responds to this request itself, so nothing was sent to the origin" }),
            };
            let context = FetchContext::for_client(request, Arc::new(NoInterim));
            let (request, mut head) = (&context.request, context.upstream_get(HeaderMap::new()));
            let redactor = Redactor::new(&request.origin, request.rule);
            let request_headers = redactor.request_headers(&head.headers);
            head.extensions.insert(SendOnce);
            let sent = self.0.fetcher.send(request, Request::from_parts(head, body::empty()), context.sending_without_interim());
            let mut response = match Box::pin(sent).await {
                Ok(response) => response,
                Err(failure) => {
                    return json!({ "error": redactor.text(&failure.error.to_string()), "tries": shown_tries(&failure.tries, &redactor) });
                }
            };
            let length = response.body.size_hint().exact();
            let sample = BodySample::read(&mut response).await;
            let mut report = json!({
                "status": response.head.status.as_u16(),
                "bytes": length.or((sample.end == "whole").then_some(sample.bytes.len() as u64)),
                "tries": shown_tries(&response.tries, &redactor),
                "request_headers": request_headers,
                "response_headers": redactor.response_headers(&response.head.headers),
                "tags": redactor.response_headers(&tag_headers(&response.head.headers)),
            });
            let mut changes = Vec::new();
            match decide(&context, headers, &response, length, &sample) {
                Ok(stored) => {
                    let stored = new_entry(&context, stored, &response, self.0.storage.checkpoint()).stored;
                    describe_entry(&context, &response, &stored, &mut report);
                    changes.extend(entry_advice(&context, &response, &stored));
                }
                Err(Obstacle { reason, why, change }) => {
                    (report["storable"], report["reason"], report["why"]) = (false.into(), reason.into(), why.into());
                    changes.push(change);
                }
            }
            let (esi, change) = describe_esi(&context, &response.head.headers, &sample);
            changes.extend(change);
            (report["esi"], report["changes"]) = (esi.into(), changes.into());
            report
        })
    }
}

impl BodySample {
    async fn read(response: &mut UpstreamResponse) -> Self {
        let (mut bytes, deadline) = (Vec::new(), Instant::now() + BODY_WAIT);
        let end = loop {
            if bytes.len() >= BODY_BYTES_MAX || is_event_stream(&response.head.headers) {
                break "unread";
            }
            match timeout_at(deadline, response.body.frame()).await {
                Ok(Some(Ok(frame))) => bytes.extend_from_slice(&frame.into_data().unwrap_or_default()),
                Ok(Some(Err(_))) => break "broken",
                Ok(None) => break "whole",
                Err(_) => break "unread",
            }
        };
        Self { bytes, end }
    }
}

fn decide(
    context: &FetchContext,
    sent: &HeaderMap,
    response: &UpstreamResponse,
    length: Option<u64>,
    sample: &BodySample,
) -> Result<Stored, Obstacle> {
    let (request, head) = (&context.request, &response.head);
    if let Some(why) = request.bypass_reason(sent) {
        return Err(Obstacle { reason: "bypass", why, change: "nothing, unless this request should share responses with other clients" });
    }
    let reason = match storable(context, &response.response_view(), length.or(Some(sample.bytes.len() as u64))) {
        Ok(_) if sample.end == "broken" => NotStored::Truncated,
        Ok(stored) => return Ok(stored),
        Err(reason) => reason,
    };
    if let Ok(stored) = storing(&context.whole_request_view(), &response.response_view(), context.options())
        && let Some(name) = request.unknown_header(&stored.vary)
        && reason == NotStored::NoFreshness
    {
        return Err(Obstacle {
            reason: reason.as_str(),
            why: format!("the response has no explicit lifetime, and the request header `{name}` may name a user"),
            change: "have the origin send a lifetime, set `cache.default_ttl`, or list the header in `request.remove` or `key.headers`",
        });
    }
    let is_by_route = request.check_storing(head.status, &head.headers) == Err(reason);
    let by_route = request.storing_obstacle(head.status, &head.headers).filter(|_| is_by_route);
    let by_stream = (reason == NotStored::Rule).then_some(("the response is a stream of server-sent events", "nothing"));
    let (why, change) = by_route.or(by_stream).or_else(|| explain_not_stored(reason.as_str())).unwrap_or_default();
    Err(Obstacle { reason: reason.as_str(), why: why.to_owned(), change })
}

fn describe_entry(context: &FetchContext, response: &UpstreamResponse, stored: &Stored, report: &mut Value) {
    report["storable"] = true.into();
    report["ttl_s"] = ttl(stored, response.received).into();
    report["age_s"] = stored.initial_age.as_secs().into();
    report["lifetime_source"] = lifetime_source(&context.whole_request_view(), &response.response_view(), context.options()).into();
    report["always_revalidated"] = (stored.must_validate || !stored.is_fresh(response.received) && !has_stale_window(stored)).into();
    report["vary"] = stored.vary.iter().map(HeaderName::as_str).collect();
    report["stale"] = json!({
        "while_revalidate_s": stored.stale_while_revalidate.as_secs(),
        "if_error_s": stored.stale_if_error.as_secs(),
        "on_disconnect_s": stored.stale_on_disconnect.as_secs(),
    });
}

fn has_stale_window(stored: &Stored) -> bool {
    !stored.stale_while_revalidate.is_zero()
}

/// What keeps a storable response from being a hit for most clients.
fn entry_advice(context: &FetchContext, response: &UpstreamResponse, stored: &Stored) -> impl Iterator<Item = &'static str> + use<> {
    let varies_by = |name: &str| stored.vary.iter().any(|vary| vary == name) && !context.request.is_reduced_by_key(name);
    let options = context.options();
    let ignores_windows = stored.never_stale && !has_stale_window(stored) && !options.stale_while_revalidate.is_zero();
    let advice = [
        (
            stored.must_validate || !stored.is_fresh(response.received),
            "it is never fresh; have the origin send `Cache-Control: max-age` without `no-cache`, or set `cache.ttl`",
        ),
        (varies_by("cookie"), "`Vary: Cookie` makes a variant for each set of cookies; name those that matter in `key.cookies`"),
        (varies_by("user-agent"), "`Vary: User-Agent` makes a variant for each browser version; set `key.device = true`"),
        (
            ignores_windows,
            "`s-maxage` and `must-revalidate` turn the `stale.*` settings off; for `s-maxage`, set `stale.despite_s_maxage = true`",
        ),
        (context.request.policy.min_uses > 1, "it is stored only after `cache.min_uses` requests; lower that to store it at once"),
    ];
    advice.into_iter().filter_map(|(applies, text)| applies.then_some(text))
}

/// The headers from which the cache takes tags.
fn tag_headers(headers: &HeaderMap) -> HeaderMap {
    let mut others = headers.clone();
    take_tags(&mut others);
    headers.iter().filter(|(name, _)| !others.contains_key(*name)).map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Whether the response is an ESI template, and what to change.
fn describe_esi(context: &FetchContext, headers: &HeaderMap, sample: &BodySample) -> (Option<String>, Option<&'static str>) {
    const TAG: &[u8] = b"<esi:include";
    let includes = sample.bytes.windows(TAG.len()).filter(|window| *window == TAG).count();
    let (is_declared, content_type) = (declares_esi(headers), headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes));
    let (text, change) = match context.request.esi() {
        Some(esi) if esi.applies_to(is_declared, content_type) && headers.contains_key(CONTENT_ENCODING) => ("processed".to_owned(), None),
        Some(esi) if esi.applies_to(is_declared, content_type) => (format!("processed; includes: {includes}"), None),
        _ if includes == 0 && !is_declared => return (None, None),
        Some(_) => (
            "not processed: the response has ESI tags but does not declare them".to_owned(),
            Some("have the origin send `Surrogate-Control: content=\"ESI/1.0\"`, or set `esi = \"always\"`"),
        ),
        None if is_declared => ("not processed: ESI is off".to_owned(), Some("set `esi = \"on\"`")),
        None => ("not processed: ESI is off".to_owned(), Some("set `esi = \"always\"`, if the ESI tags come from the application")),
    };
    (Some(text), change)
}
