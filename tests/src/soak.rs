//! The workload of [`isochrone_simulator::cache`] on real processes: `cargo soak`.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use isochrone_edge::{DepartureOrder, PlacementSummary};
use isochrone_ident::NodeId;
use isochrone_simulator::cache::{ApiCall, ApiReply, Applications, Deployment, FAULTS, Links, Report, Scale};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use crate::clients::request_queue::Attempt;
use crate::process::{Authority, Daemon, SOON, free_address, regions_under, request, try_request};
use crate::redis::{CLUSTER_FILE, Reply};

const REGIONS: usize = 3;
const DAEMONS: usize = SCALE.daemons();
const BUDGETS: [u64; REGIONS] = [2 << 20, 2 << 20, 3 << 20];
const NAMES: [&str; REGIONS] = ["us-east", "eu-west", "ap-northeast"];
const SCALE: Scale = Scale {
    regions: REGIONS,
    budgets: [BUDGETS[0], BUDGETS[1], BUDGETS[2], 0],
    is_within_bounds: true,
    page_bytes: 16_000,
    replicates_values: true,
    uses_fill_tokens: true,
    invalidates: true,
    log_age: Duration::from_secs(10),
    loss_window: Duration::from_secs(1),
};
/// The default buffers would take longer than the soak to fill, and look like a leak.
const SMALL_BUFFERS: &str = "[watch]\nrecent_bytes = \"1MiB\"\n[store]\nmemory_bytes = \"8MiB\"\n";
const MOVE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(200);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(120);

struct Processes {
    authority: Authority,
    ids: RefCell<[NodeId; DAEMONS]>,
    daemons: RefCell<Vec<Daemon>>,
    redis: [SocketAddr; DAEMONS],
    idle: RefCell<[Vec<TcpStream>; DAEMONS]>,
}

/// Runs rounds for this long, and prints memory and disk usage as it goes. Daemon 0 is never restarted, so that a leak shows.
///
/// # Panics
/// If a daemon does not start or stop.
pub async fn run(time: Duration, seed: u64) -> Report {
    let redis = std::array::from_fn(|_| free_address());
    let settings = |daemon: usize| {
        format!(
            "[redis]\nlisten = \"{}\"\n[replication]\nhint_age_max = \"{}s\"\n{SMALL_BUFFERS}evictable_bytes = \"{}KiB\"\n",
            redis[daemon],
            SCALE.log_age.as_secs(),
            BUDGETS[daemon % REGIONS] >> 10
        )
    };
    let authority = Authority::new();
    let daemons = regions_under(&authority, &NAMES.repeat(2), |one, other| if one % REGIONS == other % REGIONS { 0 } else { 40 }, settings);
    daemons[0].apply(CLUSTER_FILE);
    sleep(Duration::from_secs(2)).await;
    let ids = RefCell::new(std::array::from_fn(|daemon| NodeId(daemon as u128 + 1)));
    let processes = Processes { authority, ids, daemons: daemons.into(), redis, idle: RefCell::default() };
    let applications = Applications::new(&processes, SCALE, seed);
    let mut sample_at = Duration::ZERO;
    for fault in FAULTS.into_iter().cycle() {
        applications.round(fault, 1 + applications.below(DAEMONS - 2)).await;
        let now = applications.now();
        if now >= sample_at.min(time) {
            sample_at += SAMPLE_INTERVAL;
            let (memory, disk): (Vec<u64>, Vec<u64>) = processes.daemons.borrow().iter().map(usage_mib).unzip();
            println!("{:4} s  memory {memory:3?} MiB  disk {disk:3?} MiB  {}", now.as_secs(), applications.report.borrow());
        }
        if now >= time {
            break;
        }
    }
    applications.finish()
}

/// A daemon's anonymous resident memory, and the allocated size of its data directory.
fn usage_mib(daemon: &Daemon) -> (u64, u64) {
    let status = std::fs::read_to_string(format!("/proc/{}/status", daemon.pid())).expect("it runs");
    let memory_kib: Option<u64> = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next()?.parse().ok());
    let files = std::fs::read_dir(daemon.dir.path().join("data")).expect("a data directory");
    let blocks: u64 = files.filter_map(|file| Some(file.ok()?.metadata().ok()?.blocks())).sum();
    (memory_kib.expect("it runs") >> 10, blocks >> 11)
}

