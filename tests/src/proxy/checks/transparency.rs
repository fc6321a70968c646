//! I3 and I7: the origin gets the client's request once, and the client gets the origin's response.

use super::{Case, Checked, require};
use crate::proxy::Invariant::Transparency;
use crate::proxy::client::Ending;
use crate::proxy::driver::Exchange;
use crate::proxy::message::{FETCH_ID, REQUEST_ID, Upload};
use crate::proxy::origin::{Fetch, REASON};
use crate::proxy::resource::{Kind, NON_ASCII_VALUE, Ranges, Resource};
use crate::proxy::setup::CAMPAIGN;

/// According to the manual, a shorter response that has no copy yet is not compressed.
const COMPRESSED_BYTES_MIN: usize = 1_400;

impl Case<'_> {
    pub(super) fn check_upstream_requests(&self) -> Checked {
        let Exchange { request, direct, response, .. } = self.exchange;
        // A rule that changes the path may change its spelling too, and one that changes the query escapes raw characters.
        let is_escaped = direct.query() != request.head.query() && direct.path().contains(['<', '>', '`', '"']);
        let is_rewritten = direct.path() != request.head.path() || is_escaped;
        for Fetch { request: seen, upload, .. } in self.own_fetches() {
            let is_same_target = if is_rewritten { seen.query() == direct.query() } else { seen.target == direct.target };
            require(is_same_target, Transparency, || format!("the origin got the target {} instead of {}", seen.target, direct.target))?;
            let is_same_upload =
                upload == request.upload.sent() && (request.upload != Upload::None || !seen.headers.has("Transfer-Encoding"));
            require(is_same_upload, Transparency, || "the origin got another request body".to_owned())?;
            let keeps_case = response.reason.is_none() || seen.headers.has_spelling(REQUEST_ID);
            require(keeps_case, self.transparency(), || "a request header name lost its case".to_owned())?;
        }
        // A private 304 confirms nothing about a shared entry, so the manual lists a retry without conditions.
        let is_retried = |fetch: &Fetch| fetch.reply.status == 304 && self.is_private(&fetch.reply) && fetch.request.has_identity();
        // It also lists one after a 206 that lacks a part of the requested range.
        let lacks_range = |fetch: &Fetch| fetch.reply.status == 206 && matches!(self.resource.ranges, Ranges::Earlier | Ranges::Shortened);
        let retries =
            usize::from(self.own_fetches().next().is_some_and(|fetch| is_retried(fetch) && !self.is_uncacheable() || lacks_range(fetch)));
        let (count, may_be_sliced) = (self.own_fetches().count(), self.resource.kind == Kind::File && !self.is_uncacheable());
        // A background refresh can fail after the exchange has ended.
        let has_failed = self.has_origin_failed() || self.own_fetches().any(Fetch::has_failed);
        require(count <= 1 + retries || may_be_sliced || has_failed, self.transparency(), || format!("it caused {count} upstream requests"))
    }

    pub(super) fn check_https_redirect(&self) -> Checked {
        let Exchange { request, response, .. } = self.exchange;
        let expected = format!("https://{}{}", request.host(), request.head.target);
        let is_exact = response.status == 308 && response.headers.get("Location") == Some(&expected);
        require(is_exact, Transparency, || format!("it was not redirected to {expected} with its method"))
    }

    pub(super) fn check_headers(&self) -> Checked {
        let Exchange { request, response, direct, ending, wire_bytes, .. } = self.exchange;
        let (headers, status) = (&response.headers, response.status);
        let lengths: Vec<&str> = headers.all("Content-Length").collect();
        let has_body = request.head.method != "HEAD" && status != 304 && *ending == Ending::Complete;
        let is_framed = match lengths[..] {
            [] => true,
            [length] => !headers.has("Transfer-Encoding") && (!has_body || length == wire_bytes.to_string()),
            _ => false,
        };
        require(is_framed, Transparency, || format!("Content-Length is {lengths:?} for a body of {wire_bytes} bytes"))?;
        let is_accepted = headers.get("Content-Encoding").is_none_or(|coding| request.head.headers.lists("Accept-Encoding", coding));
        require(is_accepted, Transparency, || "the client does not accept this encoding".to_owned())?;
        if !matches!(status, 200 | 206 | 301) {
            return Ok(());
        }
        let Some(source) = self.source() else { return Err((self.transparency(), format!("{FETCH_ID} is missing"))) };
        if status == 301 {
            let is_rewritten = direct.path() != request.head.path();
            // A marketing parameter that the origin did not get is carried over to the redirect's target.
            let was_dropped = request.head.query().contains(CAMPAIGN) && !source.request.query().contains(CAMPAIGN);
            let carried = if was_dropped { format!("&{CAMPAIGN}") } else { String::new() };
            let is_same = is_rewritten || headers.get("Location") == Some(&format!("{}{carried}", Resource::location(direct)));
            return require(is_same, self.transparency(), || "Location has changed".to_owned());
        }
        let note = headers.get("X-Note").map(|note| note.split_whitespace().collect::<Vec<_>>().join(" "));
        require(note.as_deref() == Some(NON_ASCII_VALUE), self.transparency(), || format!("X-Note is {note:?}"))?;
        let Some(reason) = &response.reason else { return Ok(()) };
        require(headers.has_spelling("X-Note"), self.transparency(), || "a response header name lost its case".to_owned())?;
        let is_relayed = source.is_for(self.exchange) && source.reply.status == status;
        require(!is_relayed || reason == REASON, self.transparency(), || format!("the reason phrase is {reason:?}"))
    }

    /// A response that was fetched for this client alone is what the client would have got directly.
    pub(super) fn check_pass_through(&self) -> Checked {
        let Exchange { response, .. } = self.exchange;
        let Some(fetch) = self.source().filter(|fetch| fetch.is_for(self.exchange) && !fetch.has_failed()) else { return Ok(()) };
        let may_be_stripped = self.setup.strips_set_cookie() && !self.is_private(&fetch.reply) && !self.bypasses(self.exchange);
        let cookie = fetch.reply.headers.get("Set-Cookie").filter(|_| !may_be_stripped);
        require(cookie.is_none() || cookie == response.headers.get("Set-Cookie"), self.transparency(), || {
            "its cookie was lost or changed".to_owned()
        })?;
        let has_hints = self.resource.sends_early_hints && fetch.reply.status == 200;
        require(!has_hints || response.early_hints != Some(0), self.transparency(), || "it lost its 103 response".to_owned())?;
        let direct = self.direct_reply();
        if !self.is_private(&fetch.reply) && !self.bypasses(self.exchange) {
            return Ok(());
        }
        // The manual allows a 200 for a range if the length of the body cannot be found by reading 1 MiB ahead.
        let lacks_length = !fetch.request.headers.has("Range") && !response.headers.has("Content-Length");
        let is_unmeasured = direct.status == 206 && lacks_length && (self.resource.length > 1 << 20 || self.setup.has_memory_pressure);
        let is_served = !matches!(direct.status, 206 | 304) || self.has_status(direct.status) || is_unmeasured;
        require(is_served, Transparency, || format!("it got {}; the origin would have sent {}", response.status, direct.status))
    }

    /// A download that has the file to itself reads the origin's first response to its end, because the link may work only once.
    pub(super) fn check_response_is_used(&self) -> Checked {
        let is_alone = self.exchanges.iter().filter(|other| other.began < self.exchange.ended).count() == 1;
        let got_all = self.own_fetches().next().is_some_and(|fetch| fetch.reply.status == 200 && !fetch.has_failed());
        if !is_alone || !got_all || self.exchange.ending != Ending::Complete || self.exchange.response.status != 200 {
            return Ok(());
        }
        require(self.own_fetches().count() == 1, Transparency, || "the origin's response was dropped and requested again".to_owned())
    }

    /// Cached or not, a response is compressed if the origin would have compressed it.
    pub(super) fn check_compression(&self) -> Checked {
        let Exchange { response, request, .. } = self.exchange;
        let direct = self.direct_reply();
        let is_compressible = direct.headers.has("Content-Encoding") && response.status == 200 && request.head.method == "GET";
        // Without memory for an encoder, I6 comes first.
        let is_optional = self.resource.length < COMPRESSED_BYTES_MIN || self.setup.has_memory_pressure || self.setup.never_compresses();
        let is_compressed = !is_compressible || is_optional || response.headers.has("Content-Encoding");
        require(is_compressed, Transparency, || "it lost the origin's compression".to_owned())
    }
}
