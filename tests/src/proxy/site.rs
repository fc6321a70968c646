//! The site that every daemon's proxy caches during a cluster simulation: its origin, its clients, and what they may be served.
//!
//! Pages are edited and purged while daemons crash, join and are partitioned. The checks hold under any fault:
//!
//! - A settled purge is never undone, unless the response says `detail=isolated` (U5).
//! - A client's private page goes to no other client (I1).
//! - A page that nobody purges stays cached for as long as its daemon runs, whatever happens to other daemons (U8).
//! - A daemon that is ready knows the site (M13).

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::{StatusCode, Version};
use http_body_util::BodyExt;
use isochrone_node::{Node, WallClock};
use isochrone_proxy::cache::{CacheOptions, Purge};
use isochrone_proxy::route::TableSettings;
use isochrone_proxy::upstream::{Io, Net, Resolved};
use isochrone_proxy::{ClientInfo, NoInterim, NoObserver, Proxy, ProxyParts, body};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio::io::{AsyncWriteExt, BufReader, DuplexStream};
use tokio::time::sleep;

use super::http1::read_head;
use crate::shared::{Shared, Stage, lock};
use crate::violation::ViolationKind;

/// The site's part of the cluster file.
pub const ORIGIN_TABLE: &str = "\n[[origin]]\nhosts = [\"site.example\"]\nupstreams = [\"http://127.0.0.1:8000\"]\nshield = true\n";
const HOST: &str = "site.example";
const PAGES: usize = 6;
/// Clients of each daemon. The first one is the editor, since a purge can take seconds.
const CLIENTS: u64 = 3;
/// The longest pause of a client, and the longest time that the origin takes to respond.
const PAUSE_MS_MAX: u64 = 300;

/// The origin's content, and what the caches have promised.
#[derive(Debug, Default)]
pub struct Site {
    /// The current edition of each page.
    editions: [u64; PAGES],
    /// The edition of each page when its last settled purge was sent.
    settled: [u64; PAGES],
    /// How many purges were settled.
    pub purges: u64,
    /// How many responses were hits.
    pub hits: u64,
}

/// The proxy of one daemon.
pub(crate) fn proxy(shared: &Arc<Shared>, me: usize, wall: WallClock) -> Proxy {
    Proxy::new(ProxyParts {
        wall,
        net: Arc::new(OriginNet(Arc::clone(shared))),
        seed: shared.seed ^ me as u64,
        background: tokio::runtime::Handle::current(),
        cache: CacheOptions { memory_bytes: 8 << 20, ..CacheOptions::default() },
        table: TableSettings { own_name: format!("daemon-{me}"), ..TableSettings::default() },
        observer: Arc::new(NoObserver),
    })
}

struct OriginNet(Arc<Shared>);

impl Net for OriginNet {
    fn resolve(&self, _: &str) -> BoxFuture<'static, io::Result<Resolved>> {
        Box::pin(std::future::ready(Err(io::ErrorKind::NotFound.into())))
    }

    fn connect(&self, _: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        let (near, far) = tokio::io::duplex(16 << 10);
        tokio::spawn(serve_origin(Arc::clone(&self.0), BufReader::new(far)));
        Box::pin(std::future::ready(Ok(Box::new(near) as Box<dyn Io>)))
    }
}

/// The origin renders a page first and responds later, so that purges overtake fills.
async fn serve_origin(shared: Arc<Shared>, mut connection: BufReader<DuplexStream>) -> io::Result<()> {
    loop {
        let ([_, target, _], headers) = read_head(&mut connection).await?;
        let (control, content, delay_ms) = match target.strip_prefix("/page/").and_then(|page| page.parse::<usize>().ok()) {
            Some(page) => {
                let edition = lock(&shared.site).editions[page];
                (format!("max-age=86400\r\nSurrogate-Key: page-{page}"), edition.to_string(), edition * 97 % PAUSE_MS_MAX)
            }
            None if target == "/account" => ("private".to_owned(), headers.get("Cookie").unwrap_or_default().to_owned(), 50),
            None => ("max-age=86400".to_owned(), target, 5),
        };
        sleep(Duration::from_millis(delay_ms)).await;
        let response = format!("HTTP/1.1 200 OK\r\nCache-Control: {control}\r\nContent-Length: {}\r\n\r\n{content}", content.len());
        connection.write_all(response.as_bytes()).await?;
    }
}

/// One run of a daemon, as the site's clients see it.
#[derive(Clone)]
pub(crate) struct SiteClient {
    pub(crate) shared: Arc<Shared>,
    pub(crate) proxy: Arc<Proxy>,
    pub(crate) me: usize,
}

struct Served {
    content: String,
    is_hit: bool,
    is_isolated: bool,
}

impl SiteClient {
    /// Starts the clients, which send requests from when the daemon is ready.
    pub(crate) fn spawn(&self, node: &Node, incarnation: u64) {
        for number in 0..CLIENTS {
            let (client, node) = (self.clone(), node.clone());
            let rng = StdRng::seed_from_u64(self.shared.seed ^ (self.me as u64) << 48 ^ incarnation << 40 ^ number << 32 ^ 0x517e);
            tokio::spawn(async move {
                while !node.is_ready() {
                    sleep(Duration::from_millis(10)).await;
                }
                client.browse(rng, number == 0).await;
            });
        }
    }

