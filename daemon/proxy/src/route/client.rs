//! The client's address and scheme, seen through trusted proxies, and the headers that report them to the origin.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Mutex;

use http::header::{FORWARDED, VIA};
use http::{HeaderMap, HeaderName, HeaderValue, Version};
use isochrone_ident::lock;

use super::head::Headers;
use super::host::RequestHost;
use super::ranges::{AddressSet, canonical, parse_hop};
use crate::client_info::ClientInfo;

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
const CDN_LOOP: HeaderName = HeaderName::from_static("cdn-loop");

/// The address of a client that a trusted proxy names in an unreadable way. It must not inherit the proxy's rights (I1).
const UNKNOWN_CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// The path that a request took through trusted proxies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ClientPath {
    /// The client: the nearest address that is not a trusted proxy.
    pub(super) address: IpAddr,
    /// The trusted proxies after the client, the nearest first.
    proxies: Vec<IpAddr>,
    pub(super) is_https: bool,
    /// Whether the request came through a trusted proxy.
    pub(super) is_proxied: bool,
    /// Whether proxies and origins use `Forwarded` (RFC 7239).
    uses_forwarded: bool,
}

impl ClientPath {
    /// Walks back from the connection over trusted proxies. What a client writes in front of their entries is never read.
    pub(super) fn of(headers: Headers<'_>, client_info: &ClientInfo, trusted: &AddressSet, uses_forwarded: bool) -> Self {
        let address = canonical(client_info.client);
        let is_proxied = !trusted.is_empty() && trusted.contains(address);
        let mut path = Self { address, proxies: Vec::new(), is_https: client_info.is_tls, is_proxied, uses_forwarded };
        if !is_proxied {
            return path;
        }
        let scheme = match uses_forwarded {
            true => headers.members("forwarded").next().and_then(|hop| parameter(hop, "proto")),
            false => headers.members("x-forwarded-proto").next(),
        };
        path.is_https = scheme.map_or(client_info.is_tls, |scheme| scheme.eq_ignore_ascii_case("https"));
        for hop in headers.members(if uses_forwarded { "forwarded" } else { "x-forwarded-for" }).rev() {
            let hop = parse_hop(if uses_forwarded { parameter(hop, "for").unwrap_or_default() } else { hop });
            path.proxies.push(std::mem::replace(&mut path.address, hop.unwrap_or(UNKNOWN_CLIENT)));
            if hop.is_none_or(|address| !trusted.contains(address)) {
                break;
            }
        }
        path
    }

    pub(super) const fn scheme(&self) -> &'static str {
        if self.is_https { "https" } else { "http" }
    }

    /// Reports the client and then the proxies to the origin, and nothing that the client wrote itself.
    pub(super) fn write_headers(&self, headers: &mut HeaderMap, host: &RequestHost) {
        let client = address_value(self.address);
        // An untrusted client's headers of these names are gone by now, but a proxy may have passed them on unchecked.
        if self.is_proxied {
            headers.remove(FORWARDED);
        }
        if self.is_proxied && headers.contains_key(X_REAL_IP) {
            headers.insert(X_REAL_IP, client.clone());
        }
        let addresses = || std::iter::once(&self.address).chain(self.proxies.iter().rev());
        let chain = if self.proxies.is_empty() { client } else { ascii(&listed(addresses().map(IpAddr::to_string))) };
        headers.insert(X_FORWARDED_FOR, chain);
        headers.insert(X_FORWARDED_PROTO, HeaderValue::from_static(self.scheme()));
        if self.uses_forwarded {
            let node = |address: &IpAddr| if address.is_ipv6() { format!("for=\"[{address}]\"") } else { format!("for={address}") };
            let mut nodes: Vec<String> = addresses().map(node).collect();
            nodes[0].push_str(&format!(";host=\"{}\";proto={}", host.authority(self.is_https), self.scheme()));
            headers.insert(FORWARDED, ascii(&listed(nodes)));
        }
    }
}

fn listed(items: impl IntoIterator<Item = String>) -> String {
    items.into_iter().collect::<Vec<_>>().join(", ")
}

fn ascii(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).expect("hosts and addresses are ASCII")
}

/// Formats IPv4 by hand, because every request needs this and `Display` takes 1,000 instructions.
fn address_value(address: IpAddr) -> HeaderValue {
    let IpAddr::V4(address) = address else { return ascii(&address.to_string()) };
    let (mut text, mut length) = ([b'.'; 16], 0);
    for octet in address.octets() {
        let digits = [octet / 100, octet / 10 % 10, octet % 10].map(|digit| b'0' + digit);
        for digit in &digits[usize::from(octet < 100) + usize::from(octet < 10)..] {
            text[length] = *digit;
            length += 1;
        }
        length += 1;
    }
    HeaderValue::from_bytes(&text[..length - 1]).expect("digits and dots")
}

