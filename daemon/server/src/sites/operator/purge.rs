//! `POST /v1/admin/purge`: purges and dry runs.

use std::sync::Arc;

use futures_util::stream::{self, BoxStream};
use isochrone_edge::OperatorRefusal;
use isochrone_proxy::Proxy;
use isochrone_proxy::cache::{Purge, PurgeBatch};
use isochrone_proxy::cluster::RegionPurged;
use isochrone_proxy::route::PurgeError;
use serde_json::{Value, json};

use super::millis;

/// The most URLs that a dry run lists.
const LISTED_URLS_MAX: usize = 1000;

/// Yields each region as it confirms, and then the receipt. A dry run yields only its report.
pub(super) fn purge(proxy: &Arc<Proxy>, actor: &str, request: &[u8]) -> Result<BoxStream<'static, Value>, OperatorRefusal> {
    let (purge, is_dry_run) = parse(request).map_err(|error| {
        let fields = r#""url", "tag", "prefix", "host" and "all", and optionally "soft" and "dry_run""#;
        OperatorRefusal::Invalid(format!("a purge needs exactly one of {fields}: {error}"))
    })?;
    let table = proxy.table();
    let batch = table.resolve_purge(vec![purge.what], purge.soft, &table.all_rights()).map_err(|error| match error {
        PurgeError::UnknownHost(_) => OperatorRefusal::NotFound(error.to_string()),
        _ => OperatorRefusal::Invalid(error.to_string()),
    })?;
    let read_as = table.describe_purge(&batch);
    if is_dry_run {
        return Ok(Box::pin(stream::once(dry_run(proxy.clone(), batch, read_as))));
    }
    let progress = proxy.begin_purge(batch).ok_or_else(|| OperatorRefusal::Conflict("the proxy is starting or stopping".to_owned()))?;
    proxy.report_purge(actor.to_owned(), &read_as);
    tracing::info!(api = "admin", epoch = progress.receipt().epoch.0, read_as, "purged");
    Ok(Box::pin(stream::unfold(Some((progress, read_as)), |state| async {
        let (mut progress, read_as) = state?;
        if let Some(region) = progress.next_region().await {
            return Some((region_json(&region), Some((progress, read_as))));
        }
        let receipt = progress.receipt();
        let regions: Vec<_> = receipt.regions.iter().map(region_json).collect();
        Some((json!({ "epoch": receipt.epoch.0, "read_as": read_as, "settled": receipt.is_settled, "regions": regions }), None))
    })))
}

async fn dry_run(proxy: Arc<Proxy>, batch: PurgeBatch, read_as: String) -> Value {
    match tokio::task::spawn_blocking(move || proxy.preview_purge(&batch, LISTED_URLS_MAX)).await {
        Ok(found) => json!({ "dry_run": true, "read_as": read_as, "urls": found.urls, "total": found.total, "responses": found.responses }),
        Err(error) => json!({ "error": format!("the dry run was interrupted: {error}") }),
    }
}

/// Parses a purge with exactly one target, and whether it is a dry run. Every release refuses unknown fields, so none purges on a dry run.
fn parse(text: &[u8]) -> Result<(Purge, bool), String> {
    let mut written: serde_json::Map<String, Value> = serde_json::from_slice(text).map_err(|error| error.to_string())?;
    let dry_run = written.remove("dry_run").unwrap_or(false.into());
    let is_dry_run = dry_run.as_bool().ok_or_else(|| format!("\"dry_run\" must be true or false, not {dry_run}"))?;
    let names: Vec<_> = written.keys().filter(|name| *name != "soft").collect();
    if !matches!(names[..], [name] if ["url", "tag", "prefix", "host", "all"].contains(&name.as_str())) {
        return Err(format!("this one has {names:?}"));
    }
    Ok((serde_json::from_value(written.into()).map_err(|error| error.to_string())?, is_dry_run))
}

fn region_json(region: &RegionPurged) -> Value {
    json!({
        "region": region.region, "applied": region.is_applied(), "ms": millis(region.took),
        "daemons": region.daemons, "confirmed": region.confirmed,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelled_dry_run_is_refused_and_does_not_purge() {
        let is_dry_run = |text: &str| parse(text.as_bytes()).ok().map(|(_, is_dry_run)| is_dry_run);
        assert_eq!([r#"{"all": true}"#, r#"{"all": true, "dry_run": true}"#].map(is_dry_run), [Some(false), Some(true)]);
        for rest in [r#""dry_run": "true""#, r#""dry_run": null"#, r#""dry-run": true"#] {
            assert_eq!(is_dry_run(&format!(r#"{{"all": true, {rest}}}"#)), None, "{rest}");
        }
    }
}
