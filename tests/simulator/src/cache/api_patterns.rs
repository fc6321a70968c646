//! The patterns of the HTTP API's clients. Any daemon accepts their writes, and one that is no replica serves read copies.

use std::collections::BTreeMap;
use std::time::Duration;

use super::history::Write;
use super::patterns::{Applications, FIELD_BYTES, FIELDS};
use super::{Deployment, Wrong};

/// The first pages are shared with the Redis clients.
const PAGES: usize = 40;
const MAPS: usize = 12;

/// A request for one key.
#[derive(Debug, Clone)]
pub enum ApiCall {
    /// Reads a value.
    Get,
    /// Writes a value.
    Put(String),
    /// Deletes a value.
    Delete,
    /// Reads a value, and asks for its fill token if there is none.
    GetToFill,
    /// Writes a value with a tag. A fill that has lost is no error.
    Fill {
        /// The value.
        value: String,
        /// The tag.
        tag: String,
        /// The fill token.
        token: Option<String>,
    },
    /// Invalidates the key as a tag.
    InvalidateTag {
        /// Whether it fails unless all regions confirm it.
        waits: bool,
    },
    /// Invalidates the key as a prefix.
    InvalidatePrefix,
    /// Reads a map.
    GetMap,
    /// Sets these fields of a map.
    SetFields(BTreeMap<String, u64>),
    /// Removes a field of a map.
    RemoveField(&'static str),
}

/// The result of a request that succeeded.
#[derive(Debug, Clone, Default)]
pub struct ApiReply {
    /// The value that was read. Empty if there is none.
    pub value: String,
    /// The fields of the map afterwards.
    pub fields: BTreeMap<String, u64>,
    /// How stale a read of a value may be.
    pub age: Option<Duration>,
    /// The fill token.
    pub token: Option<String>,
}

impl ApiCall {
    /// How long a client waits for another one's fill, or for a receipt.
    pub const WAIT: Duration = Duration::from_secs(3);
}

impl<D: Deployment> Applications<'_, D> {
    /// `None` if the request failed.
    pub(super) async fn request(&self, daemon: usize, key: &str, call: ApiCall) -> Option<ApiReply> {
        let summary = format!("{key} {:.50}", format!("{call:?}"));
        let sent_at = self.now();
        self.report.borrow_mut().commands += 1;
        self.in_flight[daemon].update(|count| count + 1);
        let result = self.deployment.call(daemon, key.to_owned(), call).await;
        self.in_flight[daemon].update(|count| count - 1);
        tracing::debug!("{sent_at:?} to {:?} at {daemon}: {summary}: {:.200}", self.now(), format!("{result:?}"));
        if let Err(error) = &result {
            self.report.borrow_mut().errors += 1;
            self.require_exact(false, Wrong::VisibleRestart, format_args!("daemon {daemon}: {summary}: {error}"));
        }
        result.ok()
    }

    pub(super) async fn api_cache_aside(&self, region: usize) -> Option<()> {
        let key = format!("page:{}", self.below(PAGES));
        let serial = match self.below(10) {
            0 => None,
            1 | 2 => Some(self.next_serial()),
            _ => return self.request(self.daemon_in(region), &key, ApiCall::Get).await.map(drop),
        };
        let page = serial.map(|serial| self.page(serial));
        let bytes = page.as_ref().map_or(0, String::len);
        let began = self.now();
        let reply = self.request(self.daemon_in(region), &key, page.map_or(ApiCall::Delete, ApiCall::Put)).await;
        self.history.borrow_mut().record(&key, Write::new(serial, self.now(), reply.is_some(), began), bytes);
        reply.map(drop)
    }

    /// A map is written whole, and then touched. Its field `extra` comes and goes.
    pub(super) async fn api_map(&self, region: usize) -> Option<()> {
        let key = format!("map:{}", self.below(MAPS));
        self.history.borrow_mut().touch(&key);
        match self.below(10) {
            0 | 1 => {}
            2 | 3 => return self.update_map(region, &key, ApiCall::RemoveField("extra"), None).await,
            // A touch that finds the map evicted starts a new one, which its client fills. A crash could come in between.
            4..=6 if self.is_exact.get() => {
                let touch = ApiCall::SetFields([(format!("f{}", self.below(FIELDS)), 0)].into());
                let reply = self.request(self.daemon_in(region), &key, touch).await?;
                if reply.fields.keys().filter(|name| *name != "extra").count() == FIELDS {
                    return Some(());
                }
            }
            _ => return self.request(self.daemon_in(region), &key, ApiCall::GetMap).await.map(drop),
        }
        let serial = self.next_serial();
        let names = (0..FIELDS).map(|field| format!("f{field}")).chain(["extra".to_owned()]);
        self.update_map(region, &key, ApiCall::SetFields(names.map(|name| (name, serial)).collect()), Some(serial)).await
    }

    async fn update_map(&self, region: usize, key: &str, change: ApiCall, serial: Option<u64>) -> Option<()> {
        let reply = self.request(self.daemon_in(region), key, change).await;
        let write = Write::new(serial, self.now(), reply.is_some(), self.caught_up_at.get());
        self.history.borrow_mut().record(key, write, FIELD_BYTES * FIELDS);
        reply.map(drop)
    }

    /// Reads everything that these clients use at one daemon, once the cluster has caught up.
    pub(super) async fn verify_api(&self, daemon: usize) -> Option<()> {
        let pages = (0..PAGES).map(|page| format!("page:{page}"));
        for key in pages.chain((0..MAPS).map(|map| format!("map:{map}"))) {
            let serial = if key.starts_with("map") {
                let mut fields = self.request(daemon, &key, ApiCall::GetMap).await?.fields;
                let extra = fields.remove("extra");
                if !matches!(fields.len(), 0 | FIELDS) {
                    self.wrong(Wrong::PartOfKey, format_args!("{key} at daemon {daemon} has the fields {fields:?}"));
                }
                extra
            } else {
                self.request(daemon, &key, ApiCall::Get).await?.value.trim_end_matches('x').parse().ok()
            };
            let Some(serial) = serial else { continue };
            let history = self.history.borrow();
            let latest = history.latest(&key);
            if !latest.iter().any(|write| write.serial == Some(serial)) {
                self.wrong(Wrong::OldValue, format_args!("daemon {daemon} serves {serial} for {key}, after {latest:?}"));
            }
        }
        Some(())
    }
}
