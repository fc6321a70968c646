//! The headers of `request.set` and `response.set` that have placeholders.

use http::{HeaderMap, HeaderName, HeaderValue};
use isochrone_config::internal::Placeholder;

use super::client_headers::HeaderSink;
use super::request_id::RequestId;
use super::template::{TemplatePiece, TemplateSetting, TemplateValues, placeholders_in};

/// Headers whose values differ between requests.
#[derive(Debug)]
pub(super) struct HeaderTemplates(Vec<(HeaderName, Vec<TemplatePiece>)>);

impl HeaderTemplates {
    /// Takes the values with placeholders out of `changes`, which then removes those headers.
    pub(super) fn take_from(changes: &mut [(HeaderName, Option<HeaderValue>)], setting: TemplateSetting, groups: usize) -> Self {
        let mut templates = Vec::new();
        for (name, value) in changes {
            let Some(written) = value.take() else { continue };
            let pieces = setting.parse(&String::from_utf8_lossy(written.as_bytes()), groups);
            match &pieces[..] {
                [TemplatePiece::Text(text)] => *value = HeaderValue::from_bytes(text.as_bytes()).ok(),
                _ => templates.push((name.clone(), pieces)),
            }
        }
        Self(templates)
    }

    pub(super) fn placeholders(&self) -> impl Iterator<Item = Placeholder> {
        self.0.iter().flat_map(|(_, pieces)| placeholders_in(pieces))
    }

    pub(super) fn expand(&self, values: TemplateValues<'_>) -> Vec<ExpandedHeader> {
        let expand = |(name, pieces): &(HeaderName, Vec<TemplatePiece>)| {
            let mut parts = Vec::new();
            for run in pieces.split(|piece| *piece == TemplatePiece::Value(Placeholder::CacheStatus)) {
                let mut part = String::new();
                for piece in run {
                    match piece {
                        TemplatePiece::Text(text) => part.push_str(text),
                        TemplatePiece::Value(placeholder) => values.append(*placeholder, &mut part),
                    }
                }
                parts.push(part);
            }
            ExpandedHeader { name: name.clone(), parts, is_request_id: pieces[..] == [TemplatePiece::Value(Placeholder::RequestId)] }
        };
        self.0.iter().map(expand).collect()
    }
}

/// A header with the values of one request.
pub(super) struct ExpandedHeader {
    name: HeaderName,
    /// The text before, between and after each `{cache_status}`.
    parts: Vec<String>,
    is_request_id: bool,
}

impl ExpandedHeader {
    /// A header whose value is empty is left out, as in nginx.
    fn add_to(&self, headers: &mut impl HeaderSink, cache_status: &str) {
        let value = self.parts.join(cache_status);
        if !value.trim_ascii().is_empty() {
            headers.add(&self.name, value.trim_ascii().as_bytes());
        }
    }
}

/// Omits the value, which may have credentials.
impl std::fmt::Debug for ExpandedHeader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.name.fmt(f)
    }
}

/// A route's header templates, expanded for one request.
#[derive(Debug)]
pub(crate) struct ExpandedHeaders {
    pub(super) request: Vec<ExpandedHeader>,
    pub(super) response: Vec<ExpandedHeader>,
    pub(super) request_id: Option<RequestId>,
}

impl ExpandedHeaders {
    pub(super) fn add_to_request(&self, headers: &mut HeaderMap) {
        for header in &self.request {
            header.add_to(headers, "");
        }
    }

    /// Origins often repeat the header with the request id. In a cached response, that would be another client's (I2).
    pub(super) fn replace_echoed_id(&self, response: &mut impl HeaderSink) {
        for header in self.request.iter().filter(|header| header.is_request_id) {
            if response.joined(header.name.as_str()).is_some() {
                response.remove_where(&|name| name.eq_ignore_ascii_case(header.name.as_ref()));
                header.add_to(response, "");
            }
        }
    }

    pub(super) fn add_to_response(&self, response: &mut impl HeaderSink, cache_status: &str) {
        for header in &self.response {
            header.add_to(response, cache_status);
        }
    }
}