async fn exchange(stream: &mut TcpStream, database: u32, commands: &[String]) -> Option<Vec<Reply>> {
    stream.write_all(format!("SELECT {database}\r\n{}\r\n", commands.join("\r\n")).as_bytes()).await.ok()?;
    let mut output = Vec::with_capacity(16 << 10);
    while stream.read_buf(&mut output).await.ok()? > 0 {
        let mut rest = std::str::from_utf8(&output).ok()?;
        if let Some(mut replies) = (0..=commands.len()).map(|_| Reply::parse(&mut rest)).collect::<Option<Vec<_>>>() {
            replies.remove(0).text()?;
            return Some(replies);
        }
    }
    None
}

impl Deployment for Processes {
    async fn send(&self, daemon: usize, database: u32, commands: Vec<String>) -> Option<Vec<Reply>> {
        let idle = self.idle.borrow_mut()[daemon].pop();
        let mut stream = match idle {
            Some(stream) => stream,
            None => TcpStream::connect(self.redis[daemon]).await.ok()?,
        };
        stream.set_nodelay(true).ok()?;
        let replies = timeout(SOON, exchange(&mut stream, database, &commands)).await.ok()??;
        self.idle.borrow_mut()[daemon].push(stream);
        Some(replies)
    }

    async fn call(&self, daemon: usize, key: String, call: ApiCall) -> Result<ApiReply, String> {
        let address = self.daemons.borrow()[daemon].http;
        let value_path = format!("/v1/kv/cache/{key}");
        let map_path = format!("/v1/maps/cache/{key}");
        let wait = format!("wait={}s", ApiCall::WAIT.as_secs());
        let mut headers = Vec::new();
        let (method, path, body) = match call.clone() {
            ApiCall::Get => ("GET", value_path, String::new()),
            ApiCall::Put(value) => ("PUT", value_path, value),
            ApiCall::Delete => ("DELETE", value_path, String::new()),
            ApiCall::GetToFill => ("GET", format!("{value_path}?fill&{wait}"), String::new()),
            ApiCall::Fill { value, tag, token } => {
                headers.push(("Cache-Tag", tag));
                headers.extend(token.map(|token| ("Isochrone-Fill", token)));
                ("PUT", value_path, value)
            }
            ApiCall::InvalidateTag { waits: true } => ("POST", format!("/v1/invalidate/cache?tag={key}&{wait}"), String::new()),
            ApiCall::InvalidateTag { waits: false } => ("POST", format!("/v1/invalidate/cache?tag={key}"), String::new()),
            ApiCall::InvalidatePrefix => ("POST", format!("/v1/invalidate/cache?prefix={key}"), String::new()),
            ApiCall::GetMap => ("GET", map_path, String::new()),
            ApiCall::SetFields(fields) => ("POST", map_path, json!({"set": fields}).to_string()),
            ApiCall::RemoveField(name) => ("POST", map_path, json!({"remove": [name]}).to_string()),
        };
        let send = move || try_request(address, method, &path, &headers, body.as_bytes(), SOON);
        let Ok(Attempt::Answered(response)) = spawn_blocking(send).await else { return Err("no response".to_owned()) };
        let age = response.text("isochrone-age-ms").and_then(|age| age.parse().ok()).map(Duration::from_millis);
        let mut reply = ApiReply { age, token: response.text("isochrone-fill").map(str::to_owned), ..ApiReply::default() };
        let text = String::from_utf8_lossy(&response.body);
        let is_unsettled = matches!(call, ApiCall::InvalidateTag { waits: true }) && !text.contains("\"settled\":true");
        if response.is_key_missing() || text.contains("fill-lost") {
            return Ok(reply);
        } else if !response.status.is_success() || is_unsettled {
            return Err(format!("{} {text:.200}", response.status));
        }
        if matches!(call, ApiCall::GetMap | ApiCall::SetFields(_) | ApiCall::RemoveField(_)) {
            let mut body: serde_json::Value = serde_json::from_str(&text).expect("JSON");
            reply.fields = serde_json::from_value(body["fields"].take()).expect("a map has fields");
        } else {
            reply.value = text.into_owned();
        }
        Ok(reply)
    }

