//! Fetches a fragment. It passes the same phases as a request of the client, with the client's address, cookies and credentials.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt};
use http::header::{AUTHORIZATION, CONTENT_ENCODING, COOKIE, HOST};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Request, Response, Uri};
use isochrone_freshness::resolve_reference;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tokio::time::timeout;

use super::assembly::{Assembly, DecodedBody};
use super::error::{EsiCause, EsiError};
use super::parser::IncludeTag;
use super::{EsiRequest, Template};
use crate::body::{self, ResponseBody};
use crate::cache::Reservation;
use crate::client_info::{ClientInfo, NoInterim};
use crate::http1::HeaderCase;
use crate::pipeline::auth::SignedPage;
use crate::pipeline::context::is_condition_or_range;
use crate::pipeline::phases::{Requester, Unassembled};
use crate::pipeline::{Proxy, VerifiedConnection};

/// How deeply includes may be nested. Varnish has the same default.
pub(super) const DEPTH_MAX: usize = 5;
/// A fragment is buffered up to this size, with its own includes, so that `alt` can still replace it. The rest is streamed.
pub(super) const FRAGMENT_BYTES_MAX: usize = 8 << 20;
/// This much of a fragment is buffered even when the memory budget is used up.
const UNCOUNTED_BYTES_MAX: usize = 32 << 10;

/// The body of a fragment, in pieces.
pub(super) type Fragment = BoxStream<'static, Result<Bytes, EsiError>>;

/// What a browser escapes in a URL, besides non-ASCII characters.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');

/// Fetches the fragments of one template.
pub(super) struct Includer {
    proxy: Proxy,
    pub(super) request: EsiRequest,
    /// The URLs from the page down to this template.
    chain: Vec<Uri>,
    /// The includes of the whole page so far.
    count: Arc<AtomicUsize>,
    /// From the page's own route.
    includes_max: usize,
}

impl Includer {
    pub(super) fn for_page(proxy: Proxy, request: EsiRequest) -> Self {
        Self {
            proxy,
            chain: vec![request.routed.target.clone()],
            includes_max: request.settings.includes_max,
            request,
            count: Arc::default(),
        }
    }

    pub(super) fn count_include(&self) -> Result<(), EsiCause> {
        if self.count.fetch_add(1, Ordering::Relaxed) < self.includes_max { Ok(()) } else { Err(EsiCause::Count(self.includes_max)) }
    }

    /// Logs that a part of the page is left out. With `esi.strict`, it returns the error instead.
    pub(super) fn tolerate(&self, error: EsiError) -> Result<(), EsiError> {
        if self.request.settings.is_strict {
            return Err(error);
        }
        self.log_skipped(&error);
        Ok(())
    }

