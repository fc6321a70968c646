//! `isochrone placement`: where keys are, and what a change would move.

use std::collections::BTreeMap;
use std::path::Path;

use http::Method;
use serde_json::Value;

use super::address::{KeyAddress, url_path, url_query};
use super::args::{OutputFormat, PlacementArgs};
use super::client::{ApiRequest, DaemonClient};
use super::cluster::{admin, applied_text, apply_request, indented, member, read_cluster_file};
use super::failure::{CommandFailure, ExitReason};
use super::keys::no_path;
use super::output::{cell, outline, show, table};
use super::units;

/// `isochrone placement`.
///
/// # Errors
/// When the daemon is unreachable or rejects the change.
pub(crate) async fn placement(args: &PlacementArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let client = admin(&args.admin)?;
    let (response, text): (Value, fn(&Value) -> String) = match (&args.key, &args.plan) {
        (Some(key), _) => (client.json(&ApiRequest::new(Method::GET, key_path(key)?)).await?, key_placement_text),
        (None, Some(change)) => (client.json(&plan_request(&with_full_id(&client, change).await?)?).await?, plan_text),
        (None, None) => (client.json(&ApiRequest::new(Method::GET, "/v1/admin/placement")).await?, overview_text),
    };
    show(format, &response, text)?;
    Ok(())
}

/// The members' slots, and what each region can expect of each namespace. Namespaces that are placed alike share a table.
fn overview_text(placement: &Value) -> String {
    // A daemon of an earlier release reports only the slots.
    let Some(namespaces) = placement["namespaces"].as_array() else { return outline(placement) };
    let slots = |counts: &Value, node: &str| counts[node].as_u64().unwrap_or(0).to_string();
    let member_row = |(node, region): (&String, &Value)| {
        vec![cell(region), node.clone(), slots(&placement["slots_by_node"], node), slots(&placement["strong"]["slots_by_node"], node)]
    };
    let mut members = Vec::from_iter(placement["regions_by_node"].as_object().into_iter().flatten().map(member_row));
    members.sort();
    let mut text = format!(
        "{} slots, {} moving; eventual epoch {}, strong epoch {}\n\ndefault tables\n{}",
        cell(&placement["slots"]),
        cell(&placement["slots_moving"]),
        cell(&placement["epoch_eventual"]),
        cell(&placement["epoch_strong"]),
        indented(&table(&["region", "node", "eventual slots", "strong slots"], &members)),
    );
    let mut names: BTreeMap<(String, String), Vec<String>> = BTreeMap::new();
    for namespace in namespaces {
        let policy = format!("{}, {}", cell(&namespace["mode"]), cell(&namespace["policy"]));
        names.entry((policy, latencies_text(&namespace["regions"]))).or_default().push(cell(&namespace["name"]));
    }
    for ((policy, latencies), names) in names {
        text.push_str(&format!("\n{}: {policy}\n{}", names.join(", "), indented(&latencies)));
    }
    if !placement["strong"]["moves"].is_null() && placement["slots_moving"] != 0 {
        text.push_str(&format!("\nmoves of strong slots\n{}", indented(&outline(&placement["strong"]["moves"]))));
    }
    text
}

fn latencies_text(regions: &Value) -> String {
    let regions = regions.as_array().map(Vec::as_slice).unwrap_or_default();
    let row = |name: String, figure: &dyn Fn(&str) -> f64| {
        let figures = [100.0 * figure("share"), figure("first_read_ms"), figure("majority_ms")];
        Vec::from_iter([name].into_iter().chain(figures.map(|figure| format!("{figure:.0}"))))
    };
    let figure = |region: &Value, field: &str| region[field].as_f64().unwrap_or(0.0);
    let mut rows = Vec::from_iter(regions.iter().map(|region| row(cell(&region["region"]), &|field| figure(region, field))));
    if regions.len() > 1 {
        rows.push(row("mean".to_owned(), &|field| regions.iter().map(|region| figure(region, field)).sum::<f64>() / regions.len() as f64));
    }
    table(&["region", "% of keys", "first read, ms", "majority, ms"], &rows)
}

