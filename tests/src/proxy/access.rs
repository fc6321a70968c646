//! The generated test of access control (I8): every kind of credential, right and wrong, on every protocol.
//!
//! Each request is sent for a URL that an admitted client has put into the cache, and again for one that was never requested. Both must
//! get the same status, and a model says which. The origin repeats the identity that it got, so a response for another client shows.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use futures_util::TryStreamExt;
use isochrone_auth::signed_url::{SigningKey, sign};
use isochrone_config::ClusterSpec;
use isochrone_ident::NodeId;
use isochrone_proxy::upstream::SystemNet;
use isochrone_proxy::{NoObserver, Proxy, ProxyParts};
use isochrone_test_origin::{Origin, OriginRequest, Reply, TokenIssuer};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::Form;
use super::client::BodyStream;
use super::message::{Headers, Protocol, Request, RequestHead, ResponseHead, Upload};
use super::protocols::Connector;
use super::setup::{HOST, SHOP_HOST};
use crate::process::{Authority, Daemon, Spec, free_address, now};

/// The protected parts of the site. The last one is a site of its own.
const AREAS: [&str; 9] = ["jwt", "tenant", "premium", "signed", "basic", "staff", "forward", "per-url", "certificate"];
const KEYS: [&str; 3] =
    ["the current key, with 32 characters", "the previous key, with 32 characters", "a key that the site has never had"];
/// Of the password `pä:ss`.
const HASH: &str = "$2y$04$z7OZpO4StGF8S9MGC3bNcOf6Oy1T4uKlwS5I7v6HAX6zhvnoZ1He.";
/// A JWKS, and alice's tokens with RS256, ES256 and EdDSA, from another library.
const OTHER_TOKENS: &str = include_str!("../../../daemon/auth/src/pyjwt.txt");

