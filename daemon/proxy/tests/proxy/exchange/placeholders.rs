//! Placeholders in headers, redirects and rewrites.

use isochrone_proxy::ClientInfo;
use isochrone_test_origin::Reply;

use super::access_rules::{rule, site};
use crate::rig::memory::{Site, client_info, cluster_file};
use crate::rig::{Client, ClientResponse};

/// A site whose cacheable pages repeat `X-Sent`, in the body and as a header.
fn echo(settings: &str) -> Site {
    Site::configured(settings, |request| {
        let sent = request.find_header("x-sent").unwrap_or("nothing");
        Reply::fresh(format!("{} {sent}", request.target)).header("X-Sent", sent)
    })
}

async fn get_from(site: &Site, client: &str, is_tls: bool, target: &str) -> ClientResponse {
    let client = ClientInfo { client: client.parse().unwrap(), is_tls, ..client_info() };
    site.for_client(client).fetch("GET", target, "x-sent: forged").await
}

#[tokio::test(start_paused = true)]
async fn i2_a_warm_cache_gives_each_client_what_an_empty_one_would() {
    for placeholder in ["{client_ip}", "{scheme}", "{host}", "{path}", "{query}", "{uri}", "{1}", "$remote_addr"] {
        for setting in [format!("request.set.X-Sent = '{placeholder}'"), format!("rewrite = '/x?v={placeholder}'")] {
            let settings = format!("key = {{ scheme = false, query.drop = 'utm' }}{}", rule("re:^/(.*)", &[&setting]));
            let warm = echo(&settings);
            for (client, is_tls) in [("192.0.2.1", false), ("192.0.2.1", true), ("2001:db8::2", true)] {
                for target in ["/a?utm=1", "/a?utm=2", "/a?x=1&y=2", "/a?y=2&x=1", "/%61", "/b"] {
                    let expected = get_from(&echo(&settings), client, is_tls, target).await.text();
                    assert_eq!(get_from(&warm, client, is_tls, target).await.text(), expected, "{setting}");
                    assert!(get_from(&warm, client, is_tls, target).await.cache_status().contains("hit"), "{setting}");
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn response_headers_are_expanded_for_each_client() {
    let site = echo(
        "key.client_ip = false\nrequest.set.X-Sent = '{client_ip}'\nresponse.set.X-Info = '{cache_status} {client_ip} {scheme}://{host}{uri}'",
    );
    assert_eq!(get_from(&site, "192.0.2.1", true, "/a?b").await.header("x-info"), "MISS 192.0.2.1 https://site.example/a?b");
    assert_eq!(get_from(&site, "192.0.2.2", true, "/a?b").await.header("x-info"), "HIT 192.0.2.2 https://site.example/a?b");
    let post = site.fetch("POST", "/a", "").await;
    assert_eq!(post.header("x-info"), "BYPASS 192.0.2.7 http://site.example/a");
    assert_eq!(post.text(), "/a 192.0.2.7");
}

#[tokio::test(start_paused = true)]
async fn i2_each_request_has_its_own_id_even_in_a_cached_echo() {
    let settings = "request.set.X-Sent = '{request_id}'\nresponse.set.X-Id = '{request_id}'";
    let site = echo(settings);
    let miss = site.get("/").await;
    assert_eq!(miss.text(), format!("/ {}", miss.header("x-id")));
    site.configure(settings);
    for headers in ["", "cache-control: stale-if-error=0"] {
        let hit = site.fetch("GET", "/", headers).await;
        assert_eq!(hit.header("x-id").len(), 32);
        assert_ne!(hit.header("x-id"), miss.header("x-id"));
        assert_eq!(hit.header("x-sent"), hit.header("x-id"));
    }
    assert_eq!(site.origin_requests(), 1);
}

#[tokio::test(start_paused = true)]
async fn captures_keep_their_escapes_and_stay_in_their_directory() {
    let rules = [rule("re:^/café/([^/]+)/(.*)", &["redirect = '/new/{2}?by=$1'"]), rule("re:^/img(.*)", &["rewrite = '/static/{1}'"])];
    let site = site(&rules.concat());
    assert_eq!(site.get("/caf%c3%a9/a&b/c%3Fd%0D%0Ae%25").await.header("location"), "http://site.example/new/c%3Fd%0D%0Ae%25?by=a%26b");
    assert_eq!(site.get("/imga%20b.png?v=1").await.text(), "/static/a%20b.png?v=1");
    assert_eq!(site.get("//imga.png").await.text(), "/static/a.png");
    for target in ["/img../secret", "/img%2e%2e/secret", "/img..%2Fsecret", "/img..;/secret", "/img..%5Csecret"] {
        assert_eq!(site.get(target).await.status, 400, "{target}");
    }
}

#[tokio::test(start_paused = true)]
async fn other_braces_and_dollars_stay_text() {
    for (written, sent) in
        [(r#"{"max_age":1}"#, r#"{"max_age":1}"#), ("$2y$10$abc", "$2y$10$abc"), ("/find?q={{query}}", "/find?q={query}")]
    {
        let site = echo(&rule("re:^(/)(.*)", &[&format!("request.set.X-Sent = '{written}'")]));
        assert_eq!(site.get("/a").await.header("x-sent"), sent);
    }
}

#[tokio::test(start_paused = true)]
async fn warnings_name_our_placeholder_and_no_secret() {
    let warnings = |settings: &str| format!("{:?}", site(settings).proxy.table().warnings());
    for (settings, expected) in [
        ("request.set.X-Real-IP = '$remote_addr'", "nginx's `$remote_addr`, which is read as `{client_ip}`"),
        ("request.set.X-Real-IP = '{client_ip}'", "Set `key.client_ip = false`"),
        ("request.set.X-Forwarded-For = '$proxy_add_x_forwarded_for'", "X-Forwarded-For is built in"),
        ("request.set.X-Start = 't=$msec'", "`$msec`, which is sent as text"),
        ("request.set.X-Cache = '{cache_status}'", "only `response.set` knows"),
        ("response.set.X-Ip = '{remote_host}'", "The placeholders are {client_ip}"),
        ("redirect = '/new/$1'", "no regular expression with that group"),
        ("request.set.X-Key = '$hunter2'", "an unknown placeholder"),
        ("request.set.X-Key = 'a$hunter2$1'\nrequest.set.X-Ip = '{client_ip}'\ncache = 'off'", "[]"),
    ] {
        let found = warnings(settings);
        assert!(found.contains(expected) && !found.contains("hunter"), "{settings}: {found}");
    }
    let errors = site("").proxy.validate(cluster_file(&rule("/old/*", &["redirect = '/new/{1}'"])).site_list()).unwrap_err();
    assert!(errors[0].reason.contains("no regular expression with that group"), "{errors:?}");
}