fn key_path(address: &KeyAddress) -> Result<String, CommandFailure> {
    Ok(format!("/v1/admin/placement/{}/{}", address.namespace, url_path(&address.key).ok_or_else(|| no_path(&address.key))?))
}

fn key_placement_text(response: &Value) -> String {
    let mut text = format!(
        "{}/{}: slot {}, epoch {}, {}\n",
        cell(&response["ns"]),
        cell(&response["key"]),
        cell(&response["slot"]),
        cell(&response["epoch"]),
        cell(&response["phase"]),
    );
    if let Some(owner) = response["owner"].as_str() {
        text.push_str(&format!("its writes are forwarded to {owner}\n"));
    }
    for (name, key) in [("replicas", "replicas"), ("moving to", "next")] {
        let replicas = response[key].as_array().map(Vec::as_slice).unwrap_or_default();
        if !replicas.is_empty() {
            let rows: Vec<Vec<String>> = replicas.iter().map(|r| ["node", "region", "liveness"].map(|n| cell(&r[n])).to_vec()).collect();
            text.push_str(&format!("{name}\n{}", indented(&table(&["node", "region", "liveness"], &rows))));
        }
    }
    text
}

/// Expands an abbreviated node id in the change, if it has one.
async fn with_full_id(client: &DaemonClient, change: &str) -> Result<String, CommandFailure> {
    let named = ["remove=", "capacity="].into_iter().find_map(|verb| Some((verb, change.strip_prefix(verb)?)));
    let Some((verb, rest)) = named else { return Ok(change.to_owned()) };
    if Path::new(change).exists() {
        return Ok(change.to_owned());
    }
    let (node, amount) = rest.find(':').map_or((rest, ""), |colon| rest.split_at(colon));
    match node.parse() {
        Ok(digits) => Ok(format!("{verb}{}{amount}", member(client, &digits).await?)),
        // The daemon reports what is wrong with it.
        Err(_) => Ok(change.to_owned()),
    }
}

/// Builds the request for `--plan`. The change is a cluster file or one of the short forms.
fn plan_request(change: &str) -> Result<ApiRequest, CommandFailure> {
    let path = Path::new(change);
    if path.exists() || change == "-" {
        return apply_request(read_cluster_file(path)?, true, None);
    }
    let wrong = || {
        CommandFailure::new(ExitReason::Usage, format!("{change:?} is neither a file nor a change"), "")
            .advise("Give a cluster file, or remove=NODE, capacity=NODE:N, add=REGION[/ZONE][:N], replicas=N.")
    };
    let (verb, argument) = change.split_once('=').ok_or_else(wrong)?;
    if !matches!(verb, "remove" | "capacity" | "add" | "replicas") || argument.is_empty() {
        return Err(wrong());
    }
    Ok(ApiRequest::new(Method::GET, format!("/v1/admin/placement?plan={verb}={}", url_query(argument.as_bytes()))))
}

fn plan_text(response: &Value) -> String {
    if response["changes"].is_array() { applied_text(response) } else { moves_text(response) }
}

