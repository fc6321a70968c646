//! H2, I3 and I5: what the proxy does for the sake of its cache, it does for the requests that can share a response, and for no others.

use std::time::Duration;

use super::{Case, Checked, require};
use crate::proxy::Form;
use crate::proxy::Invariant::{Independence, Transparency};
use crate::proxy::driver::Exchange;
use crate::proxy::resource::{Caching, Condition, Kind, SetCookie};

/// The manual's three seconds, at the client's daemon and at its home, and the round trips between them.
const WAIT_MAX: Duration = Duration::from_secs(8);

impl Case<'_> {
    pub(super) fn check_long_poll(&self) -> Checked {
        let Exchange { direct, response, began, ended, .. } = self.exchange;
        if self.resource.poll_time.is_none() || self.resource.poll_time_of(direct).is_some() {
            return Ok(());
        }
        require(response.status == 200, Independence, || "it got the failure of another user's long poll".to_owned())?;
        let took = ended.time - began.time;
        require(took <= WAIT_MAX, Independence, || format!("it waited {took:?} for another user's long poll"))
    }

    pub(super) fn check_head(&self) -> Checked {
        let direct = &self.exchange.direct;
        let is_users_head = direct.method == "HEAD" && self.resource.user(direct).is_some() && self.is_uncacheable();
        let is_kept = !is_users_head || self.own_fetches().all(|fetch| fetch.request.method == "HEAD");
        require(is_kept, Transparency, || "a user's HEAD reached the origin as GET".to_owned())
    }

    /// Guests who request a public page at the same moment cause one fetch, whatever the origin has responded before.
    pub(super) fn check_collapsing(&self) -> Checked {
        let Exchange { request, profile, began, states, .. } = self.exchange;
        let resource = self.resource;
        let is_public = resource.kind == Kind::Page && resource.caching == Caching::Long && resource.set_cookie == SetCookie::Never;
        let is_guest = profile.user.is_none() && !self.bypasses(self.exchange);
        let are_alike = self.exchanges.iter().all(|other| other.profile == *profile);
        if self.setup.form != Form::Simulated || !is_public || !is_guest || !are_alike || states[0].condition != Condition::Healthy {
            return Ok(());
        }
        let has_fetched = |exchange: &Exchange| self.fetches.iter().any(|fetch| fetch.is_for(exchange));
        let is_twin = |other: &Exchange| other.request.id != request.id && other.began.time == began.time && self.is_same_request_as(other);
        let is_doubled = has_fetched(self.exchange) && self.exchanges.iter().any(|other| is_twin(other) && has_fetched(other));
        require(!is_doubled, self.transparency(), || "it was not collapsed with the same request of another client".to_owned())
    }
}
