//! Fill tokens, stale windows and tags: what a client needs to cache the results of its database (rules F1 to F4).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use http::header::CACHE_CONTROL;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use isochrone_command::internal::{CachePut, FillOutcome, FillRelease, FillRequest, FillToken, InvalidFillToken};
use isochrone_command::{Level, Mode, NamespaceView, Refusal, Served, SessionToken, WriteCommand, WriteOp, Written};
use isochrone_http::tag_headers::{implied_tags, listed_tags};
use isochrone_ident::{Key, Namespace};
use isochrone_listener::auth::Right;

use super::write::timed_out;
use super::{Api, RoutedRequest, empty, within};
use crate::body::ResponseBody;
use crate::headers::{self, ISOCHRONE_FILL, TTL_MAX};
use crate::path::QueryParameters;
use crate::problem::{ApiProblem, Kind};

/// The `fill` and `wait` of a `GET`.
#[derive(Debug, Clone, Copy)]
pub(super) struct FillTimes {
    fill_time: Duration,
    wait: Duration,
}

/// What a `PUT` has for a cache.
#[derive(Debug, Default)]
pub(super) struct CacheOptions {
    tags: Vec<Bytes>,
    stale_window: Duration,
    token: Option<FillToken>,
}

impl CacheOptions {
    /// Tags and stale windows are ignored where they cannot apply, as other unknown headers are.
    pub(super) fn of(headers: &HeaderMap, ns: &Namespace, view: &NamespaceView, ttl: Option<Duration>) -> Result<Self, ApiProblem> {
        let mut options = Self { token: fill_token(headers, ns, view)?, ..Self::default() };
        if view.evictable {
            options.tags = tags(headers)?;
        }
        if let (Mode::Eventual, Some(ttl)) = (view.mode, ttl) {
            let longest = view.ttl_max.unwrap_or(TTL_MAX).min(TTL_MAX);
            options.stale_window = headers::stale_window(headers)?.min(longest.saturating_sub(ttl));
        }
        Ok(options)
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.tags.is_empty() && self.stale_window.is_zero() && self.token.is_none()
    }
}

fn tags(headers: &HeaderMap) -> Result<Vec<Bytes>, ApiProblem> {
    let tags = BTreeSet::from_iter(listed_tags(headers).map(Bytes::copy_from_slice).chain(implied_tags(headers).map(Bytes::from)));
    if tags.len() > CachePut::TAGS_MAX {
        return Err(ApiProblem::malformed(format!(
            "a value may have at most {} tags, and this one has {}",
            CachePut::TAGS_MAX,
            tags.len()
        )));
    }
    Ok(tags.into_iter().collect())
}

/// Parses `Isochrone-Fill`.
pub(super) fn fill_token(headers: &HeaderMap, ns: &Namespace, view: &NamespaceView) -> Result<Option<FillToken>, ApiProblem> {
    let Some(text) = headers::text(headers, &ISOCHRONE_FILL)? else { return Ok(None) };
    check_eventual(ns, view)?;
    text.trim().parse().map(Some).map_err(|error: InvalidFillToken| ApiProblem::malformed(error.to_string()))
}

fn check_eventual(ns: &Namespace, view: &NamespaceView) -> Result<(), ApiProblem> {
    if view.mode == Mode::Eventual {
        return Ok(());
    }
    Err(Refusal::WrongMode { ns: ns.clone(), asked: "a fill token".into(), allowed_by: "mode = \"eventual\"".into() }.into())
}

/// Parses a query parameter that is a duration up to `max`. A bare `0` needs no unit.
pub(super) fn duration_parameter(query: &QueryParameters, name: &str, max: Duration) -> Result<Option<Duration>, ApiProblem> {
    let Some(text) = query.text(name)? else { return Ok(None) };
    let duration = if text == "0" { Some(Duration::ZERO) } else { headers::duration(text) };
    duration.filter(|duration| *duration <= max).map(Some).ok_or_else(|| {
        let max = max.as_secs();
        let text = text.escape_debug();
        ApiProblem::malformed(format!("`{name}` must be a number and a unit, such as `5s` or `500ms`, and at most {max}s, not `{text}`"))
    })
}

