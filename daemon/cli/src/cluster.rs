//! The operator commands `apply`, `status` and `members`.

use std::path::Path;

use http::Method;
use isochrone_config::ClusterSpec;
use isochrone_ident::NodeId;
use serde_json::{Value, json};

use super::args::{AdminAccess, ApplyArgs, MembersAction, MembersArgs, OutputFormat, StatusArgs};
use super::client::{ApiRequest, DaemonClient, RequestPayload, RetryPatience};
use super::config::{ensure_exists, invalid};
use super::failure::CommandFailure;
use super::node_id_prefix::NodeIdPrefix;
use super::output::{cell, outline, show, table};
use super::placement::moves_text;
use super::recover::confirm;
use super::{replication, strong, units, wall_now};

pub(super) fn admin(access: &AdminAccess) -> Result<DaemonClient, CommandFailure> {
    DaemonClient::new(&access.admin_url, &access.access, RetryPatience::NONE, 1)
}

/// `isochrone apply`.
///
/// # Errors
/// When the file cannot be read, or the daemon refuses it.
pub(crate) async fn apply(args: &ApplyArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let Some(file) = &args.file else { return show_active_file(&admin(&args.admin)?, format).await };
    let Some(text) = ClusterSpec::read_large(file) else { return apply_text(read_cluster_file(file)?, args, format).await };
    // The daemon validates only the changed sites. If it fails, an error in the file is reported as for a small one.
    apply_text(text, args, format).await.map_err(|failure| read_cluster_file(file).err().unwrap_or(failure))
}

async fn apply_text(text: String, args: &ApplyArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let client = admin(&args.admin)?;
    let mut expected = args.expect;
    if !args.dry_run && !args.yes {
        let tried = client.json(&apply_request(text.clone(), true, expected)?).await?;
        let changes = tried["changes"].as_array().into_iter().flatten().map(cell);
        let removed: Vec<String> = changes.filter(|change| change.starts_with("- ")).collect();
        if !removed.is_empty() {
            confirm(&format!("The file replaces the active one (`isochrone apply --show`), and leaves out:\n  {}", removed.join("\n  ")))?;
            expected = tried["revision"].as_u64();
        }
    }
    show(format, &client.json(&apply_request(text, args.dry_run, expected)?).await?, applied_text)?;
    Ok(())
}

async fn show_active_file(client: &DaemonClient, format: OutputFormat) -> Result<(), CommandFailure> {
    let (headers, body) = client.fetch_body(&ApiRequest::new(Method::GET, "/v1/admin/apply")).await?;
    let revision = headers.get("etag").and_then(|etag| etag.to_str().ok()?.trim_matches('"').parse::<u64>().ok());
    let text = String::from_utf8_lossy(&body).into_owned();
    show(format, &json!({"revision": revision, "text": text}), |_| text)?;
    Ok(())
}

pub(super) fn apply_request(text: String, is_dry_run: bool, expected: Option<u64>) -> Result<ApiRequest, CommandFailure> {
    let path = if is_dry_run { "/v1/admin/apply?dry_run=true" } else { "/v1/admin/apply" };
    let mut request = ApiRequest::new(Method::POST, path).header("content-type", "application/toml")?;
    if let Some(revision) = expected {
        request = request.header("if-match", &format!("\"{revision}\""))?;
    }
    Ok(request.payload(RequestPayload::Bytes(text.into())))
}

/// Reads the text to apply. A file is validated locally first, because its line numbers and the secrets that it refers to are only
/// available here.
pub(super) fn read_cluster_file(path: &Path) -> Result<String, CommandFailure> {
    if path == Path::new("-") {
        return super::text_file::read_from(std::io::stdin()).map_err(|error| CommandFailure::file("read", path, &error));
    }
    ensure_exists(path)?;
    ClusterSpec::read(path).map(|(_, text)| text).map_err(|problems| invalid(&problems))
}

pub(super) fn applied_text(response: &Value) -> String {
    let verb = match (response["dry_run"].as_bool(), response["changed"].as_bool()) {
        (_, Some(false)) => "nothing changes",
        (Some(true), _) => "would change",
        _ => "applied",
    };
    let mut text = format!("{verb} (revision {})\n", cell(&response["revision"]));
    for change in response["changes"].as_array().into_iter().flatten() {
        text.push_str(&format!("  {}\n", cell(change)));
    }
    if !response["plan"].is_null() {
        text.push_str(&indented(&moves_text(&response["plan"])));
    }
    text
}

pub(super) fn indented(text: &str) -> String {
    text.lines().map(|line| format!("  {line}\n")).collect()
}