/// Interns a value for the life of the process. Its clones need no reference count, which all threads would contend for.
fn intern(text: String) -> HeaderValue {
    static TEXTS: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());
    let mut texts = lock(&TEXTS);
    let text = texts.get(text.as_str()).copied().unwrap_or_else(|| text.leak());
    texts.insert(text);
    HeaderValue::from_static(text)
}

/// The value of a parameter in one element of `Forwarded` (RFC 7239 section 4).
fn parameter<'a>(element: &'a str, wanted: &str) -> Option<&'a str> {
    let mut pairs = element.split(';').filter_map(|pair| pair.split_once('='));
    pairs.find(|(name, _)| name.trim().eq_ignore_ascii_case(wanted)).map(|(_, value)| value.trim().trim_matches('"'))
}

/// This daemon's name in `Via` and `CDN-Loop` (RFC 9110 section 7.6.3, RFC 8586).
#[derive(Debug, Clone)]
pub(super) struct OwnMark {
    name: HeaderValue,
    finds_loops: bool,
    /// The values for messages received over HTTP/1.0, 1.1, 2 and 3.
    via: [HeaderValue; 4],
}

impl OwnMark {
    /// Characters that these headers do not allow become dashes. An empty name becomes `isochrone`, which is not unique, so loop detection
    /// is off.
    pub(super) fn new(name: &str) -> Self {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "!#$%&'*+-.^_`|~:".contains(c);
        let name: String = name.chars().map(|c| if is_allowed(c) { c } else { '-' }).collect();
        let finds_loops = !name.is_empty();
        let name = if name.is_empty() { "isochrone".to_owned() } else { name };
        Self { via: ["1.0", "1.1", "2", "3"].map(|version| intern(format!("{version} {name}"))), name: intern(name), finds_loops }
    }

    /// Whether a request has already passed through this daemon.
    pub(super) fn is_in(&self, headers: Headers<'_>) -> bool {
        let is_own = |name: Option<&str>| name.is_some_and(|name| name.as_bytes().eq_ignore_ascii_case(self.name.as_bytes()));
        self.finds_loops
            && (headers.members("via").any(|hop| is_own(hop.split_ascii_whitespace().nth(1)))
                || headers.members("cdn-loop").any(|hop| is_own(hop.split(';').next().map(str::trim))))
    }

    /// Adds the name to a request's `Via`, and to `CDN-Loop` if the request already has that header.
    pub(super) fn sign_request(&self, headers: &mut HeaderMap, version: Version) {
        self.sign(headers, version);
        if headers.contains_key(CDN_LOOP) {
            headers.append(CDN_LOOP, self.name.clone());
        }
    }

