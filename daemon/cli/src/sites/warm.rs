//! `isochrone warm`: prefetches a list of URLs in all regions, at a limited rate.

use std::fs::File;
use std::io::{BufRead, BufReader, Cursor};
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use indicatif::ProgressBar;
use serde_json::{Value, json};
use tokio::time::MissedTickBehavior;

use super::super::args::OutputFormat;
use super::super::client::{DaemonClient, RetryPatience};
use super::super::failure::{CommandFailure, ExitReason};
use super::super::output::{cell, print_notice, show};
use super::page_list::{DOCUMENT_BYTES_MAX, PageList};
use super::{WarmArgs, absolute_url, json_post};

/// `isochrone warm`.
///
/// # Errors
/// If the source cannot be read or the daemon is unreachable. Exit code 7 if some URL is not cached in every region.
pub(crate) async fn warm(args: &WarmArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let client = &DaemonClient::new(&args.admin.admin_url, &args.admin.access, RetryPatience::NONE, args.parallel.into())?;
    let urls = pages(args).await?;
    let mut pace = tokio::time::interval(args.pause);
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let paced = stream::iter(&urls).zip(stream::poll_fn(|context| pace.poll_tick(context).map(Some)));
    let mut results = paced.map(|(url, _)| async move { (url, warm_page(client, url).await) }).buffer_unordered(args.parallel.into());
    let (bar, mut cached) = (ProgressBar::new(urls.len() as u64), 0);
    while let Some((url, failure_reason)) = results.next().await {
        match failure_reason? {
            Some(reason) => bar.suspend(|| print_notice(&format!("{}: {reason}", url.escape_debug()))),
            None => cached += 1,
        }
        bar.inc(1);
    }
    bar.finish_and_clear();
    let pages = urls.len();
    show(format, &json!({ "pages": pages, "cached": cached }), |_| format!("{cached} of {pages} pages are cached in every region\n"))?;
    (cached == pages).ok_or_else(|| CommandFailure::new(ExitReason::Partly, "not all pages are cached", "see the reasons above"))
}

/// Prefetches one URL. Returns the reason if it is not cached in every region afterwards.
async fn warm_page(client: &DaemonClient, url: &str) -> Result<Option<String>, CommandFailure> {
    let response = match client.json(&json_post("/v1/admin/warm", &json!({ "url": url }))?).await {
        Err(failure) if matches!(failure.kind(), Some("no-such-thing" | "invalid-document")) => return Ok(Some(failure.detail)),
        response => response?,
    };
    let reason = |one: &Value| one.get("error").map_or_else(|| format!("status {}, {}", one["status"], cell(&one["reason"])), cell);
    let unconfirmed = response["regions"].as_array().into_iter().flatten().find(|one| one["cached"] != true);
    Ok(unconfirmed.map(|one| format!("not cached in {}: {}", cell(&one["region"]), reason(one))))
}

async fn pages(args: &WarmArgs) -> Result<Vec<String>, CommandFailure> {
    let (mut list, site) = (PageList::default(), args.site.as_deref().map(absolute_url));
    let mut read = async |source: &str, is_url: bool| {
        let sitemaps = async {
            let reader: Box<dyn BufRead> = match is_url {
                true => Box::new(Cursor::new(download(source, args.admin.access.timeout).await?)),
                false => Box::new(BufReader::new(File::open(source)?)),
            };
            let sitemaps = list.read(reader, site.as_deref())?;
            if std::mem::take(&mut list.was_incomplete) {
                print_notice(&format!("warning: {} is truncated; only its complete URLs are used", source.escape_debug()));
            }
            anyhow::Ok(sitemaps)
        };
        sitemaps.await.map_err(|error| CommandFailure::failed(format!("cannot read {}", source.escape_debug()), format!("{error:#}")))
    };
    for sitemap in read(&args.from, args.from.contains("://")).await? {
        // The protocol allows no index in an index (sitemaps.org), but some generators write one.
        for nested in read(&sitemap, true).await? {
            if !read(&nested, true).await?.is_empty() {
                print_notice(&format!(
                    "warning: the sitemaps in {} are left out, because indexes are nested too deeply",
                    nested.escape_debug()
                ));
            }
        }
    }
    if list.is_truncated {
        print_notice("only the first million URLs are used");
    }
    let urls: Vec<_> = list.into_urls().into_iter().take(args.limit.unwrap_or(usize::MAX)).collect();
    let detail = "expected a sitemap, an access log (JSON lines or combined format), or one URL per line";
    if urls.is_empty() { Err(CommandFailure::failed(format!("{} contains no URLs", args.from), detail)) } else { Ok(urls) }
}

/// Uses a separate HTTP client, so that the daemon's token is never sent to the site.
async fn download(url: &str, timeout: Duration) -> anyhow::Result<Vec<u8>> {
    let mut response = reqwest::Client::builder().timeout(timeout).build()?.get(url).send().await?.error_for_status()?;
    let mut bytes = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        bytes.extend_from_slice(&chunk);
        anyhow::ensure!(bytes.len() as u64 <= DOCUMENT_BYTES_MAX, "it is larger than 50 MiB");
    }
    Ok(bytes)
}