/// `isochrone status`.
///
/// # Errors
/// When the request to the daemon fails.
pub(crate) async fn status(args: &StatusArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let client = admin(&args.admin)?;
    let mut response = client.json(&ApiRequest::new(Method::GET, "/v1/admin/status")).await?;
    for (member, path) in
        [("replication_report", "/v1/admin/replication"), ("strong_report", "/v1/admin/strong"), ("acme", super::acme::PATH)]
    {
        if let Some(report) = replication::report(&client, path).await? {
            response[member] = report;
        }
    }
    show(format, &response, status_text)?;
    Ok(())
}

fn status_text(status: &Value) -> String {
    let ready = if status["ready"] == true { "ready" } else { "NOT READY" };
    let mut text = format!(
        "{} in {} of cluster {}: {ready}, up {}, version {}, {} watches\n",
        cell(&status["node"]),
        cell(&status["region"]),
        cell(&status["cluster"]),
        uptime(status["uptime_ms"].as_u64().unwrap_or(0)),
        cell(&status["version"]),
        status["watches"].as_u64().unwrap_or(0),
    );
    if let Some(level @ ("warn" | "bad")) = status["health"]["level"].as_str() {
        text.insert_str(0, &format!("{}: {}\n", if level == "bad" { "PROBLEM" } else { "WARNING" }, cell(&status["health"]["sentence"])));
    }
    for check in status["checks"].as_array().into_iter().flatten() {
        let mark = match check["ok"] == true {
            // This check is listed only as a warning, which does not affect readiness.
            true if check["name"] == "seeds" => "warn",
            true => "ok  ",
            false => "FAIL",
        };
        text.push_str(&format!("  {mark} {}: {}\n", cell(&check["name"]), cell(&check["detail"])));
    }
    text.push_str(&format!("\nmembers\n{}", indented(&members_text(&status["members"]))));
    for (name, key) in [("round trips between regions, ms", "round_trips"), ("council", "council"), ("placement", "placement")] {
        text.push_str(&format!("\n{name}\n{}", indented(&section_text(key, &status[key]))));
    }
    let replication = match &status["replication_report"] {
        Value::Null => outline(&status["replication"]),
        report => replication::text(report, wall_now()),
    };
    if let Some(certificates) = super::acme::text(&status["acme"], 20) {
        text.push_str(&format!("\ncertificates\n{}", indented(&certificates)));
    }
    if !status["strong_report"].is_null() {
        text.push_str(&format!("\nstrong keys\n{}", indented(&strong::text(&status["strong_report"]))));
    }
    text.push_str(&format!("\nreplication\n{}\nstore\n{}", indented(&replication), indented(&store_text(&status["store"]))));
    text
}

fn section_text(key: &str, value: &Value) -> String {
    if key == "round_trips" { matrix_text(&value["round_trip_ms"]) } else { outline(value) }
}

fn store_text(store: &Value) -> String {
    let size = |name: &str| store[name].as_u64().map_or_else(|| "-".to_owned(), units::bytes);
    format!("keys: {}\nvalues: {}\ndisk: {} of {}\n", cell(&store["keys"]), size("bytes"), size("disk_bytes"), size("disk_bytes_max"))
}

pub(super) fn uptime(ms: u64) -> String {
    let seconds = ms / 1000;
    match (seconds / 86_400, seconds / 3600 % 24, seconds / 60 % 60, seconds % 60) {
        (0, 0, 0, s) => format!("{s} s"),
        (0, 0, m, s) => format!("{m} min {s} s"),
        (0, h, m, _) => format!("{h} h {m} min"),
        (d, h, _, _) => format!("{d} d {h} h"),
    }
}

/// A region by region matrix, `{from: {to: ms}}`, as a table. Absent values are `-`.
pub(super) fn matrix_text(matrix: &Value) -> String {
    let names: Vec<&str> = matrix.as_object().into_iter().flat_map(|rows| rows.keys().map(String::as_str)).collect();
    let header: Vec<&str> = std::iter::once("from \\ to").chain(names.iter().copied()).collect();
    let value = |from: &str, to: &str| matrix[from][to].as_f64().map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1}"));
    let row = |&from: &&str| std::iter::once(from.to_owned()).chain(names.iter().map(|to| value(from, to))).collect();
    table(&header, &names.iter().map(row).collect::<Vec<_>>())
}

