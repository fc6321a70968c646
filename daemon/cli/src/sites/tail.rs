//! `isochrone tail`: prints the requests of all regions as they finish.

use clap::Args;
use serde_json::{Value, json};

use super::json_post;
use super::why::{attempt_text, items};
use crate::args::{AdminAccess, OutputFormat};
use crate::client::DaemonClient;
use crate::failure::{CommandFailure, ExitReason};
use crate::output::{print_notice, printable, show_streamed};
use crate::repair::ProgressLines;

/// `isochrone tail`.
#[derive(Debug, Args)]
pub(crate) struct TailArgs {
    /// Only requests for this host, or a glob such as '*.shop.example'. May be repeated.
    #[arg(long = "host", value_name = "HOST")]
    hosts: Vec<String>,
    /// Only requests whose path matches this glob, such as '/api/*'. May be repeated.
    #[arg(long = "path", value_name = "GLOB")]
    paths: Vec<String>,
    /// Only these statuses or classes, such as 404,5xx.
    #[arg(long = "status", value_name = "STATUS", value_delimiter = ',')]
    statuses: Vec<String>,
    /// Only these cache results: hit, updating, stale, revalidated, miss, bypass or daemon.
    #[arg(long, value_name = "RESULT", value_delimiter = ',')]
    cache: Vec<String>,
    /// Also show request and response headers, with secrets hidden.
    #[arg(long)]
    headers: bool,
    /// Exit after this many requests.
    #[arg(short = 'n', long, value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// The daemon to connect to. Here --timeout is an idle timeout, and must exceed 2s.
    #[command(flatten)]
    admin: AdminAccess,
}

/// `isochrone tail`.
///
/// # Errors
/// If the daemon is unreachable, rejects the filter, has too many watchers, or stops.
pub(crate) async fn tail(args: &TailArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let client = DaemonClient::streaming(&args.admin.admin_url, &args.admin.access)?;
    let filter =
        json!({ "hosts": args.hosts, "paths": args.paths, "statuses": args.statuses, "cache": args.cache, "headers": args.headers });
    let mut response = client.send(&json_post("/v1/admin/tail", &filter)?).await.map_err(|failure| match failure.kind() {
        Some("no-such-route") => failure.advise("This daemon runs a release without `tail`. Upgrade it, or connect to another one."),
        _ => failure,
    })?;
    let (mut lines, mut requests) = (ProgressLines::default(), 0);
    while let Some(chunk) = response.chunk().await.map_err(|error| client.broke_off(&error))? {
        for line in lines.take(&chunk)? {
            let event: Value = serde_json::from_slice(&line)
                .map_err(|error| CommandFailure::failed("invalid event from the daemon", error.to_string()))?;
            match event["event"].as_str().unwrap_or_default() {
                "heartbeat" => {}
                kind if kind == "request" || format == OutputFormat::Json => show_streamed(format, &event, request_text)?,
                _ => notice_text(&event).iter().for_each(|notice| print_notice(notice)),
            }
            requests += u64::from(event["event"] == "request");
            if args.count == Some(requests) {
                return Ok(());
            }
        }
    }
    let failure = CommandFailure::new(
        ExitReason::Unreachable,
        "the daemon ended the stream",
        "it is stopping, or the token has lost the admin right",
    );
    Err(failure.advise("Run the command again when it is back, or connect to another daemon with --admin-url."))
}

/// `None` for the events of later releases.
fn notice_text(event: &Value) -> Option<String> {
    match event["event"].as_str()? {
        "dropped" => Some(format!("-- {} requests were dropped; read faster, or narrow the filter", printable(&event["count"]))),
        "daemon" => {
            let node: String = printable(&event["node"]).chars().take(8).collect();
            let detail = event.get("detail").filter(|detail| !detail.is_null()).map(|detail| format!(": {}", printable(detail)));
            Some(format!("-- {} ({node}) {}{}", printable(&event["region"]), printable(&event["state"]), detail.unwrap_or_default()))
        }
        _ => None,
    }
}

/// A line for the request, and indented lines for how it was handled.
fn request_text(event: &Value) -> String {
    let field = |name: &str| printable(&event[name]);
    let optional = |name: &str, before: &str, after: &str| event.get(name).map(|value| format!("{before}{}{after}", printable(value)));
    let mut text = ["time", "region", "client", "method", "url", "status"].map(field).join(" ");
    text += &format!(" {}{}\n", field("cache").to_uppercase(), if event["fragment"] == true { " (ESI fragment)" } else { "" });
    let mut add = |label: &str, value: String| text += &format!("  {label:<9} {value}\n");
    if let Some(origin) = optional("origin", "", "") {
        add("site", format!("{origin}, {}", optional("rule_name", "", "").unwrap_or_else(|| "no rule".to_owned())));
    }
    if event["key"].is_array() {
        add("key", items(&event["key"]).iter().map(printable).collect::<Vec<_>>().join("  "));
    }
    add("decision", field("decision") + &optional("ttl_s", "; ttl ", " s").unwrap_or_default());
    optional("error", "", "").into_iter().for_each(|error| add("error", error));
    items(&event["tries"]).iter().for_each(|attempt| add("upstream", attempt_text(attempt)));
    let end = match event["end"].as_str() {
        Some("left") => "; the client disconnected",
        Some("broken") => "; the body is truncated",
        _ => "",
    };
    add("sent", format!("{} bytes; headers after {} ms, done after {} ms{end}", field("bytes"), field("ttfb_ms"), field("duration_ms")));
    for (mark, name) in [('>', "request_headers"), ('<', "response_headers")] {
        text.extend(items(&event[name]).iter().map(|header| format!("  {mark} {}\n", printable(header))));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_one_entry_that_cannot_control_the_terminal() {
        let event = json!({
            "time": "T", "region": "eu", "client": "192.0.2.7", "method": "GET", "url": "http://a/\u{1b}[2J\n", "status": 200,
            "cache": "miss",
            "origin": "shop", "key": ["a/", "scheme=https"], "decision": "stored", "ttl_s": 60, "bytes": 5,
            "ttfb_ms": 1.5, "duration_ms": 2.0,
            "tries": [{ "upstream": "http://app", "connect_ms": 0.0, "took_ms": 1.25 }], "response_headers": ["age: 0"],
        });
        let expected = [
            r"T eu 192.0.2.7 GET http://a/\u{1b}[2J\u{a} 200 MISS",
            "  site      shop, no rule",
            "  key       a/  scheme=https",
            "  decision  stored; ttl 60 s",
            "  upstream  http://app in 1.25 ms",
            "  sent      5 bytes; headers after 1.5 ms, done after 2.0 ms",
            "  < age: 0",
        ];
        assert_eq!(request_text(&event).lines().collect::<Vec<_>>(), expected);
    }
}
