//! The caching proxy's settings in the node file. The sites that it serves are defined in the cluster file.

use crate::key_spec::{HOUR, KeySpec, Kind, bytes, count, span};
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
        "The address of the caching proxy. It serves HTTPS with [proxy.tls] or certificates.acme, and plain HTTP otherwise. If unset, the \
         proxy is off. This listener is meant to be public, so it requires no authentication.",
    )
    .example("0.0.0.0:443"),
    KeySpec::new(
        "proxy.to",
        Kind::Text(Shape::UpstreamUrl),
        "The upstream for every host that matches no origin in the cluster file. `isochrone proxy --to` sets it. If unset, requests for \
         such hosts get 421.",
    )
    .needs(&["proxy.listen"])
    .example("http://127.0.0.1:3000"),
    KeySpec::new(
        "proxy.profile",
        Kind::Choice(&["safe", "rfc9111"]),
        "The defaults for what is cached from proxy.to. \"safe\": responses with Set-Cookie are not cached, and requests with cookies get \
         no heuristic freshness lifetime. \"rfc9111\": only the RFC's rules apply.",
    )
    .default("safe"),
    KeySpec::new(
        "proxy.plain_listen",
        ADDRESS,
        "An additional plain HTTP listener, for use with HTTPS. To redirect its clients to HTTPS, give the origin a rule with \
         redirect = \"https://{host}{path}\".",
    )
    .needs(&["proxy.listen"])
    .example("0.0.0.0:80"),
    KeySpec::new(
        "proxy.http3",
        Kind::Bool,
        "Whether to also serve HTTP/3, on the same port over UDP. Applies only with HTTPS. Responses advertise it in Alt-Svc. Turn \
         it off if UDP is blocked.",
    )
    .default("true"),
    KeySpec::new(
        "proxy.threads",
        count(0, 1024),
        "The number of threads that serve the proxy's clients, each with its own listening socket. 0 means one per core.",
    )
    .default("0"),
    KeySpec::new(
        "proxy.max_connections",
        count(1, 1_000_000),
        "The maximum number of open client connections. Further connections get 503 and are closed. With TLS they are closed without a \
         response. Each connection uses a file descriptor, and a second one during an upstream request (see LimitNOFILE in the systemd \
         unit).",
    )
    .default("25000"),
    KeySpec::new(
        "proxy.memory_bytes",
        bytes(ByteSize::mib(8), ByteSize::gib(1 << 20)),
        "The memory budget for the whole cache: keys, headers, bodies, variants, tags, markers for uncacheable responses, and fills in \
         flight. Memory is allocated as the cache grows, in addition to store.memory_bytes. The default follows the machine's memory. For \
         the best hit ratio, make it large enough for the whole site.",
    )
    .default("256MiB"),
    KeySpec::new(
        "proxy.disk_dir",
        PATH,
        "A dedicated directory for the disk tier. It holds cached responses that do not fit in memory, and keeps them across restarts. If \
         unset, responses are cached only in memory.",
    )
    .example("/var/cache/isochrone"),
    KeySpec::new(
        "proxy.disk_bytes",
        bytes(ByteSize::mib(64), ByteSize::gib(1 << 20)),
        "The maximum size of the cached responses in proxy.disk_dir.",
    )
    .default("10GiB"),
    KeySpec::new(
        "proxy.trusted",
        RANGES,
        "The addresses of trusted load balancers and CDNs in front of this daemon. X-Forwarded-For and X-Forwarded-Proto are accepted \
         only from them. Any other sender is treated as the client.",
    )
    .default(""),
    KeySpec::new(
        "proxy.forwarded",
        Kind::Bool,
        "Whether the addresses in proxy.trusted identify the client in Forwarded (RFC 7239). If so, X-Forwarded-For is not trusted, and \
         origins also receive Forwarded.",
    )
    .default("false"),
    KeySpec::new(
        "proxy.proxy_protocol",
        RANGES,
        "The addresses of load balancers that send a PROXY protocol header (version 1 or 2) with the client's address. Connections from \
         these addresses must start with the header, and other connections must not.",
    )
    .default(""),
    KeySpec::new(
        "proxy.header_timeout",
        span(Span::millis(100), HOUR),
        "The timeout for receiving a request's headers, from their first byte. After it, the client gets 408. It also applies to the TLS \
         handshake. Keep it short to limit slowloris attacks.",
    )
    .default("15s"),
    KeySpec::new(
        "proxy.body_idle_timeout",
        span(Span::millis(100), HOUR),
        "The timeout between two reads of a request body. It does not limit the duration of the whole upload.",
    )
    .default("1min"),
    KeySpec::new(
        "proxy.keep_alive",
        span(Span::millis(100), HOUR),
        "The keep-alive timeout for idle client connections. The default is longer than the 60s of common load balancers, so that they \
         close first.",
    )
    .default("75s"),
    KeySpec::new(
        "proxy.header_bytes",
        bytes(ByteSize::kib(8), ByteSize::mib(1)),
        "The maximum size of the request line and headers together. Larger requests get 431. The default fits 64KiB of cookies.",
    )
    .default("80KiB"),
    KeySpec::new("proxy.header_fields", count(16, 256), "The maximum number of headers in a request. Requests with more get 431.")
        .default("200"),
    KeySpec::new("proxy.http2_streams", count(1, 10_000), "The maximum number of concurrent requests on one HTTP/2 connection.")
        .default("128"),
    KeySpec::new(
        "proxy.purge_listen",
        ADDRESS,
        "An additional listener that accepts only purges, for a CMS that cannot use proxy.listen. The same clients are allowed to purge \
         on both.",
    )
    .needs(&["proxy.listen"])
    .example("10.0.0.5:6081"),
    KeySpec::new(
        "proxy.purge_clients",
        RANGES,
        "Client addresses that may purge any origin with PURGE and similar requests. An origin can allow more clients for itself. All \
         others get 405. List a load balancer in proxy.trusted and never here, or every client behind it can purge.",
    )
    .default(""),
];

