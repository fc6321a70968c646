//! The proxy's routing: target, host, query, cookies, forwarding headers, redirects and purge requests.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use http::header::{COOKIE, HOST};
use http::{Method, Request, Response, StatusCode, Version};
use isochrone_config::ClusterSpec;
use isochrone_proxy::cache::{PurgeBatch, PurgeWhat};
use isochrone_proxy::route::{Prepared, RoutedRequest, Table, TableSettings};
use isochrone_proxy::{ClientInfo, NoInterim};

use crate::input::{take_headers, take_line, take_request};

pub(crate) const CLIENT: [u8; 4] = [203, 0, 113, 7];
const LOAD_BALANCER: [u8; 4] = [10, 0, 0, 1];
const CMS: [u8; 4] = [192, 0, 2, 5];

/// Sites that together use every setting that reads a request. Nothing connects to their upstreams.
const SITES: &str = r#"
[[origin]]
hosts = ["shop.example", "*.shop.example"]
upstreams = "http://app.internal:3000"
key = { query = { drop = "@marketing" }, cookies = ["currency"], headers = ["X-Store"], device = true, languages = ["en", "fr"] }
bypass = { cookies = ["session*"] }
cache = { browser_ttl = "1h" }
[[origin.rule]]
match = { path = "/admin/*" }
respond = 403
[[origin.rule]]
match = { path = ["/old/*", "re:^/v[0-9]+/"] }
redirect = "https://{host}/new{path}"
[[origin.rule]]
match = { query = "preview", cookie = "editor", header = { X-Requested-With = "*" }, client = "198.51.100.0/24" }
cache = "off"

[[origin]]
hosts = "app.example"
upstreams = "http://app.internal:3000/base"
[[origin.rule]]
match = { path = "/api/*" }
strip_prefix = "/api"
[[origin.rule]]
match = { path = "*.{css,js}" }
rewrite = "/static{path}?from={path}&{query}"
key = { query = { only = ["v"] } }

[[origin]]
hosts = "blog.example"
upstreams = "http://blog.internal"
preset = "wordpress"

[[origin]]
hosts = "*"
upstreams = "http://any.internal"
preset = "shopware"
"#;

/// One table that reads `X-Forwarded-For`, and one that reads `Forwarded`.
static TABLES: LazyLock<[Table; 2]> = LazyLock::new(|| {
    let spec = ClusterSpec::parse(SITES, "sites").expect("valid sites");
    let only = |address: [u8; 4]| vec![IpAddr::from(address).into()];
    [false, true].map(|uses_forwarded| {
        let settings =
            TableSettings { trusted: only(LOAD_BALANCER), purge_clients: only(CMS), own_name: "edge-1".to_owned(), uses_forwarded };
        Table::new(spec.site_list(), settings).expect("valid sites")
    })
});

pub(crate) fn client(address: [u8; 4]) -> ClientInfo {
    let (peer, client) = ((address, 40_000).into(), address.into());
    ClientInfo { peer, client, is_tls: false, server_name: None, version: Version::HTTP_11, interim: Arc::new(NoInterim) }
}

/// The input is a request, and optionally a status line with response headers.
///
/// A client cannot choose its address, reach a denied path by another spelling, or send the origin a cookie that is not in the key.
pub fn route(mut input: &[u8]) -> Option<()> {
    let request = take_request(&mut input)?;
    let (status, headers) = (StatusCode::from_bytes(take_line(&mut input)).unwrap_or_default(), take_headers(&mut input));
    let mut is_routed = false;
    for (table, peer) in [(&TABLES[0], CLIENT), (&TABLES[0], LOAD_BALANCER), (&TABLES[1], LOAD_BALANCER)] {
        drop(table.trace(&request, &client(peer)));
        let address = match table.prepare(request.clone(), &client(peer)) {
            Prepared::Answer(response) => {
                is_routed |= response.rule.is_some();
                response.client
            }
            Prepared::Errand(routed) => {
                check_upstream_request(&routed);
                let (mut response, ()) = Response::new(()).into_parts();
                (response.status, response.headers) = (status, headers.clone());
                routed.receive(&mut response);
                routed.finish(&mut response);
                is_routed = true;
                routed.client
            }
        };
        assert!(peer == LOAD_BALANCER || address == IpAddr::from(peer), "an untrusted client became {address}");
    }
    is_routed.then_some(())
}