/// Formats how much data a change moves (rule P5), and which nodes gain and lose it.
pub(super) fn moves_text(plan: &Value) -> String {
    let count = |value: &Value| value.as_u64().unwrap_or(0);
    let moved = &plan["moved"];
    let total = &plan["total"];
    let mut text = format!(
        "moves {} of {} ({} of {} copies of keys); {} of {} slots change\n",
        units::bytes(count(&moved["bytes"])),
        units::bytes(count(&total["bytes"])),
        count(&moved["keys"]),
        count(&total["keys"]),
        count(&plan["slots_changed"]),
        count(&plan["slots_counted"]) + count(&plan["slots_estimated"]),
    );
    if plan["replicas"]["from"] != plan["replicas"]["to"] {
        text.push_str(&format!("replicas of a slot: {} -> {}\n", cell(&plan["replicas"]["from"]), cell(&plan["replicas"]["to"])));
    }
    if count(&plan["slots_estimated"]) > 0 {
        text.push_str(&format!("{} slots are not held by this daemon: their content is estimated\n", cell(&plan["slots_estimated"])));
    }
    let nodes = plan["nodes"].as_array().map(Vec::as_slice).unwrap_or_default();
    if !nodes.is_empty() {
        let side = |amount: &Value| [cell(&amount["slots"]), cell(&amount["keys"]), units::bytes(count(&amount["bytes"]))];
        let row = |node: &Value| {
            let who = [cell(&node["node"]), cell(&node["region"])];
            who.into_iter().chain(side(&node["gains"])).chain(side(&node["loses"])).collect()
        };
        const HEADER: [&str; 8] = ["node", "region", "gains slots", "keys", "size", "loses slots", "keys", "size"];
        text.push_str(&table(&HEADER, &nodes.iter().map(row).collect::<Vec<_>>()));
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_plan_is_a_file_or_one_of_the_short_forms() {
        assert!(plan_request("remove=00000000000000000000000000000001").expect("a change").path.contains("plan=remove="));
        assert_eq!(plan_request("add=eu-west/a:200").expect("a change").path, "/v1/admin/placement?plan=add=eu-west%2Fa%3A200");
        for wrong in ["nonsense", "drop=x", "remove="] {
            assert_eq!(plan_request(wrong).expect_err("no change").exit, ExitReason::Usage, "{wrong}");
        }
    }

    #[test]
    fn p5_a_plan_says_what_moves_and_what_is_estimated() {
        let amount = |slots: u64| json!({"slots": slots, "keys": slots * 10, "bytes": slots * 1024});
        let node = json!({"node": "(new)", "region": "us-west", "gains": amount(2), "loses": amount(0)});
        let plan = json!({
            "change": "add=us-west", "replicas": {"from": 2, "to": 3}, "moved": amount(2), "total": amount(8), "slots_changed": 2,
            "slots_counted": 3, "slots_estimated": 1, "nodes": [node],
        });
        let text = plan_text(&plan);
        assert!(text.starts_with("moves 2.0 KiB of 8.0 KiB (20 of 80 copies of keys); 2 of 4 slots change\n"), "{text}");
        assert!(text.contains("slot: 2 -> 3\n") && text.contains("1 slots are not held"), "{text}");
        assert!(text.lines().any(|line| line.starts_with("(new)  us-west") && line.contains("2.0 KiB")), "{text}");
        let applied = json!({"dry_run": true, "changed": true, "revision": 1, "changes": [], "plan": plan});
        assert!(plan_text(&json!(applied)).contains("moves 2.0 KiB"));
    }

    #[test]
    fn q18_placement_names_the_owner_of_a_strong_key() {
        let key = json!({"ns": "strong", "key": "k", "slot": 7, "epoch": 2, "phase": "joint", "owner": "aa", "replicas": [], "next": []});
        assert_eq!(key_placement_text(&key), "strong/k: slot 7, epoch 2, joint\nits writes are forwarded to aa\n");
    }

    #[test]
    fn p8_the_overview_names_regions_and_lists_namespaces_that_are_placed_alike_once() {
        let regions = json!([
            {"region": "eu", "share": 1.0, "first_read_ms": 0.0, "majority_ms": 0.0},
            {"region": "us", "share": 0.0, "first_read_ms": 80.2, "majority_ms": 80.2},
        ]);
        let namespace = |name: &str| json!({"name": name, "mode": "eventual", "policy": "1 replica in eu", "regions": regions});
        let placement = json!({
            "slots": 4096, "slots_moving": 0, "slots_by_node": {"aa": 4096}, "regions_by_node": {"aa": "eu", "bb": "us"},
            "namespaces": [namespace("carts"), namespace("users")],
        });
        let text = overview_text(&placement);
        let lines = Vec::from_iter(text.lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" ")));
        for expected in ["eu aa 4096 0", "us bb 0 0", "carts, users: eventual, 1 replica in eu", "us 0 80 80", "mean 50 40 40"] {
            assert_eq!(lines.iter().filter(|line| *line == expected).count(), 1, "{expected}: {text}");
        }
    }
}
