//! What is typed after `isochrone proxy`, `why`, `purge` and `warm`.

use std::net::SocketAddr;
use std::time::Duration;

use clap::{ArgGroup, Args, ValueEnum};

use super::super::args::AdminAccess;

/// `isochrone proxy`.
#[derive(Debug, Args)]
pub(crate) struct ProxyArgs {
    /// The site: http://host:port, https://host or h2c://host:port.
    #[arg(long, value_name = "URL")]
    pub(crate) to: String,
    /// Where visitors connect.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8180")]
    pub(crate) listen: SocketAddr,
    /// Who decides what is cached: what is safe for every site, or RFC 9111 alone.
    #[arg(long, value_enum, default_value_t = ProfileFlag::Safe)]
    pub(crate) profile: ProfileFlag,
    /// Where operators connect: status page, metrics, `isochrone why` and `purge`.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:9090")]
    pub(crate) admin_listen: SocketAddr,
    /// Setting of the daemon, as in `serve --set`: `--set proxy.memory_bytes=2GiB`.
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = super::super::args::setting)]
    pub(crate) settings: Vec<(String, String)>,
}

/// Who decides what is cached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ProfileFlag {
    /// No answer with Set-Cookie, and no guesses for visitors with cookies.
    Safe,
    /// RFC 9111 alone.
    Rfc9111,
}

impl ProfileFlag {
    /// As settings have it.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Safe => "safe",
            Self::Rfc9111 => "rfc9111",
        }
    }
}

/// `isochrone why`.
#[derive(Debug, Args)]
pub(crate) struct WhyArgs {
    /// The page, as visitors ask for it.
    pub(crate) url: String,
    /// A field of the request, such as `-H 'Accept-Language: de'`.
    #[arg(short = 'H', long = "header", value_name = "NAME: VALUE")]
    pub(crate) fields: Vec<String>,
    /// Which daemon.
    #[command(flatten)]
    pub(crate) admin: AdminAccess,
}

/// `isochrone purge`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what").required(true))]
pub(crate) struct PurgeArgs {
    /// A page with all its variants, by http and https.
    #[arg(group = "what")]
    pub(crate) url: Option<String>,
    /// Every answer with this tag.
    #[arg(long, group = "what")]
    pub(crate) tag: Option<String>,
    /// Every page whose host and path begin so, such as shop.example/news/.
    #[arg(long, group = "what")]
    pub(crate) prefix: Option<String>,
    /// Every page of this host.
    #[arg(long, group = "what")]
    pub(crate) host: Option<String>,
    /// Everything.
    #[arg(long, group = "what")]
    pub(crate) all: bool,
    /// Mark as stale: given out while the origin is asked anew, or fails.
    #[arg(long)]
    pub(crate) soft: bool,
    /// Which daemon.
    #[command(flatten)]
    pub(crate) admin: AdminAccess,
}

/// `isochrone warm`.
#[derive(Debug, Args)]
pub(crate) struct WarmArgs {
    /// A sitemap or an index of sitemaps, an access log (JSON lines or combined), or a list of URLs: a file or a URL, gzipped or not.
    #[arg(long, value_name = "FILE_OR_URL")]
    pub(crate) from: String,
    /// The site of lines that name a path alone, as combined logs do: https://shop.example.
    #[arg(long, value_name = "URL")]
    pub(crate) site: Option<String>,
    /// Pages that are begun at most: 20/s, 300/min.
    #[arg(long = "rate", value_name = "RATE", default_value = "20/s", value_parser = pause)]
    pub(crate) pause: Duration,
    /// Pages that are fetched at a time.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=32))]
    pub(crate) parallel: u16,
    /// Only so many pages: of a log, those that were asked for most.
    #[arg(long)]
    pub(crate) limit: Option<usize>,
    /// Which daemon.
    #[command(flatten)]
    pub(crate) admin: AdminAccess,
}

/// The time between two pages at that rate.
fn pause(rate: &str) -> Result<Duration, String> {
    let (count, unit) = rate.split_once('/').unwrap_or((rate, "s"));
    match (count.trim().parse::<u32>(), unit.trim()) {
        (Ok(count @ 1..=100_000), "s") => Ok(Duration::from_secs(1) / count),
        (Ok(count @ 1..=100_000), "m" | "min") => Ok(Duration::from_secs(60) / count),
        _ => Err("a rate is written 20/s or 300/min, from 1 to 100000".to_owned()),
    }
}
