//! Records a release: the data directory of a bootstrap node that was killed, then the traffic between it and three nodes that join.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use isochrone_ident::lock;
use isochrone_pins::{RecordedStream, StreamKind, read_packed, write_packed};
use serde_json::{Value, json};

use super::client::{TokenRequest, content};
use super::fleet::{self, REGIONS};
use super::load::{self, LoadBalancer};
use super::relay::{NodeKeys, QuicResult, RecordingRelay};
use crate::process::{Authority, Daemon};

const STORES: [&str; 3] = ["data.redb", "strong.redb", "council.redb"];
/// Releases since 0.5.0 have this directory beside their stores.
const CACHE_FILES: &str = "data.redb-cache";
const ANSWERS: &str = "answers.json.zst";
const ROUNDS: usize = 3;

/// Runs a release's binary and writes the recording to `folder`.
///
/// # Errors
/// A file or socket operation failed.
pub fn record(binary: &Path, folder: &Path) -> QuicResult<()> {
    let (runtime, authority, balancer) = (tokio::runtime::Runtime::new()?, Authority::new(), LoadBalancer::default());
    let _entered = runtime.enter();
    let relay = Arc::new(RecordingRelay { keys: NodeKeys::new(&authority)?, streams: Mutex::default() });
    let (mut daemons, mut seed) = (Vec::new(), None);
    for node in 1..=REGIONS.len() {
        let mut daemon = fleet::prepare(&authority, node, seed, "");
        let address = relay.listen_for(node as u128, daemon.peer)?;
        relay.keys.install(node, &daemon)?;
        fleet::edit_settings(&daemon, |text| text.replace(&format!("advertise = \"{}", daemon.peer), &format!("advertise = \"{address}")));
        fleet::run(&mut daemon, binary);
        if seed.is_none() {
            seed = Some(address);
            record_directory(&mut daemon, binary, &balancer, folder)?;
        }
        daemons.push(daemon);
    }
    fleet::settle(&daemons);
    balancer.route_to(daemons.iter().map(|daemon| daemon.http));
    let mut watch = TcpStream::connect(daemons[1].http)?;
    watch.write_all(b"GET /v1/watch/data HTTP/1.1\r\nhost: localhost\r\n\r\n")?;
    for round in 0..ROUNDS {
        balancer.round("cy", round);
        daemons.iter().for_each(|daemon| load::verify(daemon.http, "cy", round + 1));
    }
    TokenRequest::new("POST /v1/admin/repair", "").succeed(daemons[1].admin);
    daemons[0].signal("TERM");
    assert!(daemons[0].wait_end().success());
    crate::process::until("another daemon leads the council", || {
        daemons[1..].iter().any(|daemon| super::client::look(daemon.admin, "/v1/admin/status")["council"]["role"] == "leader")
    });
    let streams = deduplicate(lock(&relay.streams).clone());
    write_packed(&folder.join(RecordedStream::FILE), &postcard::to_vec(&streams)?);
    Ok(())
}

/// One client's writes are in the tables, the other's last ones only in the write-ahead logs.
fn record_directory(daemon: &mut Daemon, binary: &Path, balancer: &LoadBalancer, folder: &Path) -> QuicResult<()> {
    fs::create_dir_all(folder)?;
    balancer.route_to([daemon.http]);
    let mut answers = fill_cache(daemon.http);
    for (client, signal) in [("ann", "TERM"), ("bo", "KILL")] {
        (0..ROUNDS).for_each(|round| balancer.round(client, round));
        load::verify(daemon.http, client, ROUNDS);
        answers.extend(load::expected(client, ROUNDS).into_iter().map(|(target, ..)| (target.clone(), shown(daemon.http, &target))));
        daemon.signal(signal);
        if !daemon.wait_end().success() {
            pack(&daemon.dir.path().join("data"), folder)?;
        }
        fleet::run(daemon, binary);
    }
    write_packed(&folder.join(ANSWERS), &serde_json::to_vec(&answers)?);
    Ok(())
}

