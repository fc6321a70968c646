//! The keys of the caching proxy in the node file. Which sites it stands before is said in the cluster file.

use crate::kind::Kind;
use crate::node_keys::{HOUR, bytes, count, span};
use crate::schema::KeySpec;
use crate::shape::Shape;
use crate::units::{ByteSize, Span};

const ADDRESS: Kind = Kind::Text(Shape::Address);
const PATH: Kind = Kind::Text(Shape::Path);
const SHARE: Kind = Kind::Number { min: 0.0, max: 1.0 };
static RANGE: Kind = Kind::Text(Shape::AddressRange);
const RANGES: Kind = Kind::List { item: &RANGE, max: 4096 };

pub(crate) const PROXY: &[KeySpec] = &[
    KeySpec::new(
        "proxy.listen",
        ADDRESS,
        "Where visitors connect: by HTTPS with [proxy.tls], else by HTTP. Unset, there is no proxy. Open to everybody by purpose, so that it needs no authentication.",
    )
    .example("0.0.0.0:443"),
    KeySpec::new(
        "proxy.to",
        Kind::Text(Shape::UpstreamUrl),
        "One site, for every host that no origin of the cluster file has: what `isochrone proxy --to` sets. Unset, such a host is answered 421.",
    )
    .needs(&["proxy.listen"])
    .example("http://127.0.0.1:3000"),
    KeySpec::new(
        "proxy.profile",
        Kind::Choice(&["safe", "rfc9111"]),
        "Who decides what is cached of the site in proxy.to: \"safe\" stores no answer with Set-Cookie, and guesses no lifetime for visitors with cookies; \"rfc9111\" is the RFC alone.",
    )
    .default("safe"),
    KeySpec::new(
        "proxy.plain_listen",
        ADDRESS,
        "With [proxy.tls]: where visitors connect by plain HTTP besides. A rule of the origin with redirect = \"https://{host}{path}\" sends them on to HTTPS.",
    )
    .needs(&["proxy.listen"])
    .example("0.0.0.0:80"),
    KeySpec::new(
        "proxy.http3",
        Kind::Bool,
        "With [proxy.tls]: whether HTTP/3 is spoken too, on the same port over UDP. Answers tell visitors of it (Alt-Svc); switch it off where UDP does not get through.",
    )
    .default("true"),
    KeySpec::new("proxy.threads", count(0, 1024), "Threads that serve visitors, each with its own listening socket. 0 is one for each core.").default("0"),
    KeySpec::new(
        "proxy.max_connections",
        count(1, 1_000_000),
        "Connections of visitors at a time; a further one is answered 503 and closed, with TLS just closed. Each takes a file descriptor, and one more while its \
         request is at an origin (LimitNOFILE in the systemd unit).",
    )
    .default("25000"),
    KeySpec::new(
        "proxy.memory_bytes",
        bytes(ByteSize::mib(8), ByteSize::gib(1 << 20)),
        "The one budget for all that is cached in memory: keys, header fields, bodies, variants, tags, markers of what cannot be cached, and answers that are on their way in. \
         It is taken as it fills, beside store.memory_bytes. The default fits a machine with 1GiB; a site is served best when all its pages find room.",
    )
    .default("256MiB"),
    KeySpec::new(
        "proxy.disk_dir",
        PATH,
        "A directory of its own for cached answers that memory has no room for, and that are there again after a restart. Unset, memory is all there is.",
    )
    .example("/var/cache/isochrone"),
    KeySpec::new("proxy.disk_bytes", bytes(ByteSize::mib(64), ByteSize::gib(1 << 20)), "The most that cached answers may take in proxy.disk_dir.")
        .default("10GiB"),
    KeySpec::new(
        "proxy.trusted",
        RANGES,
        "Load balancers and CDNs before this daemon. Only they are believed when they say for whom they ask (X-Forwarded-For, X-Forwarded-Proto); whoever else says so is \
         taken for the client.",
    )
    .default(""),
    KeySpec::new(
        "proxy.forwarded",
        Kind::Bool,
        "Whether those in proxy.trusted say it in Forwarded (RFC 7239), and X-Forwarded-For is not to be believed. Origins then get Forwarded as well.",
    )
    .default("false"),
    KeySpec::new(
        "proxy.proxy_protocol",
        RANGES,
        "Load balancers whose connections begin with a PROXY protocol header, version 1 or 2, which names the visitor. Theirs have to, and others must not.",
    )
    .default(""),
    KeySpec::new(
        "proxy.header_timeout",
        span(Span::millis(100), HOUR),
        "The longest that the headers of a request may take to arrive once they began, and a TLS handshake; after it the answer is 408. Against clients that drip them.",
    )
    .default("15s"),
    KeySpec::new(
        "proxy.body_idle_timeout",
        span(Span::millis(100), HOUR),
        "The longest pause inside a request's body. The whole upload may take as long as it wants.",
    )
    .default("1min"),
    KeySpec::new(
        "proxy.keep_alive",
        span(Span::millis(100), HOUR),
        "How long a connection may stay open between requests. Longer than the 60s of common load balancers, so that they close first.",
    )
    .default("75s"),
    KeySpec::new(
        "proxy.header_bytes",
        bytes(ByteSize::kib(8), ByteSize::mib(1)),
        "The longest request line and headers together; above it the answer is 431. The default has room for 64KiB of cookies.",
    )
    .default("80KiB"),
    KeySpec::new("proxy.header_fields", count(16, 256), "The most header fields of a request; above it the answer is 431.").default("200"),
    KeySpec::new("proxy.http2_streams", count(1, 10_000), "Requests at a time on one HTTP/2 connection.").default("128"),
    KeySpec::new(
        "proxy.purge_listen",
        ADDRESS,
        "A listener for purges alone, for a CMS that cannot ask proxy.listen. It takes them from the same clients.",
    )
    .needs(&["proxy.listen"])
    .example("10.0.0.5:6081"),
    KeySpec::new(
        "proxy.purge_clients",
        RANGES,
        "Who may purge pages of every origin, with PURGE and its like; an origin may name further clients for its own. Anybody else gets 405. What counts is the visitor's \
         address: list a load balancer in proxy.trusted, and never here, or all its visitors can purge.",
    )
    .default(""),
];

