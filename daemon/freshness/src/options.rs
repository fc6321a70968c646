//! What an origin's settings decide about freshness.

use std::time::Duration;

use http::StatusCode;

/// What is done with an answer that has `Set-Cookie`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetCookie {
    /// It is passed on and not stored.
    Pass,
    /// It is stored as it is: pure RFC 9111.
    Store,
    /// It is stored and sent without the field.
    Strip,
}

/// Whether visitors may drive the origin with directives in their requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientDirectives {
    /// RFC 9111 section 5.2.1.
    Honour,
    /// `Cache-Control` and `Pragma` of requests have no effect, `only-if-cached` excepted.
    Ignore,
}

/// The settings of a route that freshness depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FreshnessOptions {
    /// What is done with `Set-Cookie`.
    pub set_cookie: SetCookie,
    /// What requests may ask for.
    pub client_directives: ClientDirectives,
    /// The lifetime of what is no error, counted from receipt. Replaces the one that the origin says, and its `no-cache`; what bars storing holds on.
    pub ttl: Option<Duration>,
    /// The same for single status codes, errors among them. Comes before `ttl`.
    pub ttl_status: Vec<(u16, Duration)>,
    /// The lifetime of what is no error, where the origin says nothing and there is no `Last-Modified` to guess from; zero: none.
    pub default_ttl: Duration,
    /// The longest heuristic lifetime (RFC 9111 section 4.2.2); zero: no heuristic.
    pub heuristic_max: Duration,
    /// Turns on the precautions of the `safe` profile. Requests with `Cookie` or `Authorization` store and reuse only responses with an explicit
    /// lifetime, `private` and `no-store` override `Surrogate-Control`, and a response with malformed directives is not stored.
    pub cookies_bar_heuristics: bool,
    /// Stale answers while one is revalidated, where the origin says nothing.
    pub stale_while_revalidate: Duration,
    /// Stale answers when the origin answers with 5xx, where it says nothing.
    pub stale_if_error: Duration,
    /// Stale answers when the origin cannot be reached (RFC 9111 section 4.2.4), never against its directives.
    pub stale_on_disconnect: Duration,
}

/// Safe for every site: see the fields.
impl Default for FreshnessOptions {
    fn default() -> Self {
        Self {
            set_cookie: SetCookie::Pass,
            client_directives: ClientDirectives::Honour,
            ttl: None,
            ttl_status: Vec::new(),
            default_ttl: Duration::ZERO,
            heuristic_max: Duration::from_secs(3600),
            cookies_bar_heuristics: true,
            stale_while_revalidate: Duration::ZERO,
            stale_if_error: Duration::ZERO,
            stale_on_disconnect: Duration::from_secs(86_400),
        }
    }
}

impl FreshnessOptions {
    /// Whether the precautions of the `safe` profile apply.
    #[must_use]
    pub const fn is_safe(&self) -> bool {
        self.cookies_bar_heuristics
    }

    /// Whether the route's settings give responses with this status a lifetime.
    #[must_use]
    pub fn sets_lifetime(&self, status: StatusCode) -> bool {
        let by_status = self.ttl_status.iter().find(|(code, _)| *code == status.as_u16()).map(|(_, ttl)| *ttl);
        let general = (status.as_u16() < 400).then(|| self.ttl.unwrap_or(self.default_ttl));
        by_status.or(general).is_some_and(|ttl| !ttl.is_zero())
    }

    /// What RFC 9111 allows and nothing more careful: for `profile = "rfc9111"`.
    #[must_use]
    pub fn rfc9111() -> Self {
        Self { set_cookie: SetCookie::Store, cookies_bar_heuristics: false, ..Self::default() }
    }
}