/// Writes evictable keys of each kind, and returns what their reads respond. The graceful stop that follows puts them into files.
fn fill_cache(at: SocketAddr) -> BTreeMap<String, Value> {
    const HASH: &str = "*4\r\n$4\r\nname\r\n$3\r\nAnn\r\n$6\r\nvisits\r\n$1\r\n7\r\n";
    let mut writes = vec![
        TokenRequest::new("PUT /v1/kv/cache/expiring", "in ninety years").with("cache-control", "max-age=2840000000"),
        TokenRequest::new("PUT /v1/kv/cache/hash", HASH).with("content-type", "application/vnd.isochrone.hash"),
        TokenRequest::new("POST /v1/counters/cache/visits", json!({"add": 7})),
        TokenRequest::new("POST /v1/sets/cache/tags", json!({"add": ["red", "green"]})),
        TokenRequest::new("POST /v1/maps/cache/user", json!({"set": {"name": "Ann"}})),
    ];
    // The second write of each page replaces the first.
    for filler in ["old ", "new "] {
        writes.extend((0..16).map(|power| TokenRequest::new(format!("PUT /v1/kv/cache/page-{power}"), filler.repeat(1 << power))));
    }
    let mut answers = BTreeMap::new();
    for write in writes {
        write.succeed(at);
        let (_, target) = write.line.split_once(' ').expect("a method and a target");
        answers.insert(target.to_owned(), shown(at, target));
    }
    answers
}

/// The files of a data directory or a recording that hold keys, relative to it.
fn stored_files(directory: &Path, suffix: &str) -> Vec<PathBuf> {
    let cache_files = fs::read_dir(directory.join(CACHE_FILES)).into_iter().flatten().map(|file| {
        let name = file.expect("an entry").file_name().into_string().expect("an ASCII name");
        Path::new(CACHE_FILES).join(name.trim_end_matches(suffix))
    });
    STORES.into_iter().map(PathBuf::from).chain(cache_files).collect()
}

fn pack(data: &Path, folder: &Path) -> QuicResult<()> {
    for name in stored_files(data, "") {
        let packed = folder.join(name.with_added_extension("zst"));
        fs::create_dir_all(packed.parent().expect("it is in the folder"))?;
        write_packed(&packed, &fs::read(data.join(name))?);
    }
    Ok(())
}

fn shown(at: SocketAddr, target: &str) -> Value {
    let response = TokenRequest::new(format!("GET {target}"), "").succeed(at);
    json!({"etag": response.headers["etag"].to_str().ok(), "content": content(&response)})
}

/// Deduplicates calls and channel frames by approximate length. Streams from node 2 to node 1 are deduplicated separately, because they are
/// replayed.
fn deduplicate(mut streams: Vec<RecordedStream>) -> Vec<RecordedStream> {
    let size = |frame: &Vec<u8>| if frame.len() < 256 { frame.len() } else { 256 + frame.len().pow(2).ilog2() as usize };
    let mut seen = BTreeSet::new();
    streams.retain_mut(|stream| {
        let group = (stream.kind, (stream.from, stream.to) == (2, 1));
        if !matches!(stream.kind, StreamKind::Channel(_)) {
            return seen.insert((group, stream.sent.last().map(size), stream.received.last().map(size)));
        }
        let asks: Vec<_> = stream.sent.drain(1..).filter(|frame| seen.insert((group, Some(size(frame)), None))).collect();
        stream.sent.extend(asks);
        let mut is_header = true;
        stream.received.retain(|frame| std::mem::take(&mut is_header) || seen.insert((group, None, Some(size(frame)))));
        stream.sent.len() > 1 || stream.received.len() > 1
    });
    streams
}

/// Prepares a daemon on the data directory of a recorded release, without starting it.
#[must_use]
pub fn unpack(authority: &Authority, folder: &Path) -> Daemon {
    const PAGE: [u8; 4096] = [0; 4096];
    let daemon = fleet::prepare(authority, 1, None, "");
    let data = daemon.dir.path().join("data");
    for name in stored_files(folder, ".zst") {
        let bytes = read_packed(&folder.join(name.with_added_extension("zst")));
        let path = data.join(name);
        fs::create_dir_all(path.parent().expect("it is in the directory")).expect("made");
        let file = fs::File::create(path).expect("made");
        file.set_len(bytes.len() as u64).expect("grown");
        for (at, page) in bytes.chunks(PAGE.len()).enumerate().filter(|(_, page)| *page != PAGE) {
            file.write_all_at(page, (at * PAGE.len()) as u64).expect("written");
        }
    }
    daemon
}

/// Asserts that a daemon returns every key with the same content and `ETag` as the release did.
pub fn compare_responses(daemon: &Daemon, folder: &Path) {
    let answers: BTreeMap<String, Value> = serde_json::from_slice(&read_packed(&folder.join(ANSWERS))).expect("JSON");
    assert!(!answers.is_empty());
    answers.iter().for_each(|(target, response)| assert_eq!(shown(daemon.http, target), *response, "{target}"));
}
