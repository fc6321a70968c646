//! I3: redirects, rewrites and rules pass a request's URL on as it is.

use isochrone_config::ClusterSpec;
use isochrone_test_origin::Reply;
use proptest::prelude::*;

use super::access_rules::{LOGIN, SIGNED_IN, rule, site};
use crate::rig::Client;
use crate::rig::memory::{Site, in_virtual_time};

fn warnings(site: &Site) -> String {
    site.proxy.table().warnings().iter().map(|warning| warning.reason.clone()).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn a_template_that_names_each_part_of_a_target_returns_that_target(
        target in r"(/([aA&=+;:@~|]|b\.|%2[fF65]|%7[eE]|%41|%3[fF]|%c3%a9){0,3}){1,3}(\?([a&?=+/%.]|%41|%2f){0,5})?",
        template in prop::sample::select(&["{path}", "{uri}", "{path}?{query}", "$request_uri?", "/{1}", "/{1}?$args"][..]),
    ) {
        in_virtual_time(1, async {
            let everywhere = |setting: &str| rule("re:^/(.*)", &[setting]);
            let site = site(&everywhere(&format!("redirect = 'https://{{host}}{template}'")));
            let redirect = site.fetch("POST", &target, "").await;
            assert_eq!((redirect.status.as_u16(), redirect.header("location")), (308, &*format!("https://site.example{target}")));
            assert_eq!(site.get_https(&target, "").await.text(), target);

            site.configure(&everywhere(&format!("rewrite = '/new{template}'")));
            assert_eq!(site.get(&target).await.text(), format!("/new{target}"));

            site.configure("strip_prefix = '/shop'");
            assert_eq!(site.get(&format!("/%73hop{target}")).await.text(), target);
        });
    }
}

#[tokio::test(start_paused = true)]
async fn i2_spellings_that_a_rewrite_keeps_have_their_own_entries_and_dots_stay_below_its_prefix() {
    let site = site("rewrite = '/new{path}'");
    for (target, upstream) in [("/a", "/new/a"), ("/%61", "/new/%61"), ("/a?", "/new/a?"), ("/%2e%2e/b", "/new/b")] {
        assert_eq!(site.get(target).await.text(), upstream);
    }
    site.configure("rewrite = '/new/{query}'");
    assert_eq!(site.get("/?../b").await.status, 400);
}

#[tokio::test(start_paused = true)]
async fn a_rule_turns_the_mapping_of_redirects_and_cookies_off() {
    let rules = rule("/api/*", &["strip_prefix = '/api'", "response.map_urls = false"]) + &rule("/blog/*", &["strip_prefix = '/blog'"]);
    let reply = Reply::status("303 See Other").header("location", "http://site.example/home").header("set-cookie", "s=1; Path=/").body("");
    let site = Site::configured(&rules, move |_| reply.clone());
    for (target, location, cookie) in
        [("/api/login", "http://site.example/home", "s=1; Path=/"), ("/blog/login", "http://site.example/blog/home", "s=1; Path=/blog")]
    {
        let got = site.fetch("POST", target, "").await;
        assert_eq!((got.header("location"), got.header("set-cookie")), (location, cookie));
    }
}