pub(crate) const PROXY_CLUSTER: &[KeySpec] = &[
    KeySpec::new(
        "proxy.cluster.lease",
        span(Span::secs(1), Span::secs(30)),
        "A daemon that has not compared its purges with a majority for so long counts as cut off. A purge waits as long for a daemon that has just fallen silent.",
    )
    .default("3s"),
    KeySpec::new(
        "proxy.cluster.heartbeat",
        span(Span::millis(20), Span::millis(500)),
        "How often purges are compared with each other daemon, counts of rate limits are sent, and sets of denied addresses are read.",
    )
    .default("250ms"),
    KeySpec::new(
        "proxy.cluster.plugin_wait",
        span(Span::millis(10), Span::secs(60)),
        "The longest that the purge request of a CMS waits for the regions; some give up after 1s. The purge goes on afterwards.",
    )
    .default("800ms"),
    KeySpec::new(
        "proxy.cluster.journal_bytes",
        bytes(ByteSize::kib(64), ByteSize::gib(1)),
        "Memory for recent purges, about 250 bytes each, from which a daemon that was away catches up. One that has missed more empties its cache.",
    )
    .default("16MiB"),
    KeySpec::new("proxy.cluster.home_wait", span(Span::millis(10), HOUR), "How long a miss waits for a silent home daemon before it goes to the origin itself. A home that is waiting for the origin is not silent.")
        .default("5s"),
    KeySpec::new("proxy.cluster.fills", count(0, 512), "Misses that this daemon sends to others at a time, and that it takes from others. Further ones go to the origin.")
        .default("256"),
    KeySpec::new(
        "proxy.cluster.refreshes",
        count(1, 10_000),
        "Pages that this daemon refreshes in the background at a time: stale ones, as after a soft purge, and hot ones.",
    )
    .default("64"),
    KeySpec::new("proxy.cluster.hot_hits", count(0, 1_000_000), "A page with so many hits in the last tenth of its lifetime is refreshed before it expires. 0: none is.")
        .default("8"),
];

static CERTIFICATE: &[KeySpec] = &[
    KeySpec::new("cert", PATH, "The certificate chain, PEM, leaf first.").required().example("/etc/isochrone/shop.pem"),
    KeySpec::new("key", PATH, "The private key of that certificate, PEM.").required().example("/etc/isochrone/shop.key"),
];

pub(crate) const PROXY_TLS: &[KeySpec] = &[
    KeySpec::new(
        "proxy.tls.cert",
        PATH,
        "The certificate chain, PEM, leaf first. Visitors get the certificate that has the name they ask for, an exact one before a wildcard. All certificates are watched \
         and reloaded.",
    )
    .needs(&["proxy.tls.key"])
    .example("/etc/isochrone/site.pem"),
    KeySpec::new("proxy.tls.key", PATH, "The private key of that certificate, PEM.").needs(&["proxy.tls.cert"]).example("/etc/isochrone/site.key"),
    KeySpec::new(
        "proxy.tls.directory",
        PATH,
        "A directory with further certificates: each NAME.pem or NAME.crt has its key in NAME.key. Those that are added later are taken up too.",
    )
    .example("/etc/isochrone/certificates"),
    KeySpec::new("proxy.tls.certificate", Kind::Tables(CERTIFICATE), "Further certificates, one by one.").default(""),
];

pub(crate) const PROXY_LOG: &[KeySpec] = &[
    KeySpec::new(
        "proxy.log.format",
        Kind::Choice(&["json", "combined", "off"]),
        "\"json\": an object a line, with the cache's word, its reason, and how long the origin took. \"combined\": as Apache httpd and nginx write it. \"off\": none.",
    )
    .default("json"),
    KeySpec::new("proxy.log.file", PATH, "The file that lines are added to; after it was renamed, a new one is begun. Unset is standard output.")
        .example("/var/log/isochrone/access.log"),
];

pub(crate) const PROXY_LOG_SAMPLE: &[KeySpec] = &[
    KeySpec::new("proxy.log.sample.hit", SHARE, "Of the answers from the cache. On a busy site a hundredth tells as much.").default("1.0"),
    KeySpec::new("proxy.log.sample.error", SHARE, "Of the answers with 5xx, and of those that broke off.").default("1.0"),
    KeySpec::new("proxy.log.sample.other", SHARE, "Of all others: misses, what is never cached, redirects and refusals.").default("1.0"),
];
