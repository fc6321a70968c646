//! Which cookies of a cacheable request are in the cache key, and which the origin gets.

use std::sync::LazyLock;

use http::header::{COOKIE, SET_COOKIE};
use http::{HeaderMap, HeaderValue};
use isochrone_config::RouteSettings;

use super::pattern::{AnyOf, expand_group};
use super::visible_headers::cookie_name;

/// What `@analytics` stands for: cookies that the scripts of analytics and advertising services set, and that no server reads. Consent
/// cookies are not listed, because servers do read them.
const ANALYTICS: &[&str] = &[
    "_ga",
    "_ga_*",
    "_gid",
    "_gat*",
    "_gac_*",
    "_gcl_*",
    "_dc_gtm_*",
    "__utm*",
    "__gads",
    "__gpi",
    "__eoi",
    "_fbp",
    "_fbc",
    "_uet*",
    "_clck",
    "_clsk",
    "_hj*",
    "_pk_*",
    "_pin_unauth",
    "_ttp",
    "_tt_enable_cookie",
    "_scid",
    "_rdt_uuid",
    "_ym_*",
    "__qca",
    "__hs*",
    "_mkto_trk",
    "ajs_*",
];

/// A route's `key.cookies`, `key.other_cookies` and `key.drop_cookies`.
#[derive(Debug, Clone)]
pub(super) struct CookieRecipe {
    /// `None`: no cookie is in the key, and the origin says with `Vary` whether they matter.
    keyed: Option<AnyOf>,
    /// Whether the origin gets the cookies that are neither in the key nor dropped.
    forwards_others: bool,
    dropped: AnyOf,
}

impl CookieRecipe {
    /// Invalid patterns are reported to `report` and left out.
    pub(super) fn new(route: &RouteSettings, report: &mut impl FnMut(String)) -> Self {
        let spec = &route.key;
        Self {
            keyed: spec.cookies.as_ref().map(|names| AnyOf::new(names, report)),
            forwards_others: spec.cookies.is_none() || route.forward_cookies == Some(true),
            dropped: AnyOf::new(&expand_group(route.drop_cookies.as_deref().unwrap_or_default(), "@analytics", ANALYTICS), report),
        }
    }

    /// Whether cookies pass unchanged, and are not in the key.
    pub(super) fn is_transparent(&self) -> bool {
        self.keyed.is_none() && self.dropped.is_empty()
    }

    pub(super) fn adds_parts(&self) -> bool {
        self.keyed.as_ref().is_some_and(|names| !names.is_empty())
    }

    /// Whether the key determines the origin's `Cookie` header.
    pub(super) const fn is_fully_keyed(&self) -> bool {
        !self.forwards_others
    }

    /// Whether the origin gets this `name=value`.
    pub(super) fn forwards(&self, cookie: &[u8]) -> bool {
        self.is_keyed(cookie) || self.forwards_others && !self.dropped.matches(cookie_name(cookie))
    }

    fn is_keyed(&self, cookie: &[u8]) -> bool {
        let name = cookie_name(cookie).trim_ascii();
        self.keyed.as_ref().is_some_and(|names| names.matches(name)) && !self.dropped.matches(name)
    }

    /// The cookies in the key, sorted and joined.
    pub(super) fn key_part<'a>(&self, cookies: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
        if !self.adds_parts() {
            return Vec::new();
        }
        let mut kept: Vec<&[u8]> = cookies.filter(|cookie| self.is_keyed(cookie)).collect();
        // An origin that gets the client's order picks among cookies of one name by that order.
        kept.sort_by_key(|cookie| if self.forwards_others { cookie_name(cookie) } else { cookie });
        kept.join(&b"; "[..])
    }

    /// Removes the cookies that the origin does not get.
    pub(super) fn reduce(&self, headers: &mut HeaderMap) {
        let kept = match self.forwards_others {
            true if cookies(headers).all(|cookie| self.forwards(cookie)) => return,
            true => cookies(headers).filter(|cookie| self.forwards(cookie)).collect::<Vec<_>>().join(&b"; "[..]),
            false => self.key_part(cookies(headers)),
        };
        headers.remove(COOKIE);
        headers.extend(HeaderValue::from_bytes(&kept).ok().filter(|kept| !kept.is_empty()).map(|kept| (COOKIE, kept)));
    }

    /// Whether a response sets a cookie of the key to another value than the request had. The origin then derived the response from a
    /// cookie outside the key, such as a session, and it belongs under another key (I1).
    pub(super) fn changes_key(&self, request: &HeaderMap, response: &HeaderMap) -> bool {
        let changes = |line: &HeaderValue| {
            let mut parts = line.as_bytes().split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
            let set = parts.next().unwrap_or_default();
            let is_deleted = set.ends_with(b"=") && set.len() == cookie_name(set).len() + 1 || parts.any(is_zero_max_age);
            let sent = cookies(request).find(|cookie| cookie_name(cookie) == cookie_name(set));
            self.is_keyed(set) && sent != (!is_deleted).then_some(set)
        };
        self.forwards_others && response.get_all(SET_COOKIE).iter().any(changes)
    }
}

/// Whether a request has a cookie that a server may read.
pub(super) fn has_application_cookie(headers: &HeaderMap) -> bool {
    static FOR_SCRIPTS: LazyLock<AnyOf> = LazyLock::new(|| AnyOf::new(ANALYTICS, &mut drop));
    cookies(headers).any(|cookie| !FOR_SCRIPTS.matches(cookie_name(cookie)))
}

fn is_zero_max_age(attribute: &[u8]) -> bool {
    attribute.eq_ignore_ascii_case(b"max-age=0")
}

fn cookies(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let all = headers.get_all(COOKIE).into_iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    all.map(<[u8]>::trim_ascii).filter(|cookie| !cookie.is_empty())
}