    /// Adds the name to a message's `Via`.
    pub(super) fn sign(&self, headers: &mut HeaderMap, version: Version) {
        let index = match version {
            Version::HTTP_09 | Version::HTTP_10 => 0,
            Version::HTTP_2 => 2,
            Version::HTTP_3 => 3,
            _ => 1,
        };
        headers.append(VIA, self.via[index].clone());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::*;
    use crate::client_info::NoInterim;

    const TRUSTED: [&str; 2] = ["10.0.0.0/8", "2001:db8::/32"];

    fn trusted() -> AddressSet {
        AddressSet::parse(&TRUSTED.map(str::to_owned), &mut |fault| panic!("{fault}"))
    }

    fn client_path(client: &str, lines: &[(&'static str, &str)], uses_forwarded: bool) -> ClientPath {
        let headers = lines
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_bytes(value.as_bytes()).expect("a value")))
            .collect();
        let client: IpAddr = client.parse().expect("an address");
        let client_info = ClientInfo {
            peer: (client, 1).into(),
            client,
            is_tls: false,
            server_name: None,
            version: Version::HTTP_11,
            interim: Arc::new(NoInterim),
        };
        ClientPath::of(Headers::Map(&headers), &client_info, &trusted(), uses_forwarded)
    }

    proptest! {
        #[test]
        fn addresses_are_formatted_like_display(address: IpAddr) {
            prop_assert_eq!(address_value(address), address.to_string());
        }
    }

    #[test]
    fn the_client_is_the_nearest_address_that_is_not_trusted() {
        let cases = [
            ("192.0.2.9", "203.0.113.1", "192.0.2.9"),
            ("10.0.0.1", "203.0.113.1", "203.0.113.1"),
            ("10.0.0.1", "198.51.100.6, 203.0.113.1, 10.0.0.2", "203.0.113.1"),
            ("10.0.0.1", "198.51.100.6, 203.0.113.1:8080", "203.0.113.1"),
            ("10.0.0.1", "198.51.100.6, nonsense, 10.0.0.3", "0.0.0.0"),
            ("10.0.0.1", "10.0.0.5, 2001:db8::5", "10.0.0.5"),
            ("10.0.0.1", "", "0.0.0.0"),
            ("10.0.0.1", "é, 203.0.113.1", "203.0.113.1"),
            ("10.0.0.1", "203.0.113.1é", "0.0.0.0"),
            ("::ffff:10.0.0.1", "203.0.113.1", "203.0.113.1"),
        ];
        for (peer, hops, client) in cases {
            assert_eq!(
                client_path(peer, &[("x-forwarded-for", hops)], false).address,
                client.parse::<IpAddr>().expect("an address"),
                "{peer} <- {hops}"
            );
        }
    }

    #[test]
    fn only_a_trusted_proxy_can_report_that_a_client_used_https() {
        assert!(client_path("10.0.0.1", &[("x-forwarded-proto", "https")], false).is_https);
        assert!(!client_path("192.0.2.9", &[("x-forwarded-proto", "https")], false).is_https);
        assert!(client_path("10.0.0.1", &[("forwarded", "for=203.0.113.1;proto=https, for=10.0.0.2")], true).is_https);
        assert!(!client_path("10.0.0.1", &[("forwarded", "for=203.0.113.1;proto=https")], false).is_https);
    }

    #[test]
    fn origins_get_the_client_first_and_nothing_that_it_wrote() {
        let client_path =
            client_path("10.0.0.1", &[("x-forwarded-for", "6.6.6.6, 203.0.113.1"), ("x-forwarded-for", "2001:db8::7")], false);
        let mut headers = HeaderMap::new();
        ClientPath { uses_forwarded: true, ..client_path }
            .write_headers(&mut headers, &RequestHost::parse(b"shop.example").expect("a host"));
        assert_eq!(headers["x-forwarded-for"], "203.0.113.1, 2001:db8::7, 10.0.0.1");
        assert_eq!(headers["x-forwarded-proto"], "http");
        assert_eq!(headers["forwarded"], "for=203.0.113.1;host=\"shop.example\";proto=http, for=\"[2001:db8::7]\", for=10.0.0.1");
    }

    #[test]
    fn a_daemon_recognises_its_own_name() {
        let mark = OwnMark::new("edge 1.eu");
        let mut headers = HeaderMap::new();
        assert!(!mark.is_in(Headers::Map(&headers)));
        mark.sign_request(&mut headers, Version::HTTP_2);
        assert_eq!((&headers["via"], headers.get("cdn-loop")), (&HeaderValue::from_static("2 edge-1.eu"), None));
        assert!(mark.is_in(Headers::Map(&headers)) && !OwnMark::new("edge-2.eu").is_in(Headers::Map(&headers)));

        let mut through_cdn = HeaderMap::from_iter([(CDN_LOOP, HeaderValue::from_static("other"))]);
        mark.sign_request(&mut through_cdn, Version::HTTP_11);
        through_cdn.remove(VIA);
        assert!(mark.is_in(Headers::Map(&through_cdn)), "networks that drop Via keep CDN-Loop");
        let elsewhere = HeaderMap::from_iter([(CDN_LOOP, HeaderValue::from_static("other; v=1, EDGE-1.eu; x=y"))]);
        assert!(mark.is_in(Headers::Map(&elsewhere)));
        let nameless = OwnMark::new("");
        nameless.sign_request(&mut headers, Version::HTTP_11);
        assert!(!nameless.is_in(Headers::Map(&headers)));
    }

    proptest! {
        #[test]
        fn a_forged_address_never_becomes_the_client(forged in prop::collection::vec("[0-9]{1,3}\\.0\\.0\\.1|x|é|::1|10\\.0\\.0\\.9", 0..5)) {
            let mut hops = forged.join(", ");
            hops.push_str(if forged.is_empty() { "203.0.113.1" } else { ", 203.0.113.1" });
            let client: IpAddr = "203.0.113.1".parse().expect("an address");
            prop_assert_eq!(client_path("10.0.0.1", &[("x-forwarded-for", &hops)], false).address, client);
            prop_assert_eq!(client_path("203.0.113.1", &[("x-forwarded-for", &hops)], false).address, client);
        }
    }
}
