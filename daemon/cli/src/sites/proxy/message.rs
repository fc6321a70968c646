//! The message that `isochrone proxy` prints once the daemon is ready.

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::args::OutputFormat;

pub(super) struct ReadyMessage {
    pub(super) site: String,
    /// Where clients reach it, without a final slash.
    pub(super) url: String,
    pub(super) admin: SocketAddr,
    pub(super) data_dir: Option<PathBuf>,
    pub(super) uses_acme: bool,
}

impl ReadyMessage {
    pub(super) fn text(&self, format: OutputFormat) -> String {
        let Self { site, url, admin, data_dir, uses_acme } = self;
        if format == OutputFormat::Json {
            return serde_json::json!({ "ready": true, "site": site, "proxy": url, "admin": format!("http://{admin}") }).to_string();
        }
        let own = if admin.port() == 9090 { String::new() } else { format!(" --admin-url http://{admin}") };
        let kept = if *uses_acme { "certificates, settings" } else { "settings" };
        let end = data_dir
            .as_ref()
            .map_or(" and discards the cache".to_owned(), |dir| format!("; its {kept} and cache stay in {}", dir.display()));
        let acme =
            if *uses_acme { format!("isochrone acme status{own}   # a first certificate takes a few seconds\n  ") } else { String::new() };
        format!(
            "{url} is proxying {site}\n\ntry\n  {acme}\
             curl -i {url}/               # Cache-Status shows why the request went upstream\n  \
             curl -i {url}/               # a hit, if the response is cacheable\n  \
             isochrone why {url}/{own}\n  \
             isochrone purge {url}/{own}\n\n\
             Status page: http://{admin}/   Ctrl-C stops the proxy{end}."
        )
    }
}
