//! The message that `dev` prints when all regions are ready.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::json;

use super::super::cluster::matrix_text;
use super::super::output::table;
use super::child::LaunchSpec;
use super::delays::OneWayMs;
use super::directory::DevDirectory;
use super::display_path;
use super::ports::{RegionPorts, loopback};

/// One region in the JSON ready line.
#[derive(Debug, Clone, Serialize)]
pub(super) struct ReadyRegion {
    region: &'static str,
    http: String,
    admin: String,
    proxy: String,
    redis: String,
    pid: u32,
    data: String,
}

#[derive(Serialize)]
struct ReadyLine<'a> {
    ready: bool,
    regions: &'a [ReadyRegion],
    one_way_ms: &'a BTreeMap<&'static str, BTreeMap<&'static str, f64>>,
}

impl ReadyRegion {
    /// Describes a region whose daemon was just started.
    pub(super) fn new(spec: &LaunchSpec, ports: RegionPorts, pid: u32, directory: &DevDirectory) -> Self {
        let url = |port| format!("http://{}", loopback(port));
        let data = display_path(&directory.region(spec.region));
        let redis = format!("redis://{}", loopback(ports.redis));
        Self { region: spec.region, http: url(ports.http), admin: url(ports.admin), proxy: url(ports.proxy), redis, pid, data }
    }
}

/// The one line of `dev -o json`.
pub(super) fn json_line(regions: &[ReadyRegion], one_way_ms: &OneWayMs) -> String {
    serde_json::to_string(&ReadyLine { ready: true, regions, one_way_ms }).expect("strings and finite numbers are JSON")
}

/// The text form: the regions' addresses, the delays between them, and commands to try.
pub(super) fn text(regions: &[ReadyRegion], one_way_ms: &OneWayMs) -> String {
    let row = |r: &ReadyRegion| {
        vec![r.region.to_owned(), r.http.clone(), r.admin.clone(), r.proxy.clone(), r.redis.clone(), r.pid.to_string(), r.data.clone()]
    };
    let listed = table(&["region", "http", "admin", "proxy", "redis", "pid", "data"], &regions.iter().map(row).collect::<Vec<_>>());
    let delays = matrix_text(&json!(one_way_ms));
    format!(
        "{} regions are ready.\n\n{listed}\none-way delays, ms\n{delays}\ntry\n{}\nCtrl-C stops all daemons. Data is kept; \
         `--fresh` discards it.",
        regions.len(),
        curl_lines(regions).iter().map(|line| format!("  {line}\n")).collect::<String>(),
    )
}

/// Example requests that work in this order, however fast they are pasted.
///
/// Eventual writes take time to replicate, so reads in another region sleep first. Two regions add to one counter and one set, and no
/// update is lost. A strong key needs no wait: every region reads the latest write, and the second of two create-only writes gets 412.
fn curl_lines(regions: &[ReadyRegion]) -> [String; 16] {
    let (first, second, last) = (&regions[0], &regions[1], &regions[regions.len() - 1]);
    [
        format!("curl -i {}/     # the site via {}: Cache-Status shows a miss", last.proxy, last.region),
        format!("curl -i {}/     # and now a hit", last.proxy),
        format!("curl -d '{{\"tag\": \"front\"}}' {}/v1/admin/purge", last.admin),
        format!("curl -X PUT -H 'Content-Type: text/plain' --data-binary 'hello from {}' {}/v1/kv/data/greeting", first.region, first.http),
        format!("sleep 0.5; curl -i {}/v1/kv/data/greeting", second.http),
        format!("curl -d '{{\"add\": 2}}' {}/v1/counters/data/visits", first.http),
        format!("curl -d '{{\"add\": 3}}' {}/v1/counters/data/visits", last.http),
        format!("sleep 0.5; curl {}/v1/counters/data/visits", second.http),
        format!("curl -d '{{\"add\": [\"ann\", \"bo\"]}}' {}/v1/sets/data/guests", first.http),
        format!("sleep 0.5; curl -d '{{\"add\": [\"cy\"], \"remove\": [\"bo\"]}}' {}/v1/sets/data/guests", last.http),
        format!("curl -X PUT --data-binary 'gone in a minute' '{}/v1/kv/cache/note?ttl=60s'", last.http),
        format!("curl '{}/v1/kv/data?prefix=gr'", last.http),
        format!("curl -i -X PUT -H 'If-None-Match: *' --data-binary '{}' {}/v1/kv/strong/leader", first.region, first.http),
        format!("curl -i -X PUT -H 'If-None-Match: *' --data-binary '{}' {}/v1/kv/strong/leader", last.region, last.http),
        format!("curl -i {}/v1/kv/strong/leader", second.http),
        format!("curl {}/v1/admin/members", first.admin),
    ]
}

#[cfg(test)]
mod tests {
    use super::super::delays::one_way_ms;
    use super::*;

    fn regions() -> Vec<ReadyRegion> {
        let region = |(index, &region): (usize, &&'static str)| ReadyRegion {
            region,
            http: format!("http://127.0.0.1:808{index}"),
            admin: format!("http://127.0.0.1:909{index}"),
            proxy: format!("http://127.0.0.1:818{index}"),
            redis: format!("redis://127.0.0.1:638{index}"),
            pid: 4711,
            data: format!("/data/{region}"),
        };
        super::super::delays::regions(3).iter().enumerate().map(region).collect()
    }

    #[test]
    fn the_json_ready_line_has_a_stable_format() {
        let line = json_line(&regions(), &one_way_ms(3, 1.0));
        assert!(!line.contains('\n'));
        assert!(
            line.starts_with(
                r#"{"ready":true,"regions":[{"region":"us-east","http":"http://127.0.0.1:8080","admin":"http://127.0.0.1:9090","proxy":"http://127.0.0.1:8180","redis":"redis://127.0.0.1:6380","pid":4711,"data":"/data/us-east"},"#
            ),
            "{line}"
        );
        let value: serde_json::Value = serde_json::from_str(&line).expect("JSON");
        assert_eq!(value["one_way_ms"]["us-east"]["eu-west"], 37.5);
    }

    #[test]
    fn the_text_has_urls_delays_and_commands_to_try() {
        let text = text(&regions(), &one_way_ms(3, 1.0));
        assert_eq!(text.lines().filter(|line| line.contains("curl ")).count(), 16);
        assert!(text.contains(r#"curl -d '{"add": 2}' http://127.0.0.1:8080/v1/counters/data/visits"#), "{text}");
        assert!(text.contains("116.0"), "{text}");
        assert!(text.contains("http://127.0.0.1:8082"), "{text}");
    }
}
