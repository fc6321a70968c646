//! The arguments of `isochrone why`, `purge` and `warm`.

use std::time::Duration;

use clap::{ArgGroup, Args};

use super::super::args::AdminAccess;

/// `isochrone why`.
#[derive(Debug, Args)]
pub(crate) struct WhyArgs {
    /// The URL, as clients request it.
    pub(crate) url: String,
    /// A request header, such as `-H 'Accept-Language: de'`.
    #[arg(short = 'H', long = "header", value_name = "NAME: VALUE")]
    pub(crate) fields: Vec<String>,
    /// Also send one GET to the origin, and explain its response. Nothing is stored.
    #[arg(long)]
    pub(crate) fetch: bool,
    /// The daemon to connect to.
    #[command(flatten)]
    pub(crate) admin: AdminAccess,
}

/// `isochrone purge`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what").required(true))]
pub(crate) struct PurgeArgs {
    /// Purge this URL with all its variants, for both http and https.
    #[arg(group = "what")]
    pub(crate) url: Option<String>,
    /// Purge values of this evictable namespace instead of the proxy's responses. Needs --tag, --prefix or --all.
    #[arg(long, short, conflicts_with_all = ["url", "host", "soft", "dry_run"])]
    pub(crate) namespace: Option<String>,
    /// Purge every response or value with this tag.
    #[arg(long, group = "what")]
    pub(crate) tag: Option<String>,
    /// Purge every URL whose host and path start with this prefix, such as shop.example/news/. With --namespace: every key that does.
    #[arg(long, group = "what")]
    pub(crate) prefix: Option<String>,
    /// Purge every URL of this host.
    #[arg(long, group = "what")]
    pub(crate) host: Option<String>,
    /// Purge everything.
    #[arg(long, group = "what")]
    pub(crate) all: bool,
    /// Mark responses as stale instead. They can be served during revalidation, or if the origin fails.
    #[arg(long)]
    pub(crate) soft: bool,
    /// List the matching URLs in this daemon's memory, and purge nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// The daemon to connect to.
    #[command(flatten)]
    pub(crate) admin: AdminAccess,
}

/// `isochrone warm`.
#[derive(Debug, Args)]
pub(crate) struct WarmArgs {
    /// A sitemap, sitemap index, access log (JSON lines or combined format) or list of URLs. May be a file or a URL, and may be gzipped.
    #[arg(long, value_name = "FILE_OR_URL")]
    pub(crate) from: String,
    /// Base URL for lines that have only a path, as in combined logs: https://shop.example.
    #[arg(long, value_name = "URL")]
    pub(crate) site: Option<String>,
    /// Maximum request rate, such as 20/s or 300/min.
    #[arg(long = "rate", value_name = "RATE", default_value = "20/s", value_parser = pause)]
    pub(crate) pause: Duration,
    /// Number of concurrent fetches.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=32))]
    pub(crate) parallel: u16,
    /// Maximum number of URLs. For a log, the most requested ones are used.
    #[arg(long)]
    pub(crate) limit: Option<usize>,
    /// The daemon to connect to.
    #[command(flatten)]
    pub(crate) admin: AdminAccess,
}

/// Parses a rate into the interval between two requests.
fn pause(rate: &str) -> Result<Duration, String> {
    let (count, unit) = rate.split_once('/').unwrap_or((rate, "s"));
    match (count.trim().parse::<u32>(), unit.trim()) {
        (Ok(count @ 1..=100_000), "s") => Ok(Duration::from_secs(1) / count),
        (Ok(count @ 1..=100_000), "m" | "min") => Ok(Duration::from_secs(60) / count),
        _ => Err("expected a rate such as 20/s or 300/min, from 1 to 100000".to_owned()),
    }
}
