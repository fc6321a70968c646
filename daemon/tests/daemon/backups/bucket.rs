//! Backups to an in-process S3 server that demands checksums, rejects them, or stalls.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Mutex;

use percent_encoding::percent_decode_str;
use serde_json::Value;

use super::{Cluster, exits, scratch};

enum Fault {
    None,
    Refuse,
    /// Sends nothing, and keeps the connection open.
    Stall,
    /// Sends the headers, and never the body.
    StallBody,
}

type Objects = BTreeMap<String, Vec<u8>>;

fn respond(objects: &mut Objects, method: &str, target: &str, body: Vec<u8>) -> Vec<u8> {
    let name = target.trim_start_matches("/vault/");
    if let Some((_, rest)) = target.split_once("prefix=") {
        let prefix = percent_decode_str(rest.split('&').next().unwrap_or_default()).decode_utf8_lossy();
        let rows = objects.iter().filter(|(name, _)| name.starts_with(&*prefix)).map(|(name, bytes)| {
            format!("<Contents><Key>{name}</Key><Size>{}</Size><LastModified>2020-01-01T00:00:00Z</LastModified></Contents>", bytes.len())
        });
        return format!("<ListBucketResult>{}</ListBucketResult>", rows.collect::<String>()).into_bytes();
    }
    if method == "PUT" {
        objects.insert(name.to_owned(), body);
        return Vec::new();
    }
    objects[name].clone()
}

fn read_request(stream: &TcpStream) -> (String, Vec<u8>) {
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while reader.read_line(&mut head).expect("read") > 2 {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body).expect("read");
    (head, body)
}

/// Serves until the test's process ends. `fault` is given each request's line and headers. Returns the endpoint.
fn serve(mut objects: Objects, fault: impl Fn(&str) -> Fault + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let endpoint = format!("http://{}", listener.local_addr().expect("an address"));
    std::thread::spawn(move || {
        let mut stalled = Vec::new();
        for mut stream in listener.incoming().flatten() {
            let (head, body) = read_request(&stream);
            let (words, fault): (Vec<_>, _) = (head.split(' ').collect(), fault(&head));
            let (status, body) = match fault {
                Fault::Refuse => ("400 Bad Request", Vec::new()),
                _ => ("200 OK", respond(&mut objects, words[0], words[1], body)),
            };
            let head = format!("HTTP/1.1 {status}\r\netag: \"1\"\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len());
            match fault {
                Fault::Stall => stalled.push(stream),
                Fault::StallBody => stalled.extend(stream.write_all(head.as_bytes()).map(|()| stream)),
                Fault::None | Fault::Refuse => drop(stream.write_all(&[head.as_bytes(), &body].concat())),
            }
        }
    });
    endpoint
}

#[track_caller]
fn run(cluster: &Cluster, endpoint: &str, code: i32, words: &str) -> Value {
    let dir = scratch();
    let mut command = cluster.command(dir.path(), &format!("{words} --s3-endpoint {endpoint}"));
    exits(code, command.envs([("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret"), ("AWS_TIMEOUT", "2s")]))
}

#[test]
fn uploads_work_with_object_lock_and_on_servers_without_checksums() {
    let cluster = Cluster::start();
    cluster.put("strong/order", "paid");
    for needs_checksum in [true, false] {
        let endpoint = serve(Objects::new(), move |head| {
            if head.starts_with("PUT") && head.contains("\nx-amz-checksum-") != needs_checksum { Fault::Refuse } else { Fault::None }
        });
        run(&cluster, &endpoint, 0, "backup --to s3://vault/prod");
        assert_eq!(run(&cluster, &endpoint, 0, "backup verify --from s3://vault/prod")["keys"], 1);
    }
}

#[test]
fn a_request_that_times_out_is_retried() {
    let cluster = Cluster::start();
    cluster.put("strong/order", "paid");
    let faults = Mutex::new(vec![("PUT", Fault::Stall), ("GET", Fault::StallBody)]);
    let endpoint = serve(Objects::new(), move |head| {
        faults.lock().expect("no panic").pop_if(|(method, _)| head.starts_with(*method)).map_or(Fault::None, |(_, fault)| fault)
    });
    assert_eq!(run(&cluster, &endpoint, 0, "backup --to s3://vault/prod")["keys"], 1);
}

#[test]
fn in_a_bucket_a_run_without_a_manifest_counts_as_failed_by_its_age() {
    let cluster = Cluster::start();
    let endpoint = serve([("prod/data/29990101T000000.000Z-0000/000001.zst".to_owned(), vec![0])].into(), |_| Fault::None);
    run(&cluster, &endpoint, 0, "backup --to s3://vault/prod");
    for (age, deleted) in [("99999d", 0), ("24h", 1)] {
        let words = format!("backup prune --from s3://vault/prod --keep 1 --dry-run --abandoned-after {age}");
        assert_eq!(run(&cluster, &endpoint, 0, &words)["deleted_files"], deleted);
    }
}
