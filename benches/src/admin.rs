//! Admin API helpers. They read metrics, status and key placement, inject network partitions, and apply a cluster file.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::Failure;
use crate::cluster::{Cluster, REQUEST_TIMEOUT, Region};
use crate::http_client::{self, HttpConnection};

/// The token of all admin requests. A daemon without tokens ignores it.
pub(crate) const ADMIN_TOKEN: &str = "benchmark-admin-0123456789abcdef";

/// The header line that presents a token.
pub(crate) fn bearer(token: &str) -> String {
    format!("Authorization: Bearer {token}\r\n")
}

fn get(path: &str) -> Vec<u8> {
    http_client::with_body("GET", path, &bearer(ADMIN_TOKEN), b"")
}

/// A daemon's counters and gauges at one moment, in the Prometheus text format.
#[derive(Debug, Clone, Default)]
pub struct Scrape(String);

impl Scrape {
    /// Fetches `/metrics` from an admin listener.
    ///
    /// # Errors
    /// Fails if the daemon does not respond.
    pub fn of(admin: SocketAddr) -> Result<Self, Failure> {
        let mut conn = HttpConnection::connect(admin, REQUEST_TIMEOUT)?;
        let response = conn.round_trip(&get("/metrics"))?;
        if !response.is_ok() {
            return Err(format!("{admin} returned {} for /metrics", response.status).into());
        }
        Ok(Self(String::from_utf8_lossy(response.body).into_owned()))
    }

    /// Sums all series whose name starts with `prefix` and whose labels contain `label`, such as `direction="sent"`. An empty `label`
    /// matches all.
    #[must_use]
    pub fn sum(&self, prefix: &str, label: &str) -> u64 {
        let values = self.series(prefix).filter(|(series, _)| series.contains(label)).map(|(_, value)| value);
        values.map(|value| value.max(0.0) as u64).sum()
    }

    /// Whether any series starts with `prefix`.
    #[must_use]
    pub fn has(&self, prefix: &str) -> bool {
        self.series(prefix).next().is_some()
    }

    fn series<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, f64)> {
        let lines = self.0.lines().filter(move |line| line.starts_with(prefix));
        lines.filter_map(|line| line.rsplit_once(' ').and_then(|(series, value)| Some((series, value.parse().ok()?))))
    }
}

/// Like [`Scrape::sum`], over all regions.
///
/// # Errors
/// Fails if a daemon does not respond.
pub fn sum(cluster: &Cluster, prefix: &str, label: &str) -> Result<u64, Failure> {
    cluster.regions.iter().map(|region| Ok(Scrape::of(region.admin)?.sum(prefix, label))).sum()
}

/// The total bytes of the UDP datagrams that the regions have sent to each other.
///
/// # Errors
/// Fails if a daemon does not respond.
pub fn sent_bytes(cluster: &Cluster) -> Result<u64, Failure> {
    sum(cluster, "isochrone_gossip_udp_bytes_total", "direction=\"sent\"")
}

/// Fetches a JSON document from the admin API.
///
/// # Errors
/// Fails unless the daemon responds with 2xx and JSON.
pub fn get_json(admin: SocketAddr, path: &str) -> Result<Value, Failure> {
    document(admin, &get(path), path)
}

fn document(admin: SocketAddr, request: &[u8], path: &str) -> Result<Value, Failure> {
    let mut conn = HttpConnection::connect(admin, REQUEST_TIMEOUT)?;
    let response = conn.round_trip(request)?;
    if !response.is_ok() {
        return Err(format!("{path} returned {}: {}", response.status, String::from_utf8_lossy(response.body)).into());
    }
    Ok(serde_json::from_slice(response.body)?)
}

impl Region {
    /// The number of live keys on this region's daemon.
    ///
    /// # Errors
    /// Fails if the daemon does not respond.
    pub fn keys(&self) -> Result<u64, Failure> {
        Ok(get_json(self.admin, "/v1/admin/status")?["store"]["keys"].as_u64().unwrap_or(0))
    }

    /// The number of writes that this region's daemon has yet to replicate.
    ///
    /// # Errors
    /// Fails if the daemon does not respond.
    pub fn backlog(&self) -> Result<u64, Failure> {
        Ok(get_json(self.admin, "/v1/admin/status")?["replication"]["backlog"].as_u64().unwrap_or(0))
    }

    /// The regions of a key's replicas, in order of preference.
    ///
    /// # Errors
    /// Fails if the daemon does not respond.
    pub fn replicas_of(&self, ns: &str, key: &str) -> Result<Vec<String>, Failure> {
        let placement = get_json(self.admin, &format!("/v1/admin/placement/{ns}/{key}"))?;
        let replicas = placement["replicas"].as_array().map(Vec::as_slice).unwrap_or_default();
        Ok(replicas.iter().filter_map(|replica| replica["region"].as_str().map(str::to_owned)).collect())
    }
}

/// Partitions a region from all others in both directions, or heals the partition if `is_cut` is false.
///
/// # Errors
/// Fails if a daemon rejects the request.
pub fn cut_off(cluster: &Cluster, name: &str, is_cut: bool) -> Result<(), Failure> {
    let wanted = json!({ "region": name, "cut": if is_cut { "both" } else { "none" } }).to_string();
    let path = "/v1/admin/emulation";
    let request = http_client::with_body("PUT", path, "Content-Type: application/json\r\n", wanted.as_bytes());
    cluster.regions.iter().filter(|region| region.name != name).try_for_each(|region| document(region.admin, &request, path).map(drop))
}

/// Applies a cluster file.
///
/// # Errors
/// Fails if the daemon rejects the file.
pub fn apply(region: &Region, text: &str) -> Result<(), Failure> {
    apply_at(region.admin, text)
}

pub(crate) fn apply_at(admin: SocketAddr, text: &str) -> Result<(), Failure> {
    apply_with(admin, ADMIN_TOKEN, text)
}

pub(crate) fn apply_with(admin: SocketAddr, token: &str, text: &str) -> Result<(), Failure> {
    let path = "/v1/admin/apply";
    let request = http_client::with_body("POST", path, &(bearer(token) + "Content-Type: application/toml\r\n"), text.as_bytes());
    document(admin, &request, path).map(drop)
}

/// Waits until every daemon's replication backlog is empty. Returns how long that took.
///
/// # Errors
/// Fails after `timeout`, or if a daemon does not respond.
pub fn await_drained(cluster: &Cluster, timeout: Duration) -> Result<Duration, Failure> {
    let started = Instant::now();
    loop {
        let left = cluster.regions.iter().map(Region::backlog).sum::<Result<u64, Failure>>()?;
        if left == 0 {
            return Ok(started.elapsed());
        }
        if started.elapsed() > timeout {
            return Err(format!("{left} writes are still not replicated after {} s", timeout.as_secs()).into());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_are_summed_by_prefix_and_label() {
        let text = "# HELP x_total y\n# TYPE x_total counter\nx_total{direction=\"sent\",peer=\"a b\"} 40\nx_total{direction=\"sent\"} 2\n\
                    x_total{direction=\"received\"} 7\nx_totality 1e3\n";
        let scrape = Scrape(text.to_owned());
        assert_eq!(scrape.sum("x_total{", "direction=\"sent\""), 42);
        assert_eq!(scrape.sum("x_total{", ""), 49);
        assert_eq!(scrape.sum("x_totality", ""), 1000);
        assert!(scrape.has("x_") && !scrape.has("y_"));
    }
}