/// Marks the response to a read that has asked to fill.
pub(super) fn put_fill_headers(response: &mut Response<ResponseBody>, token: Option<FillToken>) {
    if token.is_some() || response.status() == StatusCode::NOT_FOUND {
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    if let Some(token) = token {
        response.headers_mut().insert(ISOCHRONE_FILL, headers::value(|out| out.extend_from_slice(token.to_string().as_bytes())));
    }
}

impl Api {
    /// `None` if the read does not ask to fill.
    pub(super) fn fill_times(&self, request: &RoutedRequest, ns: &Namespace, level: Level) -> Result<Option<FillTimes>, ApiProblem> {
        let wait = duration_parameter(&request.query, "wait", FillRequest::WAIT_MAX)?;
        let fill_time = match request.query.text("fill")? {
            None | Some("false") if wait.is_some() => {
                return Err(ApiProblem::malformed("`wait` needs `fill`, such as `?fill=10s&wait=2s`"));
            }
            None | Some("false") => return Ok(None),
            Some("" | "true" | "1") => FillRequest::FILL_TIME_DEFAULT,
            Some(_) => duration_parameter(&request.query, "fill", FillRequest::FILL_TIME_MAX)?.unwrap_or_default(),
        };
        if fill_time.is_zero() {
            return Err(ApiProblem::malformed("`fill` is the time that the client needs to fill the key, and must be at least 1ms"));
        }
        // A token makes other clients wait.
        check_eventual(ns, &self.authorize(&request.identity, Right::Write, ns)?)?;
        if level != Level::Local {
            return Err(ApiProblem::malformed("a read with `fill` is always local; remove `consistency`"));
        }
        // By default a client waits long enough to take over from one that has died, or to get its successor's value.
        Ok(Some(FillTimes { fill_time, wait: wait.unwrap_or(FillRequest::WAIT_MAX.min(2 * fill_time)) }))
    }

    /// Completes a read that has asked to fill. Waiting clients do not count towards `http.max_requests`, because they have their own limit.
    pub(super) async fn fill(
        &self,
        ns: Namespace,
        key: Key,
        times: FillTimes,
        served: Served,
    ) -> Result<(Served, Option<FillToken>), ApiProblem> {
        if served.object.as_ref().is_some_and(|object| object.expires_at.is_none_or(|at| self.now() < at)) {
            return Ok((served, None));
        }
        let session = served.receipt.session.clone().and_then(|text| SessionToken::new(text).ok());
        let FillTimes { fill_time, wait } = times;
        let request = FillRequest { ns, key, session, fill_time, wait, has_stale_value: served.object.is_some() };
        Ok(match within(self.deadline() + wait, self.0.backend.request_fill(request), Refusal::DeadlineBefore).await? {
            FillOutcome::Token(token) => (served, Some(token)),
            FillOutcome::Value(mut value) => {
                value.receipt.session = value.receipt.session.or(served.receipt.session);
                (value, None)
            }
            FillOutcome::Neither => (served, None),
        })
    }

    pub(super) async fn put_cached(&self, mut write: WriteCommand, options: CacheOptions) -> Result<Written, ApiProblem> {
        let CacheOptions { tags, stale_window, token } = options;
        if let WriteOp::Put { ttl: Some(ttl), .. } = &mut write.op {
            *ttl += stale_window;
        }
        let deadline = write.deadline;
        let written =
            self.run_limited(deadline, self.0.backend.put_cached(CachePut { write, tags, stale_window, token }), timed_out()).await?;
        written.ok_or_else(|| {
            Kind::FillLost.because("the key has changed since the miss, or the token has expired or was used; nothing was stored")
        })
    }

    /// A `DELETE` with a token gives the token back, and leaves the key as it is.
    pub(super) async fn release_fill(&self, ns: Namespace, key: Key, token: FillToken) -> Result<Response<ResponseBody>, ApiProblem> {
        let deadline = self.deadline();
        self.run_limited(deadline, self.0.backend.release_fill(FillRelease { ns, key, token, deadline }), timed_out()).await?;
        Ok(empty(StatusCode::NO_CONTENT, HeaderMap::new()))
    }
}
