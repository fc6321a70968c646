//! I1 and I2: who may see a response, and until when.

use super::{Case, Checked, require};
use crate::proxy::Invariant;
use crate::proxy::Invariant::{CompleteKey, Isolation};
use crate::proxy::content::{Audience, Content};
use crate::proxy::driver::Exchange;
use crate::proxy::origin::Fetch;
use crate::proxy::resource::{Caching, Condition, Login};
use crate::proxy::setup::{DENIED, Section};
use crate::proxy::workload::Action;

impl Case<'_> {
    pub(super) fn check_refusal(&self) -> Checked {
        let status = self.exchange.response.status;
        // A client that breaks its upload may lose the response.
        let is_refused = (400..500).contains(&status) || (status == 0 && self.exchange.action == Action::BrokenPost);
        let is_closed_by_apply = self.resource.section == Section::Shop && self.exchange.request.head.target.starts_with("/shop");
        let invariant = if self.exchange.profile.address == DENIED {
            Invariant::AccessControl
        } else if is_closed_by_apply {
            Invariant::Independence
        } else {
            Isolation
        };
        require(is_refused && self.own_fetches().next().is_none(), invariant, || {
            "the rules forbid this request, but it was served".to_owned()
        })
    }

    /// The origin is told the truth about the client, and nothing about other clients.
    pub(super) fn check_upstream_identity(&self) -> Checked {
        for Fetch { request, connection_login, .. } in self.own_fetches() {
            let is_own_login =
                connection_login.as_deref().is_none_or(|login| self.exchange.direct.headers.get("Authorization") == Some(login));
            require(is_own_login, Isolation, || format!("it was sent over a connection that is signed in as {connection_login:?}"))?;
            let has_override = request.headers.has("X-Original-URL") || request.headers.has("X-Rewrite-URL");
            require(!has_override, Isolation, || "a path-override header reached the origin".to_owned())?;
            let client = request.headers.get("X-Forwarded-For").and_then(|chain| chain.split(',').next());
            require(client == self.exchange.direct.headers.get("X-Forwarded-For"), Isolation, || {
                format!("the origin takes the client for {client:?}")
            })?;
        }
        Ok(())
    }

    pub(super) fn check_header_sharing(&self) -> Checked {
        let headers = &self.exchange.response.headers;
        if let Some(source) = self.source().filter(|source| !source.is_for(self.exchange)) {
            require(source.resource == self.resource.id, CompleteKey, || "it got the response for another URL".to_owned())?;
            let shared = self.may_share(source);
            shared.map_err(|(invariant, why)| (invariant, format!("it got the headers of fetch {}, {why}", source.id)))?;
        }
        let own = format!("visit={}", self.exchange.request.id);
        for cookie in headers.all("Set-Cookie").filter(|cookie| cookie.trim_start_matches("__Host-").split(';').next() != Some(&own)) {
            let mut setters = self.fetches.iter().filter(|fetch| fetch.reply.headers.get("Set-Cookie") == Some(cookie));
            let is_shared = !self.setup.strips_set_cookie() && setters.any(|fetch| self.may_share(fetch).is_ok());
            require(is_shared, Isolation, || format!("it got another client's cookie {cookie}"))?;
        }
        let leaves_site = headers.get("Location").is_some_and(|location| location.starts_with("//"));
        require(!leaves_site, Isolation, || "a rewritten Location leaves the site".to_owned())
    }

    /// The body is the client's own, or comes from a fetch that may be shared with it.
    pub(super) fn check_body_sharing(&self) -> Checked {
        if !matches!(self.exchange.response.status, 200 | 206) || self.exchange.decoded_bytes == 0 {
            return Ok(());
        }
        let mut verdict = Ok(());
        for fetch in self.fetches.iter().filter(|fetch| fetch.reply.status != 304 && fetch.arrived < self.exchange.ended) {
            let Some(content) = fetch.reply.content.as_ref().filter(|content| self.exchange.matches.contains(content)) else { continue };
            // Bytes that are the same for both clients tell nothing about the other one.
            let is_own = content.audience == self.audience() && (fetch.is_for(self.exchange) || !self.is_uncacheable());
            match self.may_share(fetch) {
                Err((invariant, why)) if !is_own => {
                    verdict = Err((invariant, format!("it got the body of fetch {} ({content}), {why}", fetch.id)))
                }
                _ => return Ok(()),
            }
        }
        verdict
    }

    /// A response without a lifetime is served only if the origin has sent or confirmed it for this request.
    pub(super) fn check_confirmation(&self) -> Checked {
        let lacks_lifetime = match self.resource.caching {
            _ if self.resource.section == Section::Fixed => false,
            Caching::NoCacheControl => !self.resource.sends_last_modified && !self.setup.has_default_ttl(),
            caching => matches!(caching, Caching::NoCache | Caching::Expired),
        };
        let is_served = matches!(self.exchange.response.status, 200 | 206 | 304);
        let is_confirmed = self.own_fetches().any(|fetch| fetch.reply.status < 400 && fetch.arrived < self.exchange.ended);
        require(!lacks_lifetime || !is_served || is_confirmed, Isolation, || {
            "it got an unconfirmed response that has no lifetime".to_owned()
        })
    }

    fn audience(&self) -> Audience {
        self.resource.audience(&self.exchange.direct)
    }

    /// Whether the origin or the configuration allows giving this client the response to another request.
    fn may_share(&self, fetch: &Fetch) -> Checked {
        let forbid = |is_forbidden: bool, invariant, why: &str| require(!is_forbidden, invariant, || why.to_owned());
        let (theirs, own) = (self.resource.audience(&fetch.request), self.audience());
        forbid(theirs.scheme != own.scheme, CompleteKey, "which was made for another scheme")?;
        forbid(theirs.query != own.query, CompleteKey, "which was made for another query")?;
        forbid(theirs.is_beta != own.is_beta, CompleteKey, "which was made under another rule")?;
        forbid(self.bypasses(self.exchange), Isolation, "although this request must bypass the cache")?;
        let cause = fetch.cause.and_then(|id| self.history.exchanges.get(id));
        forbid(cause.is_some_and(|cause| self.bypasses(cause)), Isolation, "whose request had to bypass the cache")?;
        forbid(self.is_private(&fetch.reply), Isolation, "which is private")?;
        let sets_cookie = fetch.reply.headers.has("Set-Cookie") && fetch.reply.status != 304 && !self.setup.strips_set_cookie();
        forbid(self.setup.is_safe && sets_cookie, Isolation, "which sets a cookie")?;
        if theirs == own {
            return Ok(());
        }
        forbid(self.resource.sends_vary, Isolation, "which varies by a header that differs")?;
        let is_keyed = self.setup.keys_by_session() && self.resource.login == Login::Cookie(self.setup.session_cookie());
        forbid(is_keyed && theirs.user != own.user, CompleteKey, "whose request had another key cookie")?;
        let is_public = self.resource.caching == Caching::PrivateWithSurrogate;
        forbid(fetch.request.headers.has("Authorization") && !is_public, Isolation, "whose request had credentials")?;
        let has_lifetime = fetch.reply.has_lifetime
            || self.resource.section == Section::Fixed
            || (self.setup.has_default_ttl() && self.resource.caching == Caching::NoCacheControl);
        let is_anonymous = !fetch.request.has_identity() && theirs.user == own.user;
        forbid(self.setup.is_safe && !has_lifetime && !is_anonymous, Isolation, "which has no explicit lifetime")
    }

    /// The newest version that the response can be.
    fn version(&self) -> Option<u32> {
        let version = |content: &Content| content.version;
        match self.exchange.response.status {
            304 => Some(self.exchange.copy.version),
            200 | 206 if self.exchange.decoded_bytes > 0 => self.exchange.matches.iter().map(version).max(),
            _ => self.source()?.reply.content.as_ref().map(version),
        }
    }

    /// The version below which an exchange removed the entries for this URL.
    fn invalidated_by(&self, other: &Exchange) -> Option<u32> {
        let is_same_url = other.request.head.query() == self.exchange.request.head.query();
        let has_arrived = other.request.daemon == self.exchange.request.daemon || self.has_settled(other.ended);
        match (&other.action, other.response.status) {
            (Action::Purge, 200) if is_same_url && !other.is_forbidden => Some(other.states[0].version),
            (Action::Post | Action::Put | Action::Delete, 204) if is_same_url && has_arrived => Some(other.states[1].version),
            _ => None,
        }
    }

    pub(super) fn check_version(&self) -> Checked {
        let Some(version) = self.version() else { return Ok(()) };
        let current = self.exchange.states[0].version;
        require(version >= current || !self.is_uncacheable(), Isolation, || {
            format!("it got version {version} of an uncacheable response")
        })?;
        let missed = self.earlier().find(|other| self.invalidated_by(other).is_some_and(|oldest| version < oldest));
        missed.map_or(Ok(()), |other| Err((CompleteKey, format!("it got version {version}, which was invalidated by {}", other.request))))
    }

    /// A refresh that finds the page withdrawn ends its stale window.
    pub(super) fn check_withdrawal(&self) -> Checked {
        let Condition::Withdrawn(status) = self.exchange.states[0].condition else { return Ok(()) };
        // A miss that skips the home refreshes nothing, and the home's entry stays fresh.
        let leaves_fresh_entry = |cause: &Exchange| {
            let is_miss = cause.response.headers.get("Cache-Status").is_some_and(|status| status.contains("fwd=uri-miss"));
            let is_older = self.source().is_some_and(|source| source.arrived < cause.ended);
            is_miss && is_older && self.resource.caching == Caching::Long
        };
        let is_refresh = |fetch: &&&Fetch| {
            let mut causes = self.earlier().filter(|other| fetch.is_for(other) && !leaves_fresh_entry(other));
            fetch.reply.status == status && self.has_settled(fetch.arrived) && causes.any(|cause| self.is_same_request_as(cause))
        };
        let refresh = self.fetches.iter().find(is_refresh).filter(|_| self.exchange.response.status != status);
        refresh.map_or(Ok(()), |fetch| Err((Isolation, format!("it got a page that fetch {} had found withdrawn", fetch.id))))
    }
}