    async fn order_departure(&self, daemon: usize, order: DepartureOrder) {
        let method = if order == DepartureOrder::Begin { "POST" } else { "DELETE" };
        let response = self.daemons.borrow()[daemon].admin(method, &format!("/v1/admin/departures/{}", self.ids.borrow()[daemon]), b"");
        assert!(matches!(response, Some((200..300, _))), "{:?}", response.map(|(_, body)| String::from_utf8(body)));
    }

    async fn placement(&self, daemon: usize) -> PlacementSummary {
        let (_, body) = self.daemons.borrow()[daemon].admin("GET", "/v1/admin/status", b"").expect("it runs");
        let status: serde_json::Value = serde_json::from_slice(&body).expect("JSON");
        serde_json::from_value(status["placement"].clone()).expect("a placement")
    }

    async fn stop(&self, daemon: usize) {
        self.daemons.borrow()[daemon].signal("TERM");
        let deadline = Instant::now() + SOON;
        while self.daemons.borrow_mut()[daemon].exit_status().is_none() {
            assert!(Instant::now() < deadline, "daemon {daemon} does not stop");
            sleep(Duration::from_millis(20)).await;
        }
    }

    async fn kill(&self, daemon: usize) {
        self.daemons.borrow_mut()[daemon].kill();
    }

    async fn start(&self, daemon: usize) {
        self.idle.borrow_mut()[daemon].clear();
        self.daemons.borrow_mut()[daemon].start_again();
        let admin = self.daemons.borrow()[daemon].admin;
        let is_ready = move || request(admin, "GET", "/readyz", b"").is_some_and(|(status, _)| status == 200);
        spawn_blocking(move || crate::process::until("a restarted daemon is ready", is_ready)).await.expect("it starts");
        // A new member has yet to get its slots.
        let deadline = Instant::now() + MOVE_TIMEOUT;
        while self.daemons.borrow()[0].holders() != DAEMONS {
            assert!(Instant::now() < deadline, "the slots have not moved to daemon {daemon}");
            sleep(POLL).await;
        }
    }

    async fn remove(&self, daemon: usize) {
        let id = self.ids.borrow()[daemon];
        let admin = self.daemons.borrow()[0].admin;
        let is_removed = move || matches!(request(admin, "DELETE", &format!("/v1/admin/members/{id}"), b""), Some((200..300 | 404, _)));
        spawn_blocking(move || crate::process::until("a dead member is removed", is_removed)).await.expect("it is removed");
        let successor = NodeId(id.0 + DAEMONS as u128);
        self.ids.borrow_mut()[daemon] = successor;
        let dir = self.daemons.borrow()[daemon].dir.path().to_owned();
        std::fs::remove_dir_all(dir.join("data")).expect("a data directory");
        for file in ["node.crt", "node.key"] {
            std::fs::remove_file(dir.join(file)).expect("a certificate");
        }
        self.authority.issue(NAMES[daemon % REGIONS], successor, &[]).write(&dir, "node").expect("written");
    }

    async fn differing_keys(&self, daemon: usize) -> u64 {
        let admin = self.daemons.borrow()[daemon].admin;
        let repair = move || request(admin, "POST", "/v1/admin/repair", br#"{"namespace": "cache"}"#);
        let (_, lines) = spawn_blocking(repair).await.expect("it does not panic").expect("it runs");
        // The other lines are the sizes of the response's chunks.
        let last = lines.rsplit(|byte| *byte == b'\n').find(|line| line.starts_with(b"{")).expect("a report");
        serde_json::from_slice::<serde_json::Value>(last).expect("JSON")["keys_differing"].as_u64().expect("a count")
    }

    fn set_links(&self, region: usize, links: Links) {
        let cut = if links == Links::Cut { "both" } else { "none" };
        let change = json!({"region": NAMES[region], "cut": cut, "loss": if links == Links::Lossy { 0.05 } else { 0.0 }});
        for (_, daemon) in self.daemons.borrow().iter().enumerate().filter(|(daemon, _)| daemon % REGIONS != region) {
            let response = daemon.admin("PUT", "/v1/admin/emulation", change.to_string().as_bytes());
            // A daemon that is down starts with healthy links.
            assert!(matches!(response, None | Some((200, _))), "{:?}", response.map(|(_, body)| String::from_utf8(body)));
        }
    }
}