    async fn browse(&self, mut rng: StdRng, is_editor: bool) {
        let mut is_logo_cached = false;
        loop {
            sleep(Duration::from_millis(rng.random_range(1..=PAUSE_MS_MAX))).await;
            if !matches!(self.shared.stage(), Stage::Work) || !self.shared.is_listening(self.me) {
                continue;
            }
            let page = rng.random_range(0..PAGES);
            match rng.random_range(0..100) {
                0..20 if is_editor => drop(self.edit_and_purge(page, rng.random()).await),
                _ if is_editor => {}
                0..10 => self.get_account(rng.random()).await,
                10..30 => self.get_logo(&mut is_logo_cached).await,
                _ => drop(self.get_page(page).await),
            }
        }
    }

    /// Returns whether every region applied the purge.
    async fn edit_and_purge(&self, page: usize, is_by_tag: bool) -> bool {
        let edition = {
            let editions = &mut lock(&self.shared.site).editions;
            editions[page] += 1;
            editions[page]
        };
        let purge = if is_by_tag { json!({"tag": format!("page-{page}")}) } else { json!({"url": format!("{HOST}/page/{page}")}) };
        let receipt = self.proxy.purge(&serde_json::from_value::<Purge>(purge).expect("a valid purge")).await;
        self.shared.record(format_args!("purge {} page {page} edition {edition} settled {}", self.me, receipt.is_settled));
        if receipt.is_settled {
            let mut site = lock(&self.shared.site);
            site.settled[page] = site.settled[page].max(edition);
            site.purges += 1;
        }
        receipt.is_settled && receipt.regions.iter().all(isochrone_proxy::cluster::RegionPurged::is_applied)
    }

    /// Returns whether the page was served by a daemon that is not isolated.
    async fn get_page(&self, page: usize) -> bool {
        let least = lock(&self.shared.site).settled[page];
        let Some(served) = self.get(&format!("/page/{page}"), None).await else { return false };
        match served.content.parse::<u64>() {
            Ok(edition) if edition >= least || served.is_isolated => {}
            Ok(edition) => {
                self.violate(ViolationKind::PurgeUndone, &format!("serves edition {edition} of page {page}; {least} was settled"))
            }
            Err(_) => self.violate(ViolationKind::WrongContent, &format!("serves {:?} as page {page}", served.content)),
        }
        !served.is_isolated
    }

    async fn get_account(&self, user: u32) {
        let cookie = format!("session={user}");
        if let Some(served) = self.get("/account", Some(&cookie)).await.filter(|served| served.content != cookie) {
            self.violate(ViolationKind::WrongContent, &format!("serves the account of {:?} to {cookie}", served.content));
        }
    }

    /// Each daemon has a logo of its own, so that no other cache can hide its loss.
    async fn get_logo(&self, is_cached: &mut bool) {
        let Some(served) = self.get(&format!("/logo/{}", self.me), None).await else { return };
        if *is_cached && !served.is_hit {
            self.violate(ViolationKind::CacheEmptied, "has lost a cached response that nobody purged");
        }
        *is_cached |= served.is_hit;
    }

    /// After healing: returns whether a purge reaches all regions, and all pages are served in sync.
    pub(crate) async fn verify(&self) -> bool {
        let mut is_well = self.edit_and_purge(self.me % PAGES, false).await;
        for page in 0..PAGES {
            is_well &= self.get_page(page).await;
        }
        is_well
    }

    /// The origin never fails, and a proxy that cannot reach its home daemon goes to the origin, so every response must be a 200.
    async fn get(&self, path: &str, cookie: Option<&str>) -> Option<Served> {
        let request = http::Request::get(path).header("host", HOST);
        let request = cookie.into_iter().fold(request, |request, cookie| request.header("cookie", cookie));
        let peer = SocketAddr::from((Ipv4Addr::new(192, 0, 2, 1), 1024));
        let client_info = ClientInfo {
            peer,
            client: peer.ip(),
            is_tls: false,
            server_name: None,
            version: Version::HTTP_11,
            interim: Arc::new(NoInterim),
        };
        let (head, content) =
            Box::pin(self.proxy.handle(request.body(body::empty()).expect("a valid request"), client_info)).await.into_parts();
        let status = head.headers.get_all("cache-status").iter().filter_map(|value| value.to_str().ok()).collect::<Vec<_>>().join(", ");
        // The last member is this daemon's.
        let own = status.rsplit(", ").next().unwrap_or_default();
        // A body from a home daemon ends early when that daemon crashes.
        let content = String::from_utf8_lossy(&content.collect().await.ok()?.to_bytes()).into_owned();
        self.shared.record(format_args!("get {} {path} {} {content} {own}", self.me, head.status.as_u16()));
        if head.status != StatusCode::OK {
            self.violate(ViolationKind::BadResponse, &format!("responds {} to {path}: {status}: {content}", head.status));
            return None;
        }
        let is_hit = own.contains("; hit");
        lock(&self.shared.site).hits += u64::from(is_hit);
        Some(Served { content, is_hit, is_isolated: own.contains("isolated") })
    }

    fn violate(&self, kind: ViolationKind, detail: &str) {
        lock(&self.shared.history).violate(kind, format!("the proxy of daemon {} {detail}", self.me));
    }
}