/// `isochrone members`, `isochrone members remove`.
///
/// # Errors
/// When the daemon is unreachable or rejects the request.
pub(crate) async fn members(args: &MembersArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let Some(MembersAction::Remove { node, lost, yes, admin: access }) = &args.action else {
        let response = admin(&args.admin)?.json(&ApiRequest::new(Method::GET, "/v1/admin/members")).await?;
        show(format, &response, members_text)?;
        return Ok(());
    };
    let client = admin(access)?;
    let node = member(&client, node).await?;
    if *lost && !*yes {
        confirm(&format!(
            "{node} will be removed permanently. If a strong slot loses the majority of its replicas as a result, the remaining replicas \
             continue from their own data: acknowledged writes that reached only the lost replicas are lost, and a write that was never \
             acknowledged may take effect. If {node} starts again, it is refused."
        ))?;
    }
    let query = if *lost { "?lost=true" } else { "" };
    client.json(&ApiRequest::new(Method::DELETE, format!("/v1/admin/members/{node}{query}"))).await?;
    let text = format!("removed {node}; its data is moving to other members (`isochrone placement` shows the progress)");
    show(format, &json!({"removed": node.to_string()}), |_| text)?;
    Ok(())
}

/// Resolves the digits of a node id to a member. A full id is used without a lookup, because the daemon knows nodes that it does not list.
pub(super) async fn member(client: &DaemonClient, digits: &NodeIdPrefix) -> Result<NodeId, CommandFailure> {
    if let Some(whole) = digits.full_id() {
        return Ok(whole);
    }
    let response = client.json(&ApiRequest::new(Method::GET, "/v1/admin/members")).await?;
    digits.resolve(ids(&response)).map_err(|failure| match failure.advice {
        None => failure.advise("`isochrone members` lists them."),
        Some(_) => failure,
    })
}

fn ids(response: &Value) -> impl Iterator<Item = NodeId> {
    listed(response).filter_map(|member| member["node"].as_str()?.parse().ok())
}

fn listed(response: &Value) -> impl Iterator<Item = &Value> {
    response.as_array().or_else(|| response["members"].as_array()).into_iter().flatten()
}

fn members_text(response: &Value) -> String {
    const HEADER: [&str; 10] =
        ["node", "region", "zone", "address", "liveness", "voter", "capacity", "incarnation", "round_trip_ms", "backlog"];
    let row = |member: &Value| {
        HEADER
            .iter()
            .map(|&name| match (name, &member[name]) {
                ("node", node) if member["me"] == true => format!("{} *", cell(node)),
                ("round_trip_ms", ms) => ms.as_f64().map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1}")),
                ("voter", voter) => if voter == true { "yes" } else { "no" }.to_owned(),
                (_, other) => cell(other),
            })
            .collect()
    };
    table(&HEADER, &listed(response).map(row).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expected_revision_travels_as_if_match() {
        let request = apply_request(String::new(), false, Some(7)).expect("a request");
        assert_eq!(request.headers["if-match"], "\"7\"");
        assert_eq!(request.path, "/v1/admin/apply");
    }

    #[test]
    fn members_show_who_responds_and_what_is_not_known() {
        let text =
            members_text(&json!([{"node": "aa", "region": "us-east", "zone": null, "me": true, "voter": true, "round_trip_ms": 74.96}]));
        assert!(text.contains("aa *"), "{text}");
        assert!(text.contains("75.0"), "{text}");
        assert!(text.contains(" - "), "{text}");
    }

    #[test]
    fn e5_status_shows_lapsed_peers_where_the_daemon_reports_on_replication() {
        let plain = json!({"replication": {"backlog": 3, "oldest_ms": 5}});
        assert!(status_text(&plain).contains("  backlog: 3\n"), "{}", status_text(&plain));
        let mut reported = plain;
        reported["replication_report"] = json!({"peers": [{"node": "aa", "region": "eu-west", "backlog": 0, "lapsed_since": 1}]});
        let text = status_text(&reported);
        assert!(text.contains("lapsed") && !text.contains("backlog: 3"), "{text}");
    }

    #[test]
    fn q18_status_has_the_report_on_strong_keys() {
        assert!(!status_text(&json!({})).contains("strong keys"));
        assert!(status_text(&json!({"strong_report": {"keys": 3}})).contains("\nstrong keys\n  keys: 3"));
    }

    #[test]
    fn uptimes_keep_their_two_largest_units() {
        assert_eq!(uptime(59_000), "59 s");
        assert_eq!(uptime(61_000), "1 min 1 s");
        assert_eq!(uptime(3_660_000), "1 h 1 min");
        assert_eq!(uptime(90_000_000), "1 d 1 h");
    }
}
