//! I4: the status is one that the origin explains, and the body is whole and right.

use super::{Case, Checked, SETTLE_TIME, require};
use crate::proxy::Form;
use crate::proxy::Invariant::{self, Transparency, WholeBodies};
use crate::proxy::client::Ending;
use crate::proxy::driver::Exchange;
use crate::proxy::origin::Fetch;
use crate::proxy::resource::{Caching, Condition, Kind, SetCookie};
use crate::proxy::setup::Section;

impl Case<'_> {
    /// Whether a fetch failed that this exchange may have waited for.
    pub(super) fn has_origin_failed(&self) -> bool {
        let Exchange { began, ended, .. } = self.exchange;
        let is_recent =
            |fetch: &Fetch| self.setup.form == Form::Sockets || fetch.arrived.time + self.resource.delay + SETTLE_TIME > began.time;
        self.fetches.iter().any(|fetch| fetch.has_failed() && fetch.arrived < *ended && is_recent(fetch))
    }

    pub(super) fn check_status(&self) -> Checked {
        let Exchange { request, response, states, .. } = self.exchange;
        let (status, direct, sent) = (response.status, self.direct_reply().status, &request.head.headers);
        let has_body = matches!(self.resource.kind, Kind::Page | Kind::File | Kind::Ticket);
        let is_explained = match status {
            _ if !request.head.is_read() => status == direct,
            0 | 502 | 503 => self.has_origin_failed(),
            _ if self.resource.kind == Kind::Ticket => self.has_status(direct) || (status, direct) == (206, 200),
            200 => has_body,
            206 => has_body && sent.has("Range"),
            304 => sent.has("If-None-Match") || sent.has("If-Modified-Since"),
            204 => self.resource.kind == Kind::NoContent,
            301 => self.resource.kind == Kind::Redirect,
            _ => states[1].condition == Condition::Withdrawn(status),
        };
        let invariant = if self.resource.kind == Kind::File { WholeBodies } else { Transparency };
        require(is_explained, invariant, || format!("it got status {status}; the origin would have sent {direct}"))
    }

    pub(super) fn check_body(&self) -> Checked {
        let Exchange { request, response, ending, matches, decoded_bytes, states, .. } = self.exchange;
        if !matches!(response.status, 200 | 206) || request.head.method == "HEAD" {
            let is_whole = !matches!(ending, Ending::Broken(_)) || self.has_origin_failed();
            return require(is_whole, Transparency, || "a response without content was cut short".to_owned());
        }
        let length = if response.status == 206 { self.check_range()? } else { self.resource.length };
        require(!matches.is_empty(), WholeBodies, || "the origin never sent these bytes at this position".to_owned())?;
        match ending {
            Ending::Complete => {
                require(*decoded_bytes == length, WholeBodies, || format!("{decoded_bytes} of {length} bytes look complete"))
            }
            Ending::Broken(_) => {
                // Two versions must not be mixed, so a file whose stored slices are out of date may be cut short.
                let has_changed =
                    self.resource.kind == Kind::File && self.source().is_some_and(|fetch| fetch.state.version < states[1].version);
                require(has_changed || self.has_origin_failed(), WholeBodies, || {
                    format!("the download broke after {decoded_bytes} of {length} bytes while the origin was healthy")
                })
            }
            Ending::Left | Ending::Stalled => Ok(()),
        }
    }

    /// Returns the length of the range.
    fn check_range(&self) -> Result<usize, (Invariant, String)> {
        let Exchange { request, response, matches, copy, .. } = self.exchange;
        let (requested, got) = (request.head.headers.range(self.resource.length), response.headers.content_range());
        let direct = requested.clone().and_then(|range| self.resource.range_sent(range));
        let range = got.filter(|(_, total)| *total == self.resource.length).map(|(range, _)| range);
        require(range.is_some() && (range == requested || range == direct), WholeBodies, || format!("it requested bytes {requested:?}"))?;
        let is_same_version = matches.is_empty() || matches.iter().any(|content| content.version == copy.version);
        require(is_same_version || !request.head.headers.has("If-Range"), WholeBodies, || "it resumed with another version".to_owned())?;
        Ok(range.map_or(0, |range| range.len()))
    }

    /// The stored page covers for a failing origin. Only the client whose refresh is first cut short may see that.
    pub(super) fn check_stale_if_error(&self) -> Checked {
        let Exchange { response, ending, states, .. } = self.exchange;
        let is_covered = self.resource.caching == Caching::StaleIfError
            && self.resource.set_cookie == SetCookie::Never
            && self.resource.section != Section::Fixed;
        if !is_covered || (response.status == 200 && *ending == Ending::Complete) || self.stored_by().is_none() {
            return Ok(());
        }
        let is_known = match states[0].condition {
            Condition::Unavailable | Condition::Restarting => true,
            Condition::Dying => {
                self.setup.form == Form::Simulated && self.earlier().any(|other| self.is_same_request_as(other) && other.states == *states)
            }
            Condition::Healthy | Condition::Withdrawn(_) => false,
        };
        require(!is_known, WholeBodies, || "the origin is failing, and stale-if-error was not applied".to_owned())
    }
}
