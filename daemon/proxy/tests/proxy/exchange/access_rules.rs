//! I8: rules that protect a path, beside redirects, other rules and other spellings.

use isochrone_test_origin::Reply;

use crate::rig::Client;
use crate::rig::memory::{Site, cluster_file};

pub(super) const LOGIN: &str = "access.forward = { url = 'http://auth.internal/auth', response_headers = 'X-User', send_url = false }";
pub(super) const SIGNED_IN: &str = "authorization: Bearer ann";
pub(super) const HTTPS: &str = "redirect = 'https://{host}{path}'";

/// A site whose pages say which target the origin got.
pub(super) fn site(settings: &str) -> Site {
    Site::configured(settings, |request| match (request.path(), request.find_header("authorization")) {
        ("/auth", Some(_)) => Reply::page("").header("X-User", "ann"),
        ("/auth", None) => Reply::status("401 Unauthorized").body(""),
        _ => Reply::fresh(request.target.clone()),
    })
}

pub(super) fn rule(path: &str, settings: &[&str]) -> String {
    format!("\n[[origin.rule]]\nmatch.path = '{path}'\n{}\n", settings.join("\n"))
}

#[tokio::test(start_paused = true)]
async fn i8_a_rule_that_redirects_to_https_keeps_its_settings_and_those_of_later_rules() {
    let rules = [
        rule("/admin/*", &[HTTPS, LOGIN]),
        rule("/cart/*", &[HTTPS, "cache = 'off'"]),
        rule("/*", &[HTTPS, "response.set.x-outer = 'yes'"]),
        rule("*.pdf", &[LOGIN]),
        rule("/live", &["cache = 'off'"]),
    ];
    let site = site(&rules.concat());
    for path in ["/admin/a", "/cart/a.pdf", "/a.pdf"] {
        assert_eq!(site.get(path).await.status, 308, "{path}");
        assert_eq!(site.get_https(path, "").await.status, 401, "{path}");
    }
    for path in ["/cart/a", "/cart/a.pdf", "/live"] {
        assert!(site.get_https(path, SIGNED_IN).await.cache_status().contains("bypass"), "{path}");
    }
    assert_eq!(site.get_https("/live", "").await.header("x-outer"), "yes");
    assert!(site.get_https("/admin/a", SIGNED_IN).await.cache_status().contains("stored"));
}

#[tokio::test(start_paused = true)]
async fn a_folder_is_protected_without_its_slash_and_deliberate_exceptions_stay_open() {
    let rules = [
        rule("/admin/login", &["cache = 'off'"]),
        rule("/admin/*", &[LOGIN]),
        rule("/files", &["access = 'off'"]),
        rule("/files/*", &[LOGIN]),
        rule("/Büro/*", &["respond = 403"]),
    ];
    let site = site(&rules.concat());
    for (path, status) in [("/admin", 401), ("/admin/login", 200), ("/files", 200), ("/administrator", 200), ("/b%C3%9Cro/a", 400)] {
        assert_eq!(site.get(path).await.status, status, "{path}");
    }
    assert_eq!(site.fetch("GET", "/admin", SIGNED_IN).await.text(), "/admin");
}

#[tokio::test(start_paused = true)]
async fn i8_a_forward_service_and_the_origin_get_the_same_target() {
    let site = site("access.forward = 'http://auth.internal/auth'");
    for path in ["/admin/../public/a", "/admin/%2e%2e/public/b", "/%70ublic/c?d=%65"] {
        let served = site.fetch("GET", path, SIGNED_IN).await.text();
        let requests = site.origin.requests();
        assert_eq!(requests[requests.len() - 2].header("x-forwarded-uri"), served);
    }
}

#[tokio::test(start_paused = true)]
async fn i8_no_alias_of_a_header_that_the_proxy_controls_reaches_the_origin() {
    let site = site(&format!("request = {{ set.x-role = 'guest', remove = 'x-debug' }}\nkey.headers = 'x-store'{}", rule("/a", &[LOGIN])));
    let names = ["x-user", "x.user", "x~user", "x_role", "x.debug", "x_store", "x.forwarded.for", "x.original_url"];
    site.fetch("GET", "/", &(names.map(|name| format!("{name}: forged\n")).concat() + "x.own: kept")).await;
    let sent = site.origin.last().raw;
    assert!(!sent.contains("forged") && sent.contains("kept"), "{sent}");
}

#[tokio::test(start_paused = true)]
async fn i8_a_protected_method_is_protected_in_lower_case() {
    assert_eq!(site(&rule("/*", &["match.method = 'POST'", LOGIN])).fetch("post", "/", "").await.status, 401);
}

#[tokio::test(start_paused = true)]
async fn a_protected_path_that_stays_open_is_reported() {
    let warnings = |rules: &str| site(rules).proxy.table().warnings().iter().map(|warning| warning.reason.clone()).collect::<String>();
    for path in ["/admin/* ", "/admin\u{a0}", "/a/*, /b/*", "/index.php?page=admin", "/a//b", "re:^admin", "/(a|b)/*"] {
        assert!(warnings(&rule(path, &[LOGIN])).contains("does not protect"), "{path}");
    }
    for (earlier, example) in
        [("*.css", "/admin/x.css"), ("*.{js,png}", "/admin/x."), (r"re:\.jpe?g$", "/admin/x.jpg"), ("/admin/a", "/admin/a")]
    {
        let text = warnings(&(rule(earlier, &["cache.ttl = '1d'"]) + &rule("/admin/*", &[LOGIN])));
        assert!(text.contains(example) && text.contains("line 6"), "{earlier}: {text}");
    }
    for earlier in [rule("/static/*", &["cache.ttl = '1d'"]), rule("*.css", &["access = 'off'"]), rule("/*", &[HTTPS])] {
        assert_eq!(warnings(&(earlier + &rule("/admin/*", &[LOGIN]))), "");
    }
    assert_eq!(warnings(&(rule("/admin/*", &["match.client = '10.0.0.0/8'"]) + &rule("/admin/*", &["respond = 403"]))), "");
}

#[tokio::test(start_paused = true)]
#[allow(deprecated)]
async fn i8_origins_without_their_access_settings_refuse_what_those_protect() {
    let site = site("");
    for settings in [rule("/admin/*", &[LOGIN]), LOGIN.to_owned() + &rule("/public", &["access = 'off'"])] {
        site.proxy.apply(cluster_file(&settings).origins()).unwrap();
        assert_eq!(site.get("/admin/a").await.status, 403);
        assert_eq!(site.get("/public").await.status, 200);
    }
    site.proxy.apply(cluster_file("client_certificates = '/ca.pem'").origins()).unwrap();
    assert_eq!(site.get("/public").await.status, 403);
}
