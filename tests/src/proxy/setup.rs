//! The deployment and its configuration, and what the manual says that the configuration does to a request.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};

use rand::RngExt;
use rand::rngs::StdRng;

use super::Form;
use super::message::RequestHead;

pub(super) const HOST: &str = "site.test";
/// A second site on the same daemons.
pub(super) const SHOP_HOST: &str = "shop.test";
/// Clients in this network may purge and read the staff pages.
const STAFF_NETWORK: &str = "127.0.1.0/24";
pub(super) const STAFF: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 5);
/// It is inside the staff network, so a client that is mistaken for it gains rights.
pub(super) const LOAD_BALANCER: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 2);
/// The only member of the set [`DENY_LIST`].
pub(super) const DENIED: Ipv4Addr = Ipv4Addr::new(127, 0, 9, 66);
pub(super) const DENY_LIST: &str = "data/blocked";
/// A query parameter that most presets drop.
pub(super) const CAMPAIGN: &str = "utm_source=mail";

/// What the operator has changed in the cluster file since the start.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Revision {
    pub(super) is_shop_closed: bool,
    pub(super) has_deny_list: bool,
}

/// How many daemons there are, and where.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topology {
    /// One daemon.
    Single,
    /// Three daemons in one region, without a shield.
    Region,
    /// Three regions of one daemon, with a shield.
    Shield,
}

/// What a preset does to requests, according to the manual.
#[derive(Debug, Clone, Copy)]
struct Preset {
    name: Option<&'static str>,
    /// The cookie by which the CMS recognises a user.
    session_cookie: &'static str,
    /// What that cookie does.
    session: Session,
    /// What happens to the other cookies on cached routes.
    cookies: OtherCookies,
    drops_campaigns: bool,
    sorts_query: bool,
    /// Whether responses are stored without their `Set-Cookie`.
    strips_set_cookie: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Session {
    /// It is a cookie like any other.
    Unknown,
    Bypasses,
    /// It is part of the cache key.
    Keyed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OtherCookies {
    Forwarded,
    Removed,
    /// The analytics cookie is removed, and the rest is forwarded.
    AnalyticsRemoved,
    /// The analytics cookie is removed, and any other bypasses the cache.
    Bypass,
}

const fn preset(name: &'static str, session_cookie: &'static str, session: Session, cookies: OtherCookies) -> Preset {
    Preset { name: Some(name), session_cookie, session, cookies, drops_campaigns: true, sorts_query: false, strips_set_cookie: false }
}

const PRESETS: [Preset; 8] = {
    use OtherCookies::{AnalyticsRemoved, Bypass, Forwarded, Removed};
    use Session::{Bypasses, Keyed, Unknown};
    [
        Preset { name: None, drops_campaigns: false, ..preset("", "session", Unknown, Forwarded) },
        Preset { sorts_query: true, ..preset("wordpress", "wordpress_logged_in_1", Bypasses, Removed) },
        preset("drupal", "SESS1", Bypasses, Removed),
        Preset { strips_set_cookie: true, ..preset("magento", "X-Magento-Vary", Keyed, Forwarded) },
        Preset { sorts_query: true, strips_set_cookie: true, ..preset("shopware", "sw-cache-hash", Keyed, Forwarded) },
        Preset { strips_set_cookie: true, ..preset("typo3", "fe_typo_user", Bypasses, Bypass) },
        Preset { drops_campaigns: false, ..preset("symfony", "PHPSESSID", Bypasses, AnalyticsRemoved) },
        Preset { drops_campaigns: false, ..preset("api-platform", "session", Unknown, Bypass) },
    ]
};

/// The request's cookies, as `name=value`, without the analytics cookie.
fn application_cookies(request: &RequestHead) -> Vec<&str> {
    request.headers.all("Cookie").flat_map(|line| line.split("; ")).filter(|cookie| !cookie.starts_with("_ga=")).collect()
}

/// The part of a site that a resource is in. Each has its own rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Section {
    /// No rule.
    Plain,
    /// `cache = "off"`.
    Live,
    /// A rule sets the lifetime.
    Fixed,
    /// A rule sets stale windows.
    Stale,
    /// Rules send some clients to a trial version, by cookie, header or address.
    Trial,
    /// Open to the staff network only.
    Staff,
    /// Closed, and its path has a character with several spellings.
    Special,
    /// The second site, which has `strip_prefix`.
    Shop,
    /// A rule redirects to HTTPS.
    Secure,
    /// Its scripts are open and uncached, and the folders beside them are closed.
    Scripts,
    /// An uncached application behind `strip_prefix`.
    Mounted,
}

impl Section {
    pub(super) const fn prefix(self) -> &'static str {
        match self {
            Self::Plain => "/pages",
            Self::Live => "/live",
            Self::Fixed => "/fixed",
            Self::Stale => "/stale",
            Self::Trial => "/trial",
            Self::Staff => "/staff",
            Self::Special => "/wiki/Special:Users",
            Self::Shop => "/shop",
            Self::Secure => "/secure",
            Self::Scripts => "/scripts",
            Self::Mounted => "/mounted",
        }
    }
}

