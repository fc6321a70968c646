//! `isochrone purge`.

use serde_json::{Value, json};

use super::super::args::OutputFormat;
use super::super::cluster::admin;
use super::super::failure::{CommandFailure, ExitReason};
use super::super::output::{cell, line, show};
use super::super::repair::ProgressLines;
use super::{PurgeArgs, absolute_url, json_post};

const PATH: &str = "/v1/admin/purge";

/// Purges, or with `--dry-run` lists what the purge would remove.
///
/// # Errors
/// If the daemon is unreachable or rejects the purge. Exit code 7 if the purge did not reach a majority.
pub(crate) async fn purge(args: &PurgeArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let what = match args {
        PurgeArgs { url: Some(url), .. } => ("url", absolute_url(url).into()),
        PurgeArgs { tag: Some(tag), .. } => ("tag", tag.as_str().into()),
        PurgeArgs { prefix: Some(prefix), .. } => ("prefix", prefix.as_str().into()),
        PurgeArgs { host: Some(host), .. } => ("host", host.as_str().into()),
        _ => ("all", Value::Bool(true)),
    };
    if let Some(namespace) = &args.namespace {
        return purge_namespace(args, &json!({ "namespace": namespace, what.0: what.1 }), format).await;
    }
    let body = json!({ what.0: what.1, "soft": args.soft });
    if args.dry_run {
        return dry_run(args, body, format).await;
    }
    let client = admin(&args.admin)?;
    let request = json_post(PATH, &body)?.header("accept", "application/x-ndjson")?;
    let (mut response, mut lines, mut last_line) = (client.send(&request).await?, ProgressLines::default(), Value::Null);
    while let Some(chunk) = response.chunk().await.map_err(|error| client.broke_off(&error))? {
        for text in lines.take(&chunk)? {
            last_line = serde_json::from_slice(&text).unwrap_or_default();
            if last_line["applied"] == true && format != OutputFormat::Json {
                line(&applied_line(&last_line))?;
            }
        }
    }
    let is_settled = last_line["settled"].as_bool();
    let is_settled = is_settled.ok_or_else(|| {
        CommandFailure::new(ExitReason::OutcomeUnknown, "the response ended before the purge receipt", "Run the purge again.")
    })?;
    show(format, &last_line, receipt_text)?;
    let detail = "regions that missed it may keep serving the purged responses until they reach this daemon";
    is_settled.ok_or_else(|| {
        CommandFailure::new(ExitReason::Partly, "no majority has the purge on disk", detail)
            .advise("Send the purge to a daemon in another region too.")
    })
}

async fn purge_namespace(args: &PurgeArgs, body: &Value, format: OutputFormat) -> Result<(), CommandFailure> {
    let client = admin(&args.admin)?;
    let response = client.send(&json_post(PATH, body)?).await?;
    let receipt: Value = serde_json::from_slice(&response.bytes().await.map_err(|error| client.broke_off(&error))?).unwrap_or_default();
    let applied = receipt["regions"].as_array().into_iter().flatten().filter(|region| region["applied"] == true);
    let applied: String = applied.map(|region| applied_line(region) + "\n").collect();
    show(format, &receipt, |receipt| applied + &receipt_text(receipt))?;
    if receipt["settled"] == true {
        return Ok(());
    }
    let detail = "they may keep serving the purged values until they reach a daemon that has the purge";
    Err(CommandFailure::new(ExitReason::Partly, "some daemons have not confirmed the purge", detail))
}

fn applied_line(region: &Value) -> String {
    format!("{:<16} applied after {:.1} ms", cell(&region["region"]), region["ms"].as_f64().unwrap_or_default())
}

/// The flag travels in the body, where a daemon of 0.5.0 refuses it as an unknown field.
async fn dry_run(args: &PurgeArgs, mut body: Value, format: OutputFormat) -> Result<(), CommandFailure> {
    body["dry_run"] = true.into();
    let client = admin(&args.admin)?;
    let response = client.send(&json_post(PATH, &body)?).await?;
    let report: Value = serde_json::from_slice(&response.bytes().await.map_err(|error| client.broke_off(&error))?).unwrap_or_default();
    if report["dry_run"] != true {
        return Err(CommandFailure::failed("the daemon sent no list of URLs", report.to_string()));
    }
    Ok(show(format, &report, dry_run_text)?)
}

/// Empty for the receipt of an older daemon.
fn read_as_line(response: &Value) -> String {
    response["read_as"].as_str().map(|text| format!("read as: {text}\n")).unwrap_or_default()
}

fn dry_run_text(report: &Value) -> String {
    let urls = report["urls"].as_array().map_or(&[][..], Vec::as_slice);
    let (total, responses) = (report["total"].as_u64().unwrap_or_default(), report["responses"].as_u64().unwrap_or_default());
    let mut text = read_as_line(report);
    text.extend(urls.iter().map(|url| cell(url) + "\n"));
    if let more @ 1.. = total.saturating_sub(urls.len() as u64) {
        text += &format!("... and {more} more\n");
    }
    let counted = |count: u64, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
    format!("{text}dry run: {} ({}) in this daemon's memory; nothing was purged\n", counted(total, "URL"), counted(responses, "response"))
}

/// Formats the end of the output: the regions that did not confirm, and a summary.
fn receipt_text(receipt: &Value) -> String {
    let regions = receipt["regions"].as_array().map_or(&[][..], Vec::as_slice);
    let unconfirmed_line = |one: &Value| {
        format!("{:<16} NOT confirmed: {} of {} daemons; the rest will catch up\n", cell(&one["region"]), one["confirmed"], one["daemons"])
    };
    let unconfirmed: Vec<_> = regions.iter().filter(|one| one["applied"] != true).map(unconfirmed_line).collect();
    format!(
        "{}{}purged in {} of {} regions{}\n",
        unconfirmed.concat(),
        read_as_line(receipt),
        regions.len() - unconfirmed.len(),
        regions.len(),
        receipt["epoch"].as_u64().map(|epoch| format!(", epoch {epoch}")).unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_purge_is_reported_per_region() {
        let regions = json!([{ "region": "us-east", "applied": true, "ms": 0.2 }, { "region": "eu-west", "applied": false, "ms": 800.0 }]);
        let text = receipt_text(&json!({ "epoch": 7, "read_as": "host a", "regions": regions }));
        assert!(
            text.starts_with("eu-west          NOT") && text.ends_with("read as: host a\npurged in 1 of 2 regions, epoch 7\n"),
            "{text}"
        );
    }

    #[test]
    fn a_dry_run_counts_the_urls_that_it_does_not_list() {
        let text = dry_run_text(&json!({ "read_as": "host a", "urls": ["a/1"], "total": 3, "responses": 4 }));
        assert!(text.starts_with("read as: host a\na/1\n... and 2 more\ndry run: 3 URLs (4 responses)"), "{text}");
    }
}