#[tokio::test(start_paused = true)]
async fn an_encoded_slash_gets_the_rule_and_the_protection_of_either_reading() {
    let rules = [
        rule("/@acme/*", &["response.set.x-rule = 'scope'"]),
        rule("re:^/projects/[^/]+/issues", &["response.set.x-rule = 'issues'"]),
        rule("/@secret/open/*", &["access = 'off'"]),
        rule("/@secret/*", &[LOGIN]),
    ];
    let site = site(&rules.concat());
    for (target, name) in [("/@acme%2fwidget", "scope"), ("/projects/a%2Fb/issues", "issues")] {
        let got = site.get(target).await;
        assert_eq!((&*got.text(), got.header("x-rule")), (target, name));
    }
    assert_eq!(site.fetch("GET", "/@secret%2fa", SIGNED_IN).await.text(), "/@secret%2fa");
    for (target, status) in [("/@secret%2fa", 401), ("/@secret/open%2fa", 401), ("/@Secret/open%2fa", 400), ("/@secret%2fopen%5ca", 400)] {
        assert_eq!(site.get(target).await.status, status, "{target}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_rule_for_folders_of_any_name_leaves_files_alone() {
    let scripts = rule(r"re:^/w/[^/]+\.php$", &["cache = 'off'"]);
    for (earlier, closed, file, folder) in [
        (&*scripts, "re:^/w/[^/]+/", "/w/load.php", "/w/includes"),
        ("", "re:^/[^/]+/", "/robots.txt", "/includes/"),
        ("", r"re:\.php/", "/w/load.php", "/w/load.php/"),
        ("", "*/", "/a/b", "/a/b/"),
        ("", r"re:\.git/", "/a", "/a/.git"),
    ] {
        let site = site(&(earlier.to_owned() + &rule(closed, &["respond = 403"])));
        assert_eq!([site.get(file).await.status, site.get(folder).await.status], [200, 403], "{closed}");
        assert_eq!(warnings(&site), "");
    }
    assert_eq!(site(&rule("re:^/[^/]+/", &[LOGIN])).get("/tenant").await.status, 401);
    assert_eq!(site(&(rule("*/", &["respond = 403"]) + &rule("/admin/*", &[LOGIN]))).get("/admin").await.status, 403);
}

#[tokio::test(start_paused = true)]
async fn a_rule_that_a_guard_overrides_is_reported() {
    let open = |path| rule(path, &["cache = 'off'"]);
    let protected = rule("/admin/*", &[LOGIN]);
    for (rules, path) in [
        (open("re:^/[a-z]+$") + &protected, "/admin"),
        (open("/admin") + &protected, "/admin"),
        (open("/admin;v=1/*") + &protected, "/admin;v=1/"),
        (protected.clone() + &open("/Admin/*"), "/Admin/"),
        (rule("/report", &[LOGIN]) + &open("/report/*"), "/report/"),
    ] {
        let site = site(&rules);
        assert!(site.get(path).await.status.is_client_error(), "{path}");
        assert!(warnings(&site).contains(&format!("does not apply to paths such as {path:?}")), "{path}: {}", warnings(&site));
    }
    assert_eq!(warnings(&site(&(rule("/admin", &["access = 'off'"]) + &protected + &open("/*")))), "");
}

#[tokio::test(start_paused = true)]
async fn rules_match_hop_by_hop_headers() {
    for (condition, headers, status) in [
        ("Upgrade = 'websocket'", "connection: keep-alive, Upgrade\nupgrade: WebSocket", 418),
        ("Upgrade = 'websocket'", "upgrade: websocket", 200),
        ("Connection = 'Upgrade'", "connection: upgrade\nupgrade: websocket", 418),
        ("TE = 'trailers'", "te: trailers", 418),
        ("Proxy-Authorization = '*'", "proxy-authorization: Basic eA==", 418),
        ("Proxy-Authorization = '*'", "", 200),
    ] {
        let site = site(&rule("/*", &[&format!("match.header.{condition}"), "respond = 418"]));
        assert_eq!(site.fetch("GET", "/", headers).await.status, status, "{condition} for {headers}");
    }
    assert!(warnings(&site(&rule("/*", &["match.cookie = 'beta=1'"]))).contains("match.cookie_value"));
}

#[tokio::test(start_paused = true)]
async fn a_site_that_only_redirects_needs_no_upstream() {
    let parse = |settings: &str| ClusterSpec::parse(&format!("[[origin]]\nhosts = 'site.example'\n{settings}"), "cluster.toml");
    let spec = parse("redirect = 'https://{host}{path}'").unwrap();
    assert_eq!(spec.required_level("").unwrap().0, 10);
    let site = site("");
    site.proxy.activate(spec.site_list()).unwrap();
    assert_eq!([site.get("/a").await.status, site.get_https("/a", "").await.status], [308, 404]);
    assert_eq!(site.get("/.well-known/isochrone/health").await.text(), "ok\n");
    for settings in ["", "preset = 'drupal'"] {
        assert!(parse(settings).unwrap_err().to_string().contains("upstreams"));
    }
}
