//! Builders for test requests and responses.

use std::time::Duration;

use http::{HeaderMap, HeaderName, Method, StatusCode, Uri};
use isochrone_freshness::{
    Candidate, Choice, FreshnessOptions, NotStored, OriginErrorKind, RequestView, ResponseView, StandIn, Stored, choose, selecting_fields,
    stand_in, stored_fields, storing,
};
use isochrone_ident::WallMicros;

/// Thu, 01 Jan 2026 00:00:00 GMT, when every response is received.
pub(crate) const START: WallMicros = WallMicros(1_767_225_600_000_000);

/// That many seconds after the start.
pub(crate) fn at(seconds: u64) -> WallMicros {
    START.plus_millis(seconds * 1000)
}

pub(crate) const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Parses headers from `name: value` lines separated by `|`.
pub(crate) fn fields(lines: &str) -> HeaderMap {
    let mut fields = HeaderMap::new();
    for line in lines.split('|').filter(|line| !line.trim().is_empty()) {
        let (name, value) = line.split_once(':').unwrap();
        fields.append(name.trim().parse::<HeaderName>().unwrap(), value.trim().as_bytes().try_into().unwrap());
    }
    fields
}

/// One request to the origin and its response.
#[derive(Debug, Clone)]
pub(crate) struct Exchange {
    pub(crate) method: Method,
    pub(crate) target: Uri,
    pub(crate) request: HeaderMap,
    pub(crate) status: StatusCode,
    pub(crate) response: HeaderMap,
    pub(crate) received: WallMicros,
    pub(crate) options: FreshnessOptions,
}

/// A plain GET with a 200 response that has these headers, under the `rfc9111` profile.
pub(crate) fn get_with(response: &str) -> Exchange {
    Exchange {
        method: Method::GET,
        target: "http://site.example/folder/page?q=1".parse().unwrap(),
        request: HeaderMap::new(),
        status: StatusCode::OK,
        response: fields(response),
        received: START,
        options: FreshnessOptions::rfc9111(),
    }
}

impl Exchange {
    pub(crate) fn with_request(self, request: &str) -> Self {
        Self { request: fields(request), ..self }
    }

    pub(crate) fn by(self, method: &str) -> Self {
        Self { method: method.parse().unwrap(), ..self }
    }

    pub(crate) fn status(self, status: u16) -> Self {
        Self { status: StatusCode::from_u16(status).unwrap(), ..self }
    }

    pub(crate) fn received(self, received: WallMicros) -> Self {
        Self { received, ..self }
    }

    pub(crate) fn with(mut self, change: impl FnOnce(&mut FreshnessOptions)) -> Self {
        change(&mut self.options);
        self
    }

    pub(crate) fn asked(&self) -> RequestView<'_> {
        RequestView { method: &self.method, target: &self.target, fields: &self.request }
    }

    pub(crate) fn answered(&self) -> ResponseView<'_> {
        ResponseView { status: self.status, fields: &self.response, requested: self.received, received: self.received }
    }

    pub(crate) fn stored(&self) -> Result<Stored, NotStored> {
        storing(&self.asked(), &self.answered(), &self.options)
    }

    /// The stored response. Panics with the reason if it is not storable.
    pub(crate) fn object(&self) -> Object {
        let stored = self.stored().unwrap();
        let asked_fields = selecting_fields(&self.request, &stored.vary);
        Object { asked_fields, fields: stored_fields(&self.answered(), &self.options), stored }
    }

    /// What a request gets `after` seconds later, if only this response is stored.
    pub(crate) fn choice(&self, after: u64, request: &str) -> Choice {
        let (object, request) = (self.object(), fields(request));
        choose(
            &RequestView { method: &Method::GET, target: &self.target, fields: &request },
            &[object.candidate()],
            at(after),
            &self.options,
        )
    }

    pub(crate) fn is_reused(&self, after: u64, request: &str) -> bool {
        self.stored().is_ok() && matches!(self.choice(after, request), Choice::Reuse { refresh: false, .. })
    }

    /// What is served if the origin fails `after` seconds later.
    pub(crate) fn stand_in(&self, after: u64, request: &str, accident: OriginErrorKind) -> Option<StandIn> {
        let (object, request) = (self.object(), fields(request));
        let asked = RequestView { method: &Method::GET, target: &self.target, fields: &request };
        stand_in(&asked, &[object.candidate()], accident, at(after), &self.options)
    }
}

/// A stored response.
#[derive(Debug, Clone)]
pub(crate) struct Object {
    pub(crate) asked_fields: HeaderMap,
    pub(crate) fields: HeaderMap,
    pub(crate) stored: Stored,
}

impl Object {
    pub(crate) fn candidate(&self) -> Candidate<'_> {
        Candidate { asked_fields: &self.asked_fields, fields: &self.fields, stored: &self.stored }
    }
}
