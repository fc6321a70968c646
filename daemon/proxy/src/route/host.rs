//! Parses host names and maps them to origins.

use std::collections::HashMap;

use foldhash::fast::FixedState;

/// The maximum length of a DNS name.
const NAME_MAX: usize = 253;

/// The host of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RequestHost {
    /// In lower case, without a port or trailing dot. IPv6 addresses keep their brackets.
    pub(super) name: Box<str>,
    pub(super) port: Option<u16>,
}

impl RequestHost {
    /// Parses a `Host` value or an authority. `None` if it is neither a name nor an address.
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?;
        let name_end =
            if text.starts_with('[') { text.find(']')? + 1 } else { text.bytes().position(|byte| byte == b':').unwrap_or(text.len()) };
        let (name, port) = text.split_at(name_end);
        let port = match port.strip_prefix(':') {
            Some("") => None,
            Some(digits) if digits.bytes().all(|digit| digit.is_ascii_digit()) => Some(digits.parse().ok()?),
            Some(_) => return None,
            None if port.is_empty() => None,
            None => return None,
        };
        let name = name.strip_suffix('.').unwrap_or(name);
        is_name(name).then(|| Self { name: name.to_ascii_lowercase().into(), port })
    }

    /// The port, unless it is the scheme's default.
    pub(super) fn non_default_port(&self, is_https: bool) -> Option<u16> {
        self.port.filter(|port| *port != if is_https { 443 } else { 80 })
    }

    /// Whether `text` is exactly what [`RequestHost::authority`] returns.
    pub(super) fn is_canonical(&self, text: &[u8], is_https: bool) -> bool {
        match (text.strip_prefix(self.name.as_bytes()), self.non_default_port(is_https)) {
            (Some(rest), None) => rest.is_empty(),
            (Some([b':', first, ..]), Some(_)) => *first != b'0',
            _ => false,
        }
    }

    /// The host and port as they appear in a URL.
    pub(super) fn authority(&self, is_https: bool) -> String {
        match self.non_default_port(is_https) {
            Some(port) => format!("{}:{port}", self.name),
            None => self.name.as_ref().to_owned(),
        }
    }
}

/// Whether a byte may appear between the dots of a name.
const IS_IN_LABEL: [bool; 256] = {
    let mut table = [false; 256];
    let mut byte = 0;
    while byte < table.len() {
        table[byte] = (byte as u8).is_ascii_alphanumeric() || matches!(byte as u8, b'-' | b'_');
        byte += 1;
    }
    table
};

fn is_name(name: &str) -> bool {
    if let Some(address) = name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return address.parse::<std::net::Ipv6Addr>().is_ok();
    }
    let mut before = b'.';
    let is_allowed = |byte: u8| {
        let follows_dot = std::mem::replace(&mut before, byte) == b'.';
        IS_IN_LABEL[usize::from(byte)] || (byte == b'.' && !follows_dot)
    };
    !name.is_empty() && name.len() <= NAME_MAX && name.bytes().all(is_allowed)
}

/// Maps hosts to origins. Exact names take precedence, then wildcards from longest to shortest, then `*`.
#[derive(Debug, Default)]
pub(super) struct HostIndex {
    exact: HashMap<Box<str>, usize, FixedState>,
    /// Keyed by the suffix after the star, including its dot.
    wildcards: HashMap<Box<str>, usize, FixedState>,
    any: Option<usize>,
}

/// Why a host cannot be assigned to an origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HostError {
    /// It is not a valid name.
    Name,
    /// It already belongs to this origin.
    Taken(usize),
}

impl HostIndex {
    pub(super) fn with_capacity(hosts: usize) -> Self {
        Self { exact: HashMap::with_capacity_and_hasher(hosts, FixedState::default()), ..Self::default() }
    }

    /// Assigns a host, a wildcard or `*` to an origin.
    pub(super) fn insert(&mut self, host: &str, origin: usize) -> Result<(), HostError> {
        let host = host.to_ascii_lowercase();
        let before = match host.strip_prefix('*') {
            Some("") => self.any.replace(origin),
            Some(suffix) if suffix.strip_prefix('.').is_some_and(is_name) => self.wildcards.insert(suffix.into(), origin),
            Some(_) => return Err(HostError::Name),
            None if is_name(&host) => self.exact.insert(host.into(), origin),
            None => return Err(HostError::Name),
        };
        before.map_or(Ok(()), |before| Err(HostError::Taken(before)))
    }

