//! Creates and deletes the TXT records of DNS-01 challenges.

mod command;
mod rfc2136;

use std::path::Path;
use std::time::Duration;

use isochrone_config::DnsSpec;
use isochrone_ident::WallClock;

/// The longest time for one change.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Clone)]
pub(crate) struct TxtRecord {
    /// With a final dot.
    pub(crate) name: String,
    value: String,
}

impl TxtRecord {
    /// A wildcard and its domain have the same record name (RFC 8555 section 8.4), so values are added and deleted one by one.
    pub(crate) fn for_challenge(name: &str, value: String) -> Self {
        Self { name: format!("_acme-challenge.{}.", name.trim_start_matches("*.")), value }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RecordChange {
    Add,
    Delete,
}

pub(crate) struct DnsProvider<'a> {
    spec: &'a DnsSpec,
    command: Option<&'a Path>,
    wall: &'a WallClock,
}

impl<'a> DnsProvider<'a> {
    pub(crate) fn new(spec: Option<&'a DnsSpec>, command: Option<&'a Path>, wall: &'a WallClock) -> Result<Self, String> {
        Ok(Self { spec: spec.ok_or("dns-01 needs `acme.dns` in the cluster file")?, command, wall })
    }

    /// Creates a record, and waits for the zone's other name servers.
    pub(crate) async fn present(&self, record: &TxtRecord) -> Result<(), String> {
        self.change(record, RecordChange::Add).await.map_err(|error| format!("cannot create the TXT record {}: {error}", record.name))?;
        tokio::time::sleep(self.spec.wait).await;
        Ok(())
    }

    pub(crate) async fn clean_up(&self, record: &TxtRecord) -> Result<(), String> {
        self.change(record, RecordChange::Delete).await
    }

    async fn change(&self, record: &TxtRecord, change: RecordChange) -> Result<(), String> {
        let changed = async {
            match (&self.spec.server, self.command) {
                (Some(server), _) => {
                    rfc2136::update(server, self.spec, record, change, self.wall).await.map_err(|error| format!("{server}: {error}"))
                }
                (None, Some(program)) => command::run(program, record, change).await,
                (None, None) => Err("set `acme.dns.server`, or `certificates.dns_command` on every daemon".to_owned()),
            }
        };
        tokio::time::timeout(TIMEOUT, changed).await.map_err(|_| format!("timed out after {} s", TIMEOUT.as_secs()))?
    }
}
