//! Access control over time and with failing services, CORS, and security headers. `tests/src/proxy/access.rs` has all credentials.

use std::time::Duration;

use isochrone_test_origin::{OriginRequest, Reply, TokenIssuer};
use serde_json::json;
use tokio::time::sleep;

use crate::rig::memory::Site;
use crate::rig::{Client, ClientResponse};

const JWT: &str = "access.jwt = { jwks_url = 'http://id.internal/jwks', issuer = 'id', audience = 'shop' }";

/// An origin whose JWKS has this issuer's key, or fails.
fn with_keys(issuer: Option<u8>) -> impl Fn(&OriginRequest) -> Reply + Send + Sync + 'static {
    move |request| match (request.path(), issuer) {
        ("/jwks", Some(id)) => Reply::page(TokenIssuer::new(id).jwks().to_string()),
        ("/jwks", None) => Reply::status("502 Bad Gateway").body("<html>"),
        _ => Reply::page("secret").header("Cache-Control", "public, max-age=999999, s-maxage=999999"),
    }
}

async fn get_with(site: &Site, issuer: u8, claims: serde_json::Value) -> ClientResponse {
    site.fetch("GET", "/", &format!("authorization: Bearer {}", TokenIssuer::new(issuer).token(claims))).await
}

#[tokio::test(start_paused = true)]
async fn i8_a_token_that_was_accepted_ends_with_its_expiry_and_with_its_key() {
    let (site, short) = (Site::configured(JWT, with_keys(Some(1))), json!({ "exp": 1_767_225_660 }));
    get_with(&site, 1, json!({})).await;
    let hit = get_with(&site, 1, short.clone()).await;
    assert!(hit.cache_status().contains("hit") && hit.header("cache-control") == "private, max-age=999999", "{hit:?}");
    sleep(Duration::from_secs(60)).await;
    let expired = get_with(&site, 1, short).await;
    assert!(expired.status == 401 && expired.header("www-authenticate").contains("the token has expired"), "{expired:?}");
    site.origin.change(with_keys(Some(2)));
    assert_eq!(get_with(&site, 2, json!({})).await.status, 200, "an unknown key id causes a fetch");
    assert_eq!(get_with(&site, 1, json!({})).await.status, 401);
    site.origin.change(with_keys(Some(3)));
    sleep(Duration::from_secs(3600)).await;
    assert_eq!(get_with(&site, 2, json!({})).await.status, 401, "keys are fetched again without such a cause");
    assert_eq!(get_with(&site, 3, json!({})).await.status, 200);
    site.origin.change(|_| Reply::page(r#"{"keys":[]}"#));
    sleep(Duration::from_secs(3600)).await;
    assert_eq!(get_with(&site, 3, json!({})).await.status, 401, "the last key can be withdrawn too");
}

#[tokio::test(start_paused = true)]
async fn the_last_keys_stay_in_use_while_the_issuer_is_down_and_no_client_causes_a_storm() {
    let site = Site::configured(JWT, with_keys(None));
    let unavailable = get_with(&site, 1, json!({})).await;
    assert!(unavailable.status == 503 && unavailable.cache_status().contains("auth-unavailable"), "{unavailable:?}");
    site.origin.change(with_keys(Some(1)));
    sleep(Duration::from_secs(10)).await;
    assert_eq!(get_with(&site, 1, json!({})).await.status, 200);
    site.origin.change(with_keys(None));
    sleep(Duration::from_secs(86_400)).await;
    for number in 0..100 {
        assert_eq!(
            (get_with(&site, 1, json!({ "sub": number })).await.status.as_u16(), get_with(&site, 2, json!({})).await.status.as_u16()),
            (200, 401)
        );
        sleep(Duration::from_millis(250)).await;
    }
    assert_eq!(site.origin.count("/jwks"), 2 + 3, "one fetch in ten seconds");
}

#[tokio::test(start_paused = true)]
async fn i8_tokens_that_lack_a_claim_of_the_cache_key_share_no_entry() {
    let site = Site::configured(&JWT.replace(" }", ", key_claims = 'tenant' }"), with_keys(Some(1)));
    for (claims, fetches) in [
        (json!({ "tenant": "a", "sub": "1" }), 1),
        (json!({ "tenant": "a", "sub": "2" }), 1),
        (json!({ "org": "a" }), 2),
        (json!({ "org": "b" }), 3),
        (json!({ "org": "b" }), 3),
    ] {
        assert_eq!(get_with(&site, 1, claims.clone()).await.status, 200);
        assert_eq!(site.origin.count("/"), fetches, "{claims}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_forward_service_can_tell_browsers_from_programs_and_its_cookie_survives_an_origin_failure() {
    let site = Site::configured("access.forward.url = 'http://auth.internal/auth'", |request: &OriginRequest| {
        match (request.path(), request.header("accept")) {
            ("/auth", "text/html") => Reply::status("302 Found").header("Location", "/login").body(""),
            ("/auth", _) => Reply::status("200 OK").header("Set-Cookie", "session=renewed").body(""),
            _ => Reply::status("invalid"),
        }
    });
    assert_eq!(site.fetch("GET", "/", "accept: text/html").await.status, 302);
    let failed = site.fetch("GET", "/", "cookie: session=1").await;
    assert!(failed.status == 502 && failed.header("set-cookie") == "session=renewed", "{failed:?}");
}

#[tokio::test(start_paused = true)]
async fn a_forward_verdict_lasts_for_its_ttl_and_a_failing_service_admits_no_client() {
    let service = |status: &'static str| {
        move |request: &OriginRequest| match request.path() {
            "/auth" => Reply::status(status).header("Set-Cookie", "session=renewed").header("Location", "/login").body(""),
            _ => Reply::fresh("secret"),
        }
    };
    let site = Site::configured("access.forward = { url = 'http://auth.internal/auth', ttl = '30s' }", service("200 OK"));
    assert_eq!(site.fetch("GET", "/", "cookie: session=1").await.header("set-cookie"), "session=renewed");
    site.origin.change(service("302 Found"));
    let hit = site.fetch("GET", "/", "cookie: session=1").await;
    assert!(hit.cache_status().contains("hit") && hit.header("set-cookie").is_empty(), "{hit:?}");
    assert_eq!(site.fetch("GET", "/", "cookie: session=2").await.header("location"), "/login");
    sleep(Duration::from_secs(30)).await;
    assert_eq!(site.fetch("GET", "/", "cookie: session=1").await.status, 302);
    site.origin.change(service("500 Oops"));
    assert_eq!(site.fetch("GET", "/", "cookie: session=1").await.status, 503);
    site.origin.set_down(true);
    assert_eq!(site.fetch("GET", "/", "cookie: session=1").await.status, 503, "a stored response is not served as stale either");
}

#[tokio::test(start_paused = true)]
async fn i8_no_other_spelling_and_no_esi_include_reaches_a_protected_path() {
    let settings = format!("esi = 'always'\n[[origin.rule]]\nmatch.path = '/private/*'\n{JWT}");
    let page = "<esi:include src=\"/private/a\" onerror=\"continue\"/>.";
    let site = Site::configured(&settings, move |request| match request.path() {
        "/page" => Reply::fresh(page).header("Content-Type", "text/html"),
        _ => with_keys(Some(1))(request),
    });
    let token = format!("authorization: Bearer {}", TokenIssuer::new(1).token(json!({})));
    assert_eq!(site.fetch("GET", "/page", &token).await.text(), "secret.");
    assert_eq!(site.get("/page").await.text(), ".");
    for path in [
        "/private/a",
        "//private/a",
        "/x/../private/a",
        "/%70rivate/a",
        "/x/%2e%2e/private/a",
        "/private%2fa",
        "/private;x/a",
        "/;/private/a",
        "/PRIVATE/a",
    ] {
        assert!(site.get(path).await.status.is_client_error(), "{path}");
    }
    let rules = "[[origin.rule]]\nmatch.path = '/admin'\naccess.forward = 'http://auth.internal'\n\
                 [[origin.rule]]\nmatch.path = ['/Public/*', '*.png']\naccess = 'off'";
    let site = Site::configured(&format!("{JWT}\n{rules}"), with_keys(Some(1)));
    for (path, status) in [("/Public/A;b/", 200), ("/Logo.png", 200), ("/Report/", 401), ("/report;.png", 400), ("/Admin/", 400)] {
        assert_eq!(site.get(path).await.status, status, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_stored_response_gets_each_clients_cors_headers_and_a_preflight_needs_no_token() {
    let settings = format!(
        "cors = {{ origins = ['https://a.test', 'https://b.test'], credentials = true }}\n[[origin.rule]]\nmatch.path = '/api'\n{JWT}"
    );
    let site = Site::configured(&settings, |_| Reply::fresh("text").header("Access-Control-Allow-Origin", "*"));
    for (origin, allowed) in [("https://a.test", "https://a.test"), ("https://b.test", "https://b.test"), ("https://a.test.evil", "")] {
        let response = site.fetch("GET", "/", &format!("origin: {origin}")).await;
        assert_eq!(response.header("access-control-allow-origin"), allowed);
        assert!(response.headers.get_all("vary").iter().any(|value| value == "origin"));
    }
    assert_eq!(site.origin_requests(), 1);
    let preflight = async |method: &str| {
        let headers =
            format!("origin: https://a.test\naccess-control-request-method: {method}\naccess-control-request-headers: authorization");
        site.fetch("OPTIONS", "/api", &headers).await
    };
    let allowed = preflight("POST").await;
    assert!(allowed.status == 204 && allowed.header("access-control-allow-credentials") == "true", "{allowed:?}");
    assert!(preflight("DELETE").await.text().contains("cors.methods"));
    let refused = site.fetch("GET", "/api", "origin: https://a.test").await;
    assert_eq!(
        (refused.status.as_u16(), refused.header("access-control-allow-origin")),
        (401, "https://a.test"),
        "a script can see the 401"
    );
}

#[tokio::test(start_paused = true)]
async fn security_headers_leave_the_origins_own_alone_and_hsts_needs_https() {
    let site = Site::configured("security_headers = true", |_| Reply::fresh("text").header("X-Frame-Options", "DENY"));
    for response in [site.get("/").await, site.get("/").await] {
        let headers = ["x-content-type-options", "x-frame-options", "strict-transport-security"].map(|name| response.header(name));
        assert_eq!(headers, ["nosniff", "DENY", ""]);
    }
}