    /// The origin of a name in lower case.
    pub(super) fn find(&self, name: &str) -> Option<usize> {
        if let Some(origin) = self.exact.get(name) {
            return Some(*origin);
        }
        if !self.wildcards.is_empty() {
            let longest = name.match_indices('.').find_map(|(dot, _)| self.wildcards.get(&name[dot..]));
            if longest.is_some() {
                return longest.copied();
            }
        }
        self.any
    }

    /// The catch-all origin, for hosts that no other origin serves.
    pub(super) fn any(&self) -> Option<usize> {
        self.any
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_lose_their_port_their_case_and_the_last_dot() {
        let cases = [
            ("shop.example", Some(("shop.example", None))),
            ("Shop.EXAMPLE:8080", Some(("shop.example", Some(8080)))),
            ("shop.example.", Some(("shop.example", None))),
            ("shop.example:", Some(("shop.example", None))),
            ("127.0.0.1:1", Some(("127.0.0.1", Some(1)))),
            ("[::1]:8080", Some(("[::1]", Some(8080)))),
            ("[::1]", Some(("[::1]", None))),
            ("my_host", Some(("my_host", None))),
            ("", None),
            (":80", None),
            (".", None),
            ("a..b", None),
            ("a b", None),
            ("user@shop.example", None),
            ("shop.example/x", None),
            ("shop.example:80:80", None),
            ("shop.example:http", None),
            ("shop.example:99999", None),
            ("[::1", None),
            ("[::1]x", None),
            ("[nonsense]", None),
            ("a\u{e9}.example", None),
            ("a,b", None),
        ];
        for (text, expected) in cases {
            let found = RequestHost::parse(text.as_bytes());
            assert_eq!(found.as_ref().map(|host| (&*host.name, host.port)), expected, "{text}");
        }
        assert_eq!(RequestHost::parse("a".repeat(254).as_bytes()), None);
    }

    #[test]
    fn a_host_recognises_its_canonical_spelling() {
        for text in [
            "shop.example",
            "Shop.example",
            "shop.example:80",
            "shop.example:443",
            "shop.example:8080",
            "shop.example:08080",
            "shop.example.",
            "[::1]:81",
        ] {
            let host = RequestHost::parse(text.as_bytes()).expect("a host");
            for is_https in [true, false] {
                assert_eq!(host.is_canonical(text.as_bytes(), is_https), host.authority(is_https) == text, "{text} {is_https}");
            }
        }
    }

    #[test]
    fn exact_names_come_before_long_wildcards_and_those_before_short_ones() {
        let mut hosts = HostIndex::default();
        for (origin, host) in ["shop.example", "*.shop.example", "*.example", "*", "*.eu.shop.example"].iter().enumerate() {
            hosts.insert(host, origin).expect("a free name");
        }
        let cases = [
            ("shop.example", 0),
            ("www.shop.example", 1),
            ("a.b.shop.example", 1),
            ("de.eu.shop.example", 4),
            ("eu.shop.example", 1),
            ("other.example", 2),
            ("myshop.example", 2),
            ("example", 3),
            ("127.0.0.1", 3),
        ];
        for (name, origin) in cases {
            assert_eq!(hosts.find(name), Some(origin), "{name}");
        }
    }

    #[test]
    fn a_host_belongs_to_one_origin() {
        let mut hosts = HostIndex::default();
        assert_eq!(hosts.insert("Shop.example", 0), Ok(()));
        assert_eq!(hosts.insert("shop.example", 1), Err(HostError::Taken(0)));
        for bad in ["", "*x.example", "http://shop.example", "shop.example:80", "a.*.example"] {
            assert_eq!(hosts.insert(bad, 1), Err(HostError::Name), "{bad}");
        }
        assert_eq!(hosts.find("unknown.example"), None);
    }
}
