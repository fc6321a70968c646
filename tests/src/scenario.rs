//! A scripted simulation whose daemons also serve the HTTP API.

use std::ops::Deref;

use http::Method;
use isochrone_edge::Api;
use isochrone_simulator::scenario;
pub use isochrone_simulator::scenario::{SETTLED, after_settling, pause};
use isochrone_simulator::shape::Shape;

use crate::clients::calls::{ApiResponse, request, send};
use crate::cluster::api_of;
use crate::run::Plan;

/// The script's handle to the cluster: a [`scenario::Scenario`] that can also send requests.
#[derive(Clone)]
pub struct Scenario(scenario::Scenario<Api>);

impl Deref for Scenario {
    type Target = scenario::Scenario<Api>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

/// Boots a cluster of the plan's shape, runs `script` concurrently, and returns its result.
///
/// # Panics
/// If the script panics or takes longer than the plan's time.
pub fn play<T: 'static>(plan: &Plan, script: impl AsyncFnOnce(Scenario) -> T + 'static) -> T {
    if std::env::var_os("RUST_LOG").is_some() {
        isochrone_simulator::seeds::start_logging();
    }
    let shape = plan.shape.clone().unwrap_or_else(|| Shape::of(3, 1, false, plan.seed));
    scenario::play(plan.world(shape), plan.time, api_of, async move |cluster| script(Scenario(cluster)).await)
}

impl Scenario {
    /// Sends a request to a daemon's API.
    pub async fn request(&self, daemon: usize, method: Method, path: &str, fields: &[(&str, &str)], body: &str) -> ApiResponse {
        let fields: Vec<_> = fields.iter().map(|&(name, value)| (name, value.to_owned())).collect();
        let call = request(method, path, &fields, body.to_owned().into());
        self.at(daemon, async move |_, api| send(&api, call).await).await
    }

    /// Puts a value at `namespace/key` and returns the status.
    pub async fn put(&self, daemon: usize, key: &str, value: &str) -> u16 {
        self.put_with(daemon, key, &[], value).await
    }

    /// Like [`Self::put`], with headers.
    pub async fn put_with(&self, daemon: usize, key: &str, headers: &[(&str, &str)], value: &str) -> u16 {
        self.request(daemon, Method::PUT, &format!("/v1/kv/{key}"), headers, value).await.status.as_u16()
    }

    /// Reads `namespace/key`, which may have a query.
    pub async fn get(&self, daemon: usize, key: &str) -> ApiResponse {
        self.request(daemon, Method::GET, &format!("/v1/kv/{key}"), &[], "").await
    }

    /// Deletes `namespace/key`.
    ///
    /// # Panics
    /// If that fails.
    pub async fn delete(&self, daemon: usize, key: &str) {
        assert_eq!(self.request(daemon, Method::DELETE, &format!("/v1/kv/{key}"), &[], "").await.status, 204, "{key}");
    }

    /// Gets the fill token of `namespace/key`, which is valid for a minute.
    ///
    /// # Panics
    /// If the response has none.
    pub async fn fill_token(&self, daemon: usize, key: &str) -> String {
        let response = self.get(daemon, &format!("{key}?fill=60s&wait=0")).await;
        response.text("isochrone-fill").unwrap_or_else(|| panic!("{key} at daemon {daemon}: {response:?}")).to_owned()
    }

    /// Sends an invalidation such as `cache?tag=a`, and returns the regions that have not confirmed it.
    ///
    /// # Panics
    /// If that fails.
    pub async fn invalidate(&self, daemon: usize, target: &str) -> Vec<String> {
        let response = self.request(daemon, Method::POST, &format!("/v1/invalidate/{target}"), &[], "").await;
        assert_eq!(response.status, 200, "{response:?}");
        let receipt: serde_json::Value = serde_json::from_slice(&response.body).expect("JSON");
        let missing = receipt["regions"].as_array().into_iter().flatten().filter(|region| region["applied"] != true);
        let missing = Vec::from_iter(missing.filter_map(|region| region["region"].as_str().map(str::to_owned)));
        assert_eq!(receipt["settled"], missing.is_empty());
        missing
    }

    /// Returns the value at `namespace/key`, or the status if the read fails.
    pub async fn value(&self, daemon: usize, key: &str) -> String {
        let response = self.get(daemon, key).await;
        if response.status.is_success() {
            String::from_utf8_lossy(&response.body).into_owned()
        } else {
            response.status.as_u16().to_string()
        }
    }
}