/// The deployment of one run.
#[derive(Debug, Clone)]
pub struct Setup {
    /// The daemons.
    pub topology: Topology,
    /// `profile = "safe"`, or else `"rfc9111"`.
    pub is_safe: bool,
    /// Whether some clients arrive through a trusted load balancer.
    pub has_load_balancer: bool,
    /// The number of upstreams of each site.
    pub upstreams: usize,
    /// Whether the responses exceed `proxy.memory_bytes`.
    pub has_memory_pressure: bool,
    /// Whether there is a disk tier. It runs on threads of its own, so only the socket form has one.
    pub has_disk: bool,
    pub(super) form: Form,
    preset: Preset,
}

impl Setup {
    /// Preset, profile and topology cycle with coprime periods, so that any 120 consecutive seeds have every combination.
    pub(super) fn generate(seed: u64, form: Form, rng: &mut StdRng) -> Self {
        let topology = [Topology::Single, Topology::Single, Topology::Region, Topology::Single, Topology::Shield][(seed % 5) as usize];
        Self {
            topology,
            is_safe: seed % 3 != 2,
            has_load_balancer: rng.random_bool(0.6),
            upstreams: rng.random_range(1..=2),
            has_memory_pressure: rng.random_bool(0.3),
            has_disk: form == Form::Sockets && topology == Topology::Single,
            form,
            preset: PRESETS[(seed % 8) as usize],
        }
    }