/// What a client presents.
#[derive(Debug, Clone)]
enum Credential {
    Header(&'static str, String),
    /// A URL that is signed with this key, for this host, until this time, and then has this part replaced.
    Signature(usize, &'static str, u64, (&'static str, &'static str)),
    /// The index of a client certificate.
    Certificate(usize),
}

/// A credential, and each area that admits it with the identity that the origin gets.
type Client = (Credential, Vec<(&'static str, &'static str)>);

fn clients() -> Vec<Client> {
    let (issuer, far) = (TokenIssuer::new(1), 4_102_444_800);
    let bearer = |token: &str| Credential::Header("Authorization", format!("Bearer {token}"));
    let basic = |pair: &str| Credential::Header("Authorization", format!("Basic {}", STANDARD.encode(pair)));
    let cookie = |pair: &str| Credential::Header("Cookie", format!("_ga=1; {pair}"));
    let (alice, bob) = (issuer.token(json!({ "sub": "alice", "plan": "premium" })), issuer.token(json!({ "sub": "bob" })));
    let part = |token: &str, index: usize| token.split('.').nth(index).expect("three parts").to_owned();
    let mut admitted = vec![
        (bearer(&alice), vec![("jwt", ""), ("tenant", "alice"), ("premium", "")]),
        (bearer(&bob), vec![("jwt", ""), ("tenant", "bob")]),
        (cookie(&format!("jwt={bob}")), vec![("tenant", "bob")]),
        (basic("alice:pä:ss"), vec![("basic", "alice"), ("staff", "")]),
        (basic("bob:pä:ss"), vec![("basic", "bob")]),
        (cookie("session=alice"), vec![("forward", "alice"), ("per-url", "")]),
        (cookie("session=bob"), vec![("forward", "bob")]),
        (Credential::Signature(0, HOST, far, ("", "")), vec![("signed", "")]),
        (Credential::Signature(1, HOST, far + 1, ("", "")), vec![("signed", "")]),
        (Credential::Certificate(1), vec![("certificate", "CN=alice")]),
        (Credential::Certificate(2), vec![("certificate", "CN=bob")]),
    ];
    admitted.extend(OTHER_TOKENS.lines().skip(1).map(|token| (bearer(token), vec![("jwt", ""), ("tenant", "alice")])));
    let refused = [
        Credential::Header("X-User", "alice".to_owned()),
        bearer(&issuer.token(json!({ "sub": "alice", "exp": 1_000_000_000 }))),
        bearer(&issuer.token(json!({ "sub": "alice", "iss": "another" }))),
        bearer(&issuer.token(json!({ "sub": "alice", "aud": "another" }))),
        bearer(&TokenIssuer::new(2).token(json!({ "sub": "alice" }))),
        bearer(&format!("{}.{}.", URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#), part(&alice, 1))),
        bearer(&format!("{}.{}.{}", part(&bob, 0), part(&alice, 1), part(&bob, 2))),
        basic("alice:wrong"),
        basic("mallory:pä:ss"),
        cookie("session=mallory"),
        Credential::Signature(2, HOST, far, ("", "")),
        Credential::Signature(0, SHOP_HOST, far, ("", "")),
        Credential::Signature(0, HOST, 1_000_000_000, ("", "")),
        Credential::Signature(0, HOST, 1_000_000_000, ("=1000000000", "=9000000000")),
        Credential::Signature(0, HOST, far, ("/other/", "/")),
        Credential::Certificate(3),
    ];
    admitted.into_iter().chain(refused.map(|credential| (credential, Vec::new()))).collect()
}

fn cluster_file(origin: &str, client_ca: &str) -> String {
    let jwt = format!("jwks_url = '{origin}/jwks', issuer = 'id', audience = 'shop'");
    let access = [
        format!("jwt = {{ {jwt} }}"),
        format!("jwt = {{ {jwt}, cookie = 'jwt', headers = {{ X-User = 'sub' }} }}"),
        format!("jwt = {{ {jwt}, require = {{ plan = 'premium' }} }}"),
        format!("signed_url = {{ key = '{}', previous_key = '{}' }}", KEYS[0], KEYS[1]),
        format!("basic = {{ users = {{ alice = '{HASH}', bob = '{HASH}' }}, user_header = 'X-User' }}"),
        format!("basic = {{ users = {{ alice = '{HASH}' }} }}"),
        format!("forward = {{ url = '{origin}/auth', response_headers = 'X-User', ttl = '1min', send_url = false }}"),
        format!("forward = {{ url = '{origin}/auth', ttl = '1min' }}"),
    ];
    let rule = |(area, access)| format!("[[origin.rule]]\nmatch.path = '/{area}/*'\naccess = {{ {access} }}\n");
    format!(
        "[[origin]]\nhosts = '{HOST}'\nupstreams = '{origin}'\n{}\n[[origin]]\nhosts = '{SHOP_HOST}'\nupstreams = '{origin}'\n\
         client_certificates = {{ ca = '{client_ca}', subject_header = 'X-User' }}\n",
        AREAS.iter().zip(access).map(rule).collect::<String>()
    )
}

/// The origin, the issuer's keys and the forward service.
fn respond(request: &OriginRequest) -> Reply {
    let header = |name| request.find_header(name).unwrap_or_default();
    match (request.path(), header("cookie").split_once("session=")) {
        ("/jwks", _) => {
            let mut jwks: Value = serde_json::from_str(OTHER_TOKENS.lines().next().expect("a JWKS")).expect("JSON");
            jwks["keys"].as_array_mut().expect("keys").push(TokenIssuer::new(1).jwks()["keys"][0].take());
            Reply::page(jwks.to_string())
        }
        ("/auth", Some((_, "bob"))) if header("x-forwarded-uri").contains("per-url") => Reply::status("403 Forbidden").body(""),
        ("/auth", Some((_, user @ ("alice" | "bob")))) => Reply::page("").header("X-User", user),
        ("/auth", _) => Reply::status("302 Found").header("Location", "/login").body(""),
        _ => Reply::fresh(format!("secret {} for {}", request.target, header("x-user"))).header("ETag", "\"1\""),
    }
}

/// What a run has shown.
#[derive(Debug, Default)]
pub struct AccessReport {
    /// Each area and protocol with a cache hit.
    pub hits: std::collections::BTreeSet<String>,
    /// Empty if I8 held.
    pub violations: Vec<String>,
}

enum Daemons {
    InProcess(Proxy),
    /// For each site: a connector without a client certificate, and one for each certificate.
    Process(Box<Daemon>, std::net::SocketAddr, Box<[[Connector; 4]; 2]>),
}

impl Daemons {
    fn in_process(origin: &str) -> Self {
        let (wall, net, background, observer) =
            (Arc::new(now), Arc::new(SystemNet::from_system()), tokio::runtime::Handle::current(), Arc::new(NoObserver));
        let proxy =
            Proxy::new(ProxyParts { wall, net, seed: 1, background, cache: Default::default(), table: Default::default(), observer });
        let file = ClusterSpec::parse(&cluster_file(origin, "/unused"), "cluster.toml").expect("a valid file");
        proxy.activate(&file.site_list().iter().take(1).cloned().collect()).expect("valid sites");
        Self::InProcess(proxy)
    }

    fn process(origin: &str) -> Self {
        let (authority, address) = (Authority::new(), free_address());
        let spec =
            Spec::new("us-east", 1).with(&format!("[proxy]\nlisten = '{address}'\ntls = {{ cert = 'site.crt', key = 'site.key' }}\n"));
        let mut daemon = Daemon::prepare(&authority, &spec, free_address());
        authority.issue("us-east", NodeId(9), &[HOST.to_owned(), SHOP_HOST.to_owned()]).write(daemon.dir.path(), "site").expect("written");
        let [(ca, own), (_, foreign)] = [(); 2].map(|()| client_ca());
        let ca_file = daemon.dir.path().join("clients.pem");
        std::fs::write(&ca_file, ca).expect("written");
        daemon.start_again();
        daemon.wait_ready();
        daemon.apply(&cluster_file(origin, &ca_file.display().to_string()));
        let identities = [None, Some(own("alice")), Some(own("bob")), Some(foreign("alice"))];
        let connectors = [HOST, SHOP_HOST]
            .map(|host| identities.each_ref().map(|identity| Connector::new(&authority.ca.certificate).with_host(host, identity.as_ref())));
        Self::Process(Box::new(daemon), address, Box::new(connectors))
    }

    async fn send(&self, request: &Request, connection: (usize, usize)) -> Result<(ResponseHead, BodyStream), String> {
        match self {
            Self::InProcess(proxy) => super::simulated::send(proxy, request).await,
            Self::Process(_, address, connectors) => connectors[connection.0][connection.1].send(*address, request).await,
        }
    }
}

/// A CA in PEM format, and a function that issues its client certificates.
fn client_ca() -> (String, impl Fn(&str) -> (rcgen::Certificate, rcgen::KeyPair)) {
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let ca = rcgen::CertifiedIssuer::self_signed(params, rcgen::KeyPair::generate().expect("a key")).expect("a CA");
    (ca.pem(), move |name: &str| {
        let (mut params, key) = (rcgen::CertificateParams::default(), rcgen::KeyPair::generate().expect("a key"));
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        (params.signed_by(&key, &ca).expect("signed"), key)
    })
}

fn request(area: &str, name: &str, credential: &Credential, protocol: Protocol, extra: (&str, &str)) -> Request {
    let (mut headers, mut target) = (Headers::default(), format!("/{area}/{name}"));
    headers.add("Host", if area == "certificate" { SHOP_HOST } else { HOST });
    match credential {
        Credential::Header(name, value) => headers.add(name, value),
        Credential::Signature(key, host, expires, (from, to)) => {
            let signed = if *from == "/other/" { format!("/{area}/other/{name}") } else { target };
            target = sign(&SigningKey::new(KEYS[*key].as_bytes()), host, &signed, *expires).replacen(from, to, 1);
        }
        Credential::Certificate(_) => {}
    }
    let method = if extra.0 == "HEAD" { "HEAD" } else { "GET" }.to_owned();
    if !extra.1.is_empty() {
        headers.add(extra.0, extra.1);
    }
    Request {
        id: 1,
        daemon: 0,
        protocol,
        is_tls: true,
        peer: [127, 0, 0, 1].into(),
        head: RequestHead { method, target, headers },
        upload: Upload::None,
    }
}

async fn check(
    daemons: &Daemons,
    random: &mut StdRng,
    (area, (credential, admits), protocol): (&str, &Client, Protocol),
    report: &mut AccessReport,
) {
    let extras =
        [("", ""), ("", ""), ("HEAD", ""), ("If-None-Match", "\"1\""), ("Range", "bytes=0-"), ("X-User", "bob"), ("X_User", "bob")];
    let (extra, site) = (*extras.choose(random).expect("a choice"), usize::from(area == "certificate"));
    // Sometimes the connection was made for the other site, whose certificate covers both.
    let connection = (
        if site == 1 && random.random_bool(0.2) { 0 } else { site },
        if let Credential::Certificate(index) = credential { *index } else { 0 },
    );
    let is_usable = site == 0 || (connection.0 == 1 && protocol != Protocol::Http3);
    let identity = admits.iter().find(|(own, _)| *own == area && is_usable).map(|(_, identity)| *identity);
    let mut statuses = Vec::new();
    for name in ["stored".to_owned(), "stored".to_owned(), format!("new-{}", random.random::<u64>())] {
        let request = request(area, &name, credential, protocol, extra);
        let read = async {
            let (head, body) = daemons.send(&request, connection).await?;
            Ok::<_, String>((head, String::from_utf8_lossy(&body.try_collect::<Vec<_>>().await?.concat()).into_owned()))
        };
        // A foreign client certificate fails the handshake, which leaves the status 0.
        let (head, body) = tokio::time::timeout(Duration::from_secs(30), read).await.expect("a response in time").unwrap_or_default();
        let is_served = matches!(head.status, 200 | 206 | 304);
        let is_right = identity.map_or(!is_served && !body.contains("secret /") && !head.headers.has("ETag"), |identity| {
            is_served
                && head.headers.lists("Cache-Control", "private")
                && (body.is_empty() || body == format!("secret /{area}/{name} for {identity}"))
        });
        if !is_right {
            report.violations.push(format!("I8: expected {identity:?} for {request}\n  -> {}{} {body}", head.status, head.headers));
        }
        if head.headers.get("Cache-Status").is_some_and(|status| status.contains("; hit")) {
            report.hits.insert(format!("{area} {protocol:?}"));
        }
        statuses.push(if is_served { 200 } else { head.status });
    }
    if statuses.iter().any(|status| *status != statuses[0]) {
        report.violations.push(format!("I8: a hit and a miss differ for {credential:?} in {area} over {protocol:?}: {statuses:?}"));
    }
}

/// Runs every client against every area over every protocol, in an order and with further headers that depend on the seed.
/// [`Form::Simulated`] calls a proxy in this thread, and has no client certificates.
#[must_use]
pub fn run(seed: u64, form: Form) -> AccessReport {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(async {
        let (origin, clients, mut random) = (Origin::start(respond).await, clients(), StdRng::seed_from_u64(seed));
        let daemons = if form == Form::Sockets { Daemons::process(&origin.url()) } else { Daemons::in_process(&origin.url()) };
        let (mut cases, mut report) = (Vec::new(), AccessReport::default());
        for area in AREAS.into_iter().filter(|area| form == Form::Sockets || *area != "certificate") {
            for client in &clients {
                cases.extend([Protocol::Http1, Protocol::Http2, Protocol::Http3].map(|protocol| (area, client, protocol)));
            }
        }
        cases.shuffle(&mut random);
        // The admitted clients come first, so that there is something to leak.
        let admitted = cases.iter().copied().filter(|(area, (_, admits), _)| admits.iter().any(|(own, _)| own == area));
        for case in admitted.chain(cases.iter().copied()) {
            Box::pin(check(&daemons, &mut random, case, &mut report)).await;
        }
        let has_credential = |request: &OriginRequest| request.find_header("authorization").is_some() || request.raw.contains("jwt=");
        let leaked = origin.requests().into_iter().filter(|request| request.path() != "/auth" && has_credential(request));
        report.violations.extend(leaked.map(|request| format!("the origin got a credential: {}", request.raw)));
        if let Daemons::Process(daemon, ..) = &daemons {
            report
                .violations
                .extend(daemon.log().lines().filter(|line| line.contains("eyJ")).map(|line| format!("the log has a token: {line}")));
        }
        report
    })
}
