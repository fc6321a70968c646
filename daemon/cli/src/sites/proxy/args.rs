//! The arguments of `isochrone proxy`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::builder::PossibleValuesParser;
use clap::{ArgGroup, Args, ValueEnum};
use isochrone_config::{CLUSTER, Kind};
use serde::{Deserialize, Serialize};

use super::https::{HttpsFlags, all_interfaces};

const PLAIN_LISTEN: &str = "proxy.plain_listen";

/// `isochrone proxy`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("site").args(["to", "file", "config", "data_dir"]).required(true).multiple(true))]
pub(crate) struct ProxyArgs {
    /// A cluster file with [[origin]] tables. It is applied at the start.
    pub(crate) file: Option<PathBuf>,
    /// The same as FILE.
    #[arg(long, value_name = "FILE", conflicts_with = "file")]
    pub(crate) config: Option<PathBuf>,
    /// Settings for the application at --to. In a file, write `preset` in the [[origin]] instead.
    #[arg(long, requires = "to", value_parser = PossibleValuesParser::new(preset_names()))]
    pub(crate) preset: Option<String>,
    /// Keep the settings and the cache in this directory. Without --to and FILE, the last run's settings are used again.
    #[arg(long, value_name = "DIRECTORY")]
    pub(crate) data_dir: Option<PathBuf>,
    /// The flags that a data directory keeps.
    #[command(flatten)]
    pub(crate) flags: DaemonFlags,
}

/// The values of the setting `preset`.
fn preset_names() -> &'static [&'static str] {
    let preset = CLUSTER.key("origin").and_then(|origin| origin.kind.fields().iter().find(|key| key.path == "preset"));
    if let Some(Kind::Choice(names)) = preset.map(|key| &key.kind) { names } else { &[] }
}

/// The flags that become settings of the daemon.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args, Serialize, Deserialize)]
pub(crate) struct DaemonFlags {
    /// The upstream for all hosts: http://host:port, https://host, h2c://host:port or unix:/path.
    #[arg(long, value_name = "URL")]
    pub(crate) to: Option<String>,
    /// Address to listen on for clients. The default is 127.0.0.1:8180, or port 443 of all interfaces with --domain.
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) listen: Option<SocketAddr>,
    #[command(flatten)]
    #[serde(default)]
    pub(super) https: HttpsFlags,
    /// The caching profile for --to, which sets the defaults for what is cached. The default is safe.
    #[arg(long, value_enum, requires = "to")]
    pub(crate) profile: Option<ProfileFlag>,
    /// Address of the admin API: status page, metrics, `isochrone why` and `purge`. The default is 127.0.0.1:9090.
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) admin_listen: Option<SocketAddr>,
    /// Override a daemon setting, as in `serve --set`: `--set proxy.memory_bytes=2GiB`.
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = crate::args::setting)]
    pub(crate) settings: Vec<(String, String)>,
}

impl DaemonFlags {
    pub(super) fn listen(&self, uses_acme: bool) -> SocketAddr {
        self.listen.unwrap_or_else(|| if uses_acme { (all_interfaces(), 443).into() } else { ([127, 0, 0, 1], 8180).into() })
    }

    /// False after `--set proxy.plain_listen=` without a value.
    pub(super) fn has_plain_listener(&self) -> bool {
        !self.settings.iter().any(|(key, value)| key == PLAIN_LISTEN && value.is_empty())
    }

    /// The settings for HTTPS, and then those of `--set`.
    pub(super) fn overrides(&self, uses_acme: bool) -> impl Iterator<Item = (String, String)> {
        let plain = SocketAddr::new(self.listen(uses_acme).ip(), 80).to_string();
        let https = [("certificates.acme", "true".to_owned()), (PLAIN_LISTEN, plain)].map(|(key, value)| (key.to_owned(), value));
        let all = https.into_iter().filter(move |_| uses_acme).chain(self.settings.iter().cloned());
        all.filter(|(key, _)| key != PLAIN_LISTEN || self.has_plain_listener())
    }

    pub(super) fn admin_listen(&self) -> SocketAddr {
        self.admin_listen.unwrap_or(([127, 0, 0, 1], 9090).into())
    }

    /// The value of the `proxy.profile` setting.
    pub(super) const fn profile(&self) -> &'static str {
        if matches!(self.profile, Some(ProfileFlag::Rfc9111)) { "rfc9111" } else { "safe" }
    }

    /// These flags, and those of an earlier run that they do not replace.
    pub(super) fn or(self, earlier: Self) -> Self {
        let kept = earlier.settings.into_iter().filter(|(key, _)| self.settings.iter().all(|(other, _)| other != key));
        Self {
            settings: kept.chain(self.settings.iter().cloned()).collect(),
            to: self.to.or(earlier.to),
            https: earlier.https,
            listen: self.listen.or(earlier.listen),
            profile: self.profile.or(earlier.profile),
            admin_listen: self.admin_listen.or(earlier.admin_listen),
        }
    }
}

/// The caching profile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ProfileFlag {
    /// Never cache responses with Set-Cookie, and use no heuristic freshness for requests with cookies.
    Safe,
    /// Follow RFC 9111 with no extra restrictions.
    Rfc9111,
}
