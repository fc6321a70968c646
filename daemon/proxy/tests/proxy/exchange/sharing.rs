//! I1: a response that is stored is not thereby shared.

use isochrone_proxy::front::SimpleRequest;

use crate::rig::memory::Site;
use crate::rig::{Client, respond};

const WINDOWS: &str = "stale = { while_revalidate = '1min', if_error = '1d', despite_s_maxage = true }";
const MODIFIED: &str = "last-modified: Wed, 01 Jan 2025 00:00:00 GMT";

/// An origin that greets the user in `Sso-User`, and confirms every validator.
fn site(settings: &str, headers: &'static str) -> Site {
    Site::configured(settings, move |request| match request.find_header("if-none-match").or(request.find_header("if-modified-since")) {
        Some(_) => respond(304, headers, ""),
        None => respond(200, headers, request.find_header("sso-user").unwrap_or("guest")),
    })
}

#[tokio::test(start_paused = true)]
async fn i1_a_configured_stale_window_is_no_lifetime() {
    for headers in
        ["", "etag: \"1\"", "etag: \"1\"\ncache-control: public, max-age=0", "etag: \"1\"\ncache-control: s-maxage=0", "expires: 0"]
    {
        for more in ["", "profile = 'rfc9111'", "cache.ttl = '0s'"] {
            let site = site(&format!("{WINDOWS}\n{more}"), headers);
            site.get("/").await;
            site.origin.set_down(true);
            for request in ["", "cache-control: max-stale", "cache-control: stale-if-error=60"] {
                assert_eq!(site.fetch("GET", "/", request).await.status, 502, "{headers} {more} {request}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn i1_users_of_an_unknown_header_share_nothing_without_a_lifetime() {
    for headers in ["", "etag: \"1\"", MODIFIED] {
        let site = site(WINDOWS, headers);
        for user in ["ann", "bob", "guest", "ann", "guest"] {
            let header = if user == "guest" { String::new() } else { format!("sso-user: {user}") };
            assert_eq!(site.fetch("GET", "/", &header).await.text(), user, "{headers}");
        }
        let request = SimpleRequest { fields: &[httparse::Header { name: "SSO-User", value: b"ann" }], ..super::fast_path::PLAIN };
        assert!(site.fast_path(&request).is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn what_the_origin_or_the_settings_allow_stays_shared() {
    for (settings, response, request) in [
        ("", MODIFIED, "user-agent: Firefox\nsec-fetch-mode: navigate\nx-request-id: 7"),
        ("request.set.x-secret = 'a'\nkey.headers = 'sso-user'", MODIFIED, "sso-user: ann"),
        ("cache.default_ttl = '1min'", MODIFIED, "sso-user: ann"),
        ("", "cache-control: max-age=60", "sso-user: ann"),
        ("", "cache-control: max-age=0, stale-if-error=60", "sso-user: ann"),
    ] {
        let site = site(settings, response);
        site.fetch("GET", "/", request).await;
        site.origin.set_down(true);
        assert_eq!(site.fetch("GET", "/", request).await.status, 200, "{settings} {response}");
    }
}

#[tokio::test(start_paused = true)]
async fn i1_no_setting_opens_a_personal_response_to_outer_caches() {
    let public = "response.set = { Cache-Control = 'public, max-age=60', CDN-Cache-Control = 'max-age=60' }";
    for (settings, response, request, expected) in [
        (public, "cache-control: private", "", "private, max-age=60"),
        (public, "set-cookie: id=1", "", "private, max-age=60"),
        (public, "", "authorization: Bearer a", "private, max-age=60"),
        ("cache.browser_ttl = '1min'", "", "cookie: id=1", "private, max-age=60"),
        ("response.remove = 'Cache-Control'", "cache-control: no-store", "", "private"),
        (public, "", "", "public, max-age=60"),
        (public, "cache-control: max-age=5", "cookie: id=1", "public, max-age=60"),
    ] {
        let got = site(settings, response).fetch("GET", "/", request).await;
        assert_eq!(got.header("cache-control"), expected, "{settings} {response} {request}");
        assert_eq!(got.headers.contains_key("cdn-cache-control"), expected.starts_with("public"));
    }
}
