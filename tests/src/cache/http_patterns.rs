//! The patterns of HTTP clients. Any daemon accepts their writes, and one that is no replica serves read copies.

use http::{Method, StatusCode};
use serde_json::{Map, Value, json};

use super::history::Write;
use super::patterns::{Applications, FIELDS};
use super::{Deployment, Wrong};
use crate::clients::calls::ApiResponse;

/// The first pages are shared with the Redis clients.
const PAGES: usize = 40;
const MAPS: usize = 12;

fn path_of(key: &str) -> String {
    format!("/v1/{}/cache/{key}", if key.starts_with("map") { "maps" } else { "kv" })
}

fn fields_of(response: &ApiResponse) -> Map<String, Value> {
    if response.status == StatusCode::NOT_FOUND {
        return Map::new();
    }
    let mut body: Value = serde_json::from_slice(&response.body).expect("JSON");
    serde_json::from_value(body["fields"].take()).expect("a map has fields")
}

impl<D: Deployment> Applications<'_, D> {
    /// `None` if the request failed.
    async fn request(&self, daemon: usize, method: Method, key: &str, body: String) -> Option<ApiResponse> {
        let summary = format!("{method} {key} {body:.40}");
        let sent_at = self.now();
        self.report.borrow_mut().commands += 1;
        self.in_flight[daemon].update(|count| count + 1);
        let response = self.deployment.http(daemon, method, path_of(key), body).await;
        self.in_flight[daemon].update(|count| count - 1);
        let result = response.as_ref().map(|response| format!("{} {:.200}", response.status, String::from_utf8_lossy(&response.body)));
        tracing::debug!("{sent_at:?} to {:?} at {daemon}: {summary}: {result:?}", self.now());
        if response.as_ref().is_some_and(|response| response.status.is_success() || response.is_key_missing()) {
            return response;
        }
        self.report.borrow_mut().errors += 1;
        self.require_exact(false, Wrong::VisibleRestart, format_args!("daemon {daemon}: {summary}: {result:?}"));
        None
    }

    pub(super) async fn http_cache_aside(&self, region: usize) -> Option<()> {
        let key = format!("page:{}", self.below(PAGES));
        let (method, serial) = match self.below(10) {
            0 => (Method::DELETE, None),
            1 | 2 => (Method::PUT, Some(self.next_serial())),
            _ => return self.request(self.daemon_in(region), Method::GET, &key, String::new()).await.map(drop),
        };
        let body = serial.map(|serial| self.page(serial)).unwrap_or_default();
        let bytes = body.len();
        let began = self.now();
        let response = self.request(self.daemon_in(region), method, &key, body).await;
        self.history.borrow_mut().record(&key, Write::new(serial, self.now(), response.is_some(), began), bytes);
        response.map(drop)
    }

    /// A map is written whole, and then touched. Its field `extra` comes and goes.
    pub(super) async fn http_map(&self, region: usize) -> Option<()> {
        let key = format!("map:{}", self.below(MAPS));
        match self.below(10) {
            0 | 1 => {}
            2 | 3 => return self.update_map(region, &key, json!({"remove": ["extra"]}), None).await,
            // A touch that finds the map evicted starts a new one, which its client fills. A crash could come in between.
            4..=6 if self.is_exact.get() => {
                let touch = json!({"set": {format!("f{}", self.below(FIELDS)): 0}});
                let response = self.request(self.daemon_in(region), Method::POST, &key, touch.to_string()).await?;
                if fields_of(&response).keys().filter(|name| *name != "extra").count() == FIELDS {
                    return Some(());
                }
            }
            _ => return self.request(self.daemon_in(region), Method::GET, &key, String::new()).await.map(drop),
        }
        let serial = self.next_serial();
        let names = (0..FIELDS).map(|field| format!("f{field}")).chain(["extra".to_owned()]);
        let fields: Map<String, Value> = names.map(|name| (name, serial.into())).collect();
        self.update_map(region, &key, json!({"set": fields}), Some(serial)).await
    }

    async fn update_map(&self, region: usize, key: &str, change: Value, serial: Option<u64>) -> Option<()> {
        let response = self.request(self.daemon_in(region), Method::POST, key, change.to_string()).await;
        let write = Write::new(serial, self.now(), response.is_some(), self.caught_up_at.get());
        self.history.borrow_mut().record(key, write, 50 * FIELDS);
        response.map(drop)
    }

    /// Reads everything that the HTTP clients use at one daemon, once the cluster has caught up.
    pub(super) async fn verify_http(&self, daemon: usize) -> Option<()> {
        let pages = (0..PAGES).map(|page| format!("page:{page}"));
        for key in pages.chain((0..MAPS).map(|map| format!("map:{map}"))) {
            let response = self.request(daemon, Method::GET, &key, String::new()).await?;
            let serial = if key.starts_with("map") {
                let mut fields = fields_of(&response);
                let extra = fields.remove("extra");
                if !matches!(fields.len(), 0 | FIELDS) {
                    self.wrong(Wrong::PartOfKey, format_args!("{key} at daemon {daemon} has the fields {}", Value::Object(fields)));
                }
                extra.and_then(|extra| extra.as_u64())
            } else {
                String::from_utf8_lossy(&response.body).trim_end_matches('x').parse().ok()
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