fn check_upstream_request(routed: &RoutedRequest) {
    let (path, headers) = (routed.head.uri.path(), &routed.head.headers);
    assert!(path.starts_with('/') || path == "*", "the origin gets the path {path}");
    assert_eq!(headers.get_all(HOST).iter().count(), 1);
    assert_eq!(["keep-alive", "proxy-connection", "x-original-url"].iter().find(|name| headers.contains_key(**name)), None);
    if &*routed.key.host != "shop.example" {
        return;
    }
    // The path as nginx resolves it: decoded, with slashes merged and without dot segments.
    let decoded = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
    let mut segments = Vec::new();
    for segment in decoded.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            _ => segments.push(segment),
        }
    }
    assert!(!matches!(segments[..], ["admin", _, ..]), "{path} passes the rule for /admin/*");
    if routed.uses_cache && routed.head.method == Method::GET {
        for cookie in headers.get_all(COOKIE).iter().flat_map(|line| line.as_bytes().split(|&byte| byte == b';')) {
            assert!(cookie.trim_ascii().starts_with(b"currency"), "the cookie {} is not in the key", cookie.escape_ascii());
        }
    }
}

/// The input is a purge request. Only the CMS may purge, and an accepted purge reaches other daemons unchanged.
pub fn purge_request(mut input: &[u8]) -> Option<()> {
    let request = take_request(&mut input)?;
    assert!(TABLES[0].purge_request(&request, &client(CLIENT)).is_err(), "any client can purge");
    let batch = TABLES[0].purge_request(&request, &client(CMS)).ok()?;
    let encoded = postcard::to_vec(&batch).expect("a purge can be encoded");
    assert_eq!(postcard::from_bytes::<PurgeBatch>(&encoded).ok(), Some(batch));
    Some(())
}

/// The input is tags, separated by spaces. Written as the regular expressions of Magento and API Platform, they purge exactly those tags.
pub fn purge_tag_regex(input: &[u8]) -> Option<()> {
    let purged = |regex: &str| {
        let request = Request::builder().method("PURGE").header(HOST, "shop.example").header("x-magento-tags-pattern", regex);
        let batch = TABLES[0].purge_request(&request.body(()).ok()?.into_parts().0, &client(CMS)).ok()?;
        Some(
            batch
                .targets
                .into_iter()
                .filter_map(|what| if let PurgeWhat::Tag(tag) = what { Some(tag) } else { None })
                .collect::<BTreeSet<_>>(),
        )
    };
    let text = str::from_utf8(input).ok().filter(|text| text.len() <= 1000)?;
    // As a regular expression of its own, the input only has to cause no panic.
    purged(text);
    let is_tag = |tag: &&str| !tag.is_empty() && tag.bytes().all(|byte| byte.is_ascii_graphic() && !b",\"".contains(&byte));
    let tags: BTreeSet<String> = text.split(' ').filter(is_tag).map(str::to_owned).collect();
    tags.first()?;
    let escaped: Vec<String> = tags.iter().map(|tag| regex::escape(tag)).collect();
    let each_alone: Vec<String> = escaped.iter().map(|tag| format!("((^|,){tag}(,|$))")).collect();
    for regex in [each_alone.join("|"), format!("(^|,)({})(,|$)", escaped.join("|"))] {
        assert_eq!(purged(&regex).as_ref(), Some(&tags), "{regex}");
    }
    Some(())
}