    /// The name of the preset.
    #[must_use]
    pub const fn preset(&self) -> Option<&'static str> {
        self.preset.name
    }

    pub(super) fn daemons(&self) -> usize {
        if self.topology == Topology::Single { 1 } else { 3 }
    }

    pub(super) const fn memory_bytes(&self) -> u64 {
        if self.has_memory_pressure { 16 << 20 } else { 128 << 20 }
    }

    pub(super) const fn session_cookie(&self) -> &'static str {
        self.preset.session_cookie
    }

    /// Whether the configuration gives a lifetime to responses that have none.
    pub(super) fn has_default_ttl(&self) -> bool {
        self.preset.name == Some("wordpress")
    }

    /// Whether no response is compressed: a route with ESI requests `identity`, and in `rfc9111` the proxy does not compress.
    pub(super) fn never_compresses(&self) -> bool {
        !self.is_safe && matches!(self.preset.name, Some("magento" | "shopware" | "symfony"))
    }

    /// Whether the session cookie is part of the cache key.
    pub(super) fn keys_by_session(&self) -> bool {
        self.preset.session == Session::Keyed
    }

    /// Whether responses are stored without their `Set-Cookie`.
    pub(super) const fn strips_set_cookie(&self) -> bool {
        self.preset.strips_set_cookie
    }

    pub(super) fn cluster_file(&self, upstreams: &[SocketAddr], revision: Revision) -> String {
        let upstreams: Vec<String> = upstreams.iter().map(|address| format!("http://{address}")).collect();
        let (profile, shield) = (if self.is_safe { "safe" } else { "rfc9111" }, self.topology == Topology::Shield);
        let preset = self.preset.name.map(|name| format!("preset = {name:?}")).unwrap_or_default();
        // Magento assembles all HTML. The checks compare validators and ranges with the origin's, and an assembled page has neither.
        let esi = if self.preset.name == Some("magento") { "esi = \"on\"" } else { "" };
        let both = format!("upstreams = {upstreams:?}\nprofile = {profile:?}\nshield = {shield}\n{preset}\n{esi}");
        let deny = if revision.has_deny_list { format!("deny = \"kv:{DENY_LIST}\"") } else { String::new() };
        let closed = if revision.is_shop_closed { "[[origin.rule]]\nmatch = { path = \"/shop/*\" }\nrespond = 403" } else { "" };
        format!(
            r#"[[origin]]
hosts = ["{HOST}"]
{deny}
purge = {{ clients = ["{STAFF_NETWORK}"] }}
{both}
[[origin.rule]]
match = {{ path = "/staff/*", client = "{STAFF_NETWORK}" }}
cache = "off"
[[origin.rule]]
match = {{ path = ["/staff/*", "/wiki/Special:*"] }}
respond = 403
[[origin.rule]]
match = {{ path = "/live/*" }}
cache = "off"
[[origin.rule]]
match = {{ path = "/fixed/*" }}
cache = {{ ttl = "10min" }}
[[origin.rule]]
match = {{ path = "/stale/*" }}
stale = {{ while_revalidate = "1min", if_error = "1d" }}
[[origin.rule]]
match = {{ path = "/trial/*", cookie = "beta" }}
rewrite = "/beta{{path}}"
[[origin.rule]]
match = {{ path = "/trial/*", header = {{ X-Beta = "*" }} }}
request = {{ set = {{ X-Release = "beta" }} }}
[[origin.rule]]
match = {{ path = "/trial/*", client = "{STAFF_NETWORK}" }}
request = {{ set = {{ X-Release = "beta" }} }}

[[origin.rule]]
match = {{ path = "/secure/*" }}
redirect = "https://{{host}}{{path}}"
[[origin.rule]]
match = {{ path = "re:^/scripts/[^/]+/[^/]+/[^/]+[.]cgi$" }}
cache = "off"
[[origin.rule]]
match = {{ path = "re:^/scripts/[^/]+/[^/]+/[^/]+/" }}
respond = 403
[[origin.rule]]
match = {{ path = "/mounted/*" }}
strip_prefix = "/mounted"
cache = "off"

[[origin]]
hosts = ["{SHOP_HOST}"]
strip_prefix = "/shop"
purge = {{ clients = ["{STAFF_NETWORK}"] }}
{both}
{closed}
"#
        )
    }

    /// Whether the configuration keeps this request away from the cache.
    pub(super) fn bypasses(&self, section: Section, request: &RequestHead) -> bool {
        !request.is_read()
            || matches!(section, Section::Live | Section::Staff | Section::Scripts | Section::Mounted)
            || (self.preset.session == Session::Bypasses && request.headers.cookie(self.preset.session_cookie).is_some())
            || (self.preset.cookies == OtherCookies::Bypass && !application_cookies(request).is_empty())
            || (self.is_safe && request.headers.has("Authorization"))
    }

    /// The request that the origin should get for a client's request.
    pub(super) fn forward(&self, section: Section, request: &RequestHead, client: Ipv4Addr, is_https: bool) -> RequestHead {
        let mut forwarded = request.clone();
        forwarded.headers.set("X-Forwarded-Proto", if is_https { "https" } else { "http" });
        forwarded.headers.set("X-Forwarded-For", client);
        match section {
            Section::Trial if request.headers.cookie("beta").is_some() => forwarded.target.insert_str(0, "/beta"),
            Section::Trial if request.headers.has("X-Beta") || client == STAFF => forwarded.headers.set("X-Release", "beta"),
            Section::Shop | Section::Mounted => forwarded.target = request.target.trim_start_matches(section.prefix()).to_owned(),
            _ => {}
        }
        if self.bypasses(section, request) {
            return forwarded;
        }
        if self.preset.drops_campaigns {
            forwarded.target = forwarded.target.replace(&format!("&{CAMPAIGN}"), "");
        }
        if self.preset.sorts_query
            && let Some((path, query)) = forwarded.target.split_once('?')
        {
            let mut parameters: Vec<&str> = query.split('&').collect();
            parameters.sort_unstable();
            forwarded.target = format!("{path}?{}", parameters.join("&"));
        }
        if self.preset.cookies != OtherCookies::Forwarded {
            forwarded.headers.remove("Cookie");
            let kept = application_cookies(request);
            if self.preset.cookies != OtherCookies::Removed && !kept.is_empty() {
                forwarded.headers.add("Cookie", kept.join("; "));
            }
        }
        forwarded
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}, {}, {}", self.topology, self.preset.name.unwrap_or("no preset"), if self.is_safe { "safe" } else { "rfc9111" })?;
        let options = [
            (self.has_load_balancer, "load balancer"),
            (self.upstreams > 1, "two upstreams"),
            (self.has_memory_pressure, "memory pressure"),
            (self.has_disk, "disk tier"),
        ];
        options.iter().filter(|(is_on, _)| *is_on).try_for_each(|(_, name)| write!(f, ", {name}"))
    }
}