    /// What replaces a tag: `src`, else `alt`, else nothing if the tag or the settings allow that.
    pub(super) fn include(self: Arc<Self>, tag: IncludeTag) -> BoxFuture<'static, Result<Fragment, EsiError>> {
        Box::pin(async move {
            let mut result = self.fetch_in_time(&tag.src).await;
            if let Some(alt) = &tag.alt
                && result.as_ref().inspect_err(|error| self.log_skipped(error)).is_err()
            {
                result = self.fetch_in_time(alt).await;
            }
            match result {
                Err(error) if tag.is_optional || !self.request.settings.is_strict => {
                    self.log_skipped(&error);
                    Ok(stream::empty().boxed())
                }
                result => result,
            }
        })
    }

    fn log_skipped(&self, error: &EsiError) {
        crate::account::log_skipped_include(&self.chain[0], &error.to_string());
    }

    async fn fetch_in_time(&self, url: &str) -> Result<Fragment, EsiError> {
        let limit = self.request.settings.timeout;
        timeout(limit, Box::pin(self.fetch(url)))
            .await
            .unwrap_or_else(|_| Err(EsiCause::Timeout(limit).into()))
            .map_err(|error| error.at(url))
    }

    async fn fetch(&self, url: &str) -> Result<Fragment, EsiError> {
        let (url, head) = self.request_for(url)?;
        let client_info = ClientInfo { interim: Arc::new(NoInterim), ..self.request.client_info.clone() };
        let fragment = match Box::pin(self.proxy.0.serve(head, body::empty(), client_info, Requester::Include)).await {
            Unassembled::Response(response) => {
                let (body, encoding) = successful(response)?;
                DecodedBody::new(body, encoding).into_stream()
            }
            Unassembled::Template(template) => {
                let Template { request, served: (response, status), log } = *template;
                let (body, encoding) = successful(log.finish(response, status))?;
                let chain = self.chain.iter().cloned().chain([url]).collect();
                let nested = Self {
                    proxy: self.proxy.clone(),
                    request: *request,
                    chain,
                    count: self.count.clone(),
                    includes_max: self.includes_max,
                };
                Assembly::new(Arc::new(nested), body, encoding).into_stream()
            }
        };
        self.buffer(fragment).await
    }

    /// Reads a fragment ahead, as far as there is memory for it.
    async fn buffer(&self, mut fragment: Fragment) -> Result<Fragment, EsiError> {
        let mut buffer = FragmentBuffer { bytes: Vec::new(), memory: None };
        while let Some(piece) = fragment.next().await {
            let piece = piece?;
            let is_too_large = buffer.bytes.len() + piece.len() > FRAGMENT_BYTES_MAX;
            if is_too_large && self.request.settings.is_strict {
                return Err(EsiCause::Size.into());
            }
            if is_too_large || !buffer.try_push(&piece, &self.proxy.0.storage.cache) {
                return Ok(stream::iter([Ok(Bytes::from_owner(buffer)), Ok(piece)]).chain(fragment).boxed());
            }
        }
        Ok(stream::iter([Ok(Bytes::from_owner(buffer))]).boxed())
    }

    /// The absolute URL of an include, and the request for it. Its scheme is the client's: Magento writes `http://` on every site.
    fn request_for(&self, reference: &str) -> Result<(Uri, Parts), EsiCause> {
        let (base, sent) = (&self.request.routed.target, &self.request.sent);
        let url = resolve_reference(base, utf8_percent_encode(reference, ESCAPED).to_string().as_bytes()).ok_or(EsiCause::Url)?;
        let host = url.host().filter(|_| matches!(url.scheme_str(), Some("http" | "https"))).ok_or(EsiCause::Url)?;
        let is_same_host = base.host().is_some_and(|own| own.eq_ignore_ascii_case(host));
        // Another site may have a more specific name than this one's wildcard.
        let table = self.proxy.table();
        let is_same_site = || table.origin_of(&host.to_ascii_lowercase()).is_some_and(|site| site.name == self.request.routed.origin.name);
        if !(is_same_host || self.request.routed.is_own_host(host) && is_same_site()) {
            return Err(EsiCause::OtherSite);
        }
        if self.chain.iter().any(|earlier| earlier.host() == url.host() && earlier.path_and_query() == url.path_and_query()) {
            return Err(EsiCause::Loop);
        }
        if self.chain.len() > DEPTH_MAX {
            return Err(EsiCause::Depth);
        }
        let target = url.path_and_query().map_or("/", |target| target.as_str());
        let (mut head, ()) = Request::get(target).version(sent.version).body(()).map_err(|_| EsiCause::Url)?.into_parts();
        let is_passed = |name: &HeaderName| !is_about_the_page(name) && (is_same_host || name != COOKIE && name != AUTHORIZATION);
        for (name, value) in sent.headers.iter().filter(|(name, _)| is_passed(name)) {
            head.headers.append(name, value.clone());
        }
        let authority = if is_same_host { base.authority() } else { url.authority() }.ok_or(EsiCause::Url)?;
        head.headers.insert(HOST, HeaderValue::from_str(authority.as_str()).map_err(|_| EsiCause::Url)?);
        sent.extensions.get::<HeaderCase>().inspect(|case| drop(head.extensions.insert((*case).clone())));
        sent.extensions.get::<VerifiedConnection>().inspect(|connection| drop(head.extensions.insert((*connection).clone())));
        let own_signature = self.request.routed.access().filter(|rule| rule.signs_urls()).map(|rule| SignedPage(rule.id));
        if is_same_host && let Some(signed) = own_signature.or_else(|| sent.extensions.get().copied()) {
            head.extensions.insert(signed);
        }
        Ok((url, head))
    }
}

/// Whether a request header concerns only the page's own request or response.
fn is_about_the_page(name: &HeaderName) -> bool {
    const NAMES: [&str; 12] = [
        "accept-encoding",
        "cache-control",
        "pragma",
        "expect",
        "upgrade",
        "transfer-encoding",
        "content-length",
        "content-type",
        "content-encoding",
        "x-http-method-override",
        "x-http-method",
        "x-method-override",
    ];
    NAMES.contains(&name.as_str()) || is_condition_or_range(name)
}

/// The body and content encoding of a 2xx response. Its other headers are dropped, `Set-Cookie` among them.
fn successful(response: Response<ResponseBody>) -> Result<(ResponseBody, Option<HeaderValue>), EsiCause> {
    let (mut head, body) = response.into_parts();
    if head.status.is_success() { Ok((body, head.headers.remove(CONTENT_ENCODING))) } else { Err(EsiCause::Status(head.status.as_u16())) }
}

/// A fragment's bytes, counted against the memory budget until the client has them (I6).
struct FragmentBuffer {
    bytes: Vec<u8>,
    memory: Option<Reservation>,
}

impl FragmentBuffer {
    /// Returns `false` if there is no memory for the piece.
    fn try_push(&mut self, piece: &[u8], cache: &crate::cache::Cache) -> bool {
        let length = self.bytes.len() + piece.len();
        let capacity = length.next_power_of_two();
        self.memory = self.memory.take().or_else(|| cache.reserve(0));
        let is_counted = self.memory.as_mut().is_some_and(|memory| memory.resize(capacity as u64));
        if !is_counted && length > UNCOUNTED_BYTES_MAX {
            return false;
        }
        self.bytes.reserve_exact(capacity - self.bytes.len());
        self.bytes.extend_from_slice(piece);
        true
    }
}

impl AsRef<[u8]> for FragmentBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