pub(crate) const PROXY_CLUSTER: &[KeySpec] = &[
    KeySpec::new(
        "proxy.cluster.lease",
        span(Span::secs(1), Span::secs(30)),
        "How long a daemon may go without syncing purges with a majority before it counts as isolated. A purge waits up to this long for \
         a daemon that has just become unreachable.",
    )
    .default("3s"),
    KeySpec::new(
        "proxy.cluster.heartbeat",
        span(Span::millis(20), Span::millis(500)),
        "How often a daemon syncs purges with each other daemon, sends its rate limit counts, and reads the sets of denied addresses.",
    )
    .default("250ms"),
    KeySpec::new(
        "proxy.cluster.plugin_wait",
        span(Span::millis(10), Span::secs(60)),
        "How long a purge request from a CMS waits for the other regions. The purge continues after the response. Some plugins time out \
         after 1s.",
    )
    .default("800ms"),
    KeySpec::new(
        "proxy.cluster.journal_bytes",
        bytes(ByteSize::kib(64), ByteSize::gib(1)),
        "Memory for the journal of recent purges, at about 250 bytes each. A daemon that was unreachable catches up from it. A daemon \
         that has missed more than the journal holds empties its cache.",
    )
    .default("16MiB"),
    KeySpec::new(
        "proxy.cluster.home_wait",
        span(Span::millis(10), HOUR),
        "How long a miss waits for an unresponsive home daemon before it goes directly to the origin. A home daemon that is waiting for \
         the origin does not count as unresponsive.",
    )
    .default("5s"),
    KeySpec::new(
        "proxy.cluster.fills",
        count(0, 512),
        "The maximum number of misses in flight that this daemon forwards to other daemons, and also the maximum that it accepts from \
         them. Further misses go directly to the origin.",
    )
    .default("256"),
    KeySpec::new(
        "proxy.cluster.refreshes",
        count(1, 10_000),
        "The maximum number of concurrent background refreshes. They renew stale responses, such as those after a soft purge, and hot \
         ones (see proxy.cluster.hot_hits).",
    )
    .default("64"),
    KeySpec::new(
        "proxy.cluster.hot_hits",
        count(0, 1_000_000),
        "The number of hits in the last tenth of a response's lifetime that triggers a refresh before it expires. 0 disables early \
         refreshes.",
    )
    .default("8"),
];

static CERTIFICATE: &[KeySpec] = &[
    KeySpec::new("cert", PATH, "The certificate chain in PEM format, leaf first.").required().example("/etc/isochrone/shop.pem"),
    KeySpec::new("key", PATH, "The certificate's private key, in PEM format.").required().example("/etc/isochrone/shop.key"),
];

pub(crate) const PROXY_TLS: &[KeySpec] = &[
    KeySpec::new(
        "proxy.tls.cert",
        PATH,
        "The certificate chain in PEM format, leaf first. With several certificates, the client's server name (SNI) selects one, and an \
         exact name takes precedence over a wildcard. All certificates are reloaded when their files change.",
    )
    .needs(&["proxy.tls.key"])
    .example("/etc/isochrone/site.pem"),
    KeySpec::new("proxy.tls.key", PATH, "The private key for proxy.tls.cert, in PEM format.")
        .needs(&["proxy.tls.cert"])
        .example("/etc/isochrone/site.key"),
    KeySpec::new(
        "proxy.tls.directory",
        PATH,
        "A directory of additional certificates. Each NAME.pem or NAME.crt needs its key in NAME.key. Files that are added later are \
         loaded too.",
    )
    .example("/etc/isochrone/certificates"),
    KeySpec::new("proxy.tls.certificate", Kind::Tables(CERTIFICATE), "Additional certificates, listed individually.").default(""),
];

pub(crate) const PROXY_LOG: &[KeySpec] = &[
    KeySpec::new(
        "proxy.log.format",
        Kind::Choice(&["json", "combined", "off"]),
        "The access log's format. \"json\": one object per line, with the cache status, its reason and the upstream's response time. \
         \"combined\": the format of Apache httpd and nginx. \"off\": no access log.",
    )
    .default("json"),
    KeySpec::new(
        "proxy.log.file",
        PATH,
        "The file that the access log is appended to. If it is renamed, as in log rotation, a new file is created. Defaults to standard \
         output.",
    )
    .example("/var/log/isochrone/access.log"),
];

pub(crate) const PROXY_LOG_SAMPLE: &[KeySpec] = &[
    KeySpec::new("proxy.log.sample.hit", SHARE, "The fraction of cache hits that are logged. On a busy site, 0.01 is enough.")
        .default("1.0"),
    KeySpec::new("proxy.log.sample.error", SHARE, "The fraction of 5xx responses and aborted responses that are logged.").default("1.0"),
    KeySpec::new(
        "proxy.log.sample.other",
        SHARE,
        "The fraction of all other responses that are logged: misses, uncacheable responses, redirects and rejections.",
    )
    .default("1.0"),
];
