//! Cross-field validation of origins: values that are each valid but contradict each other.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::access::{access_rules, cors_rules, jwt_rules, signed_url_rules, url_rule};
use crate::acme::{on_demand_rules, site_acme_rules};
use crate::declaration::FromRow;
use crate::problem::{Fault, Origin, Problem};
use crate::site::Site;
use crate::table_rules::{BrokenRule, TablePath, problem};
use crate::value::{Row, Value};

/// Returns every rule violation in these origins.
pub(crate) fn origin_problems(file: &Path, rows: &[Row]) -> Vec<Problem> {
    let mut problems = duplicate_hosts(file, rows);
    problems.extend(duplicate_names(file, rows));
    for (i, row) in rows.iter().enumerate() {
        let origin = TablePath { path: format!("origin[{i}]"), row };
        let mut check = |place: Option<TablePath<'_>>, rules: fn(&Row) -> Vec<BrokenRule>| {
            problems.extend(place.iter().flat_map(|place| place.check(file, rules)));
        };
        check(Some(origin.clone()), destination_rules);
        check(origin.below("tls"), tls_rules);
        check(Some(origin.clone()), site_acme_rules);
        check(origin.below("acme"), on_demand_rules);
        let rules = row.tables("rule").enumerate().map(|(j, row)| TablePath { path: format!("origin[{i}].rule[{j}]"), row });
        for route in std::iter::once(origin.clone()).chain(rules) {
            check(Some(route.clone()), upstream_rules);
            check(Some(route.clone()), respond_rules);
            check(route.below("cache"), vary_rules);
            check(route.below("key").and_then(|key| key.below("query")), query_rules);
            check(route.below("request"), field_rules);
            check(route.below("response"), field_rules);
            check(route.below("cors"), cors_rules);
            let method = |name| route.below("access")?.below(name);
            check(route.below("access"), access_rules);
            check(method("jwt"), jwt_rules);
            check(method("signed_url"), signed_url_rules);
            check(method("forward"), |forward| url_rule(forward, "url").into_iter().collect());
        }
    }
    problems
}

/// A host belongs to one origin.
fn duplicate_hosts(file: &Path, rows: &[Row]) -> Vec<Problem> {
    let mut owners: BTreeMap<&str, (String, Option<usize>)> = BTreeMap::new();
    let mut problems = Vec::new();
    for (i, row) in rows.iter().enumerate() {
        let Some(Value::List(hosts)) = row.fields.get("hosts").map(|field| &field.value) else { continue };
        for (host, line) in hosts.iter().filter_map(|host| Some((host.value.as_text()?, host.line))) {
            let key = format!("origin[{i}].hosts");
            let Some((owner, at)) = owners.get(host) else {
                owners.insert(host, (key, line));
                continue;
            };
            let place = at.map(|line| format!(" in line {line}")).unwrap_or_default();
            let fault = Fault::Rule(format!("{owner}{place} has that host already; a host belongs to one origin"));
            problems.push(Problem { origin: Origin::File { path: file.to_owned(), line }, key, value: Some(format!("{host:?}")), fault });
        }
    }
    problems
}

/// Checks that no explicit name equals the first host of an unnamed origin, which is that origin's name.
fn duplicate_names(file: &Path, rows: &[Row]) -> Vec<Problem> {
    let unnamed: BTreeSet<String> = rows.iter().filter(|row| row.text("name").is_none()).map(|row| Site::of(row).name).collect();
    let is_taken = |row: &Row| row.text("name").is_some_and(|name| unnamed.contains(name));
    let blame = |(i, row)| {
        let rule = "this name is taken by an origin without a name, which is named after its first host".to_owned();
        problem(file, &TablePath { path: format!("origin[{i}]"), row }, ("name", rule))
    };
    rows.iter().enumerate().filter(|(_, row)| is_taken(row)).map(blame).collect()
}

fn destination_rules(origin: &Row) -> Vec<BrokenRule> {
    let has_destination =
        |route: &Row| ["upstreams", "redirect", "respond", "respond_body"].iter().any(|key| route.fields.contains_key(*key));
    // A preset is for an application, whatever its own rules respond to.
    let has_any = origin.text("preset").is_none() && (has_destination(origin) || origin.tables("rule").any(has_destination));
    if has_any || origin.fields.contains_key("upstreams") {
        return Vec::new();
    }
    vec![("upstreams", "is missing: name the site's server, such as \"http://127.0.0.1:3000\", or set redirect or respond".to_owned())]
}

fn upstream_rules(route: &Row) -> Vec<BrokenRule> {
    let mut broken = Vec::new();
    let mut urls: Vec<&str> = route.tables("upstreams").filter_map(|upstream| upstream.text("url")).collect();
    urls.sort_unstable();
    if let Some(twice) = urls.windows(2).find(|pair| pair[0] == pair[1]) {
        broken.push(("upstreams", format!("{} is listed twice: list it once and give it a weight", twice[0])));
    }
    if route.fields.contains_key("upstreams") && route.tables("upstreams").all(|upstream| upstream.boolean("backup") == Some(true)) {
        broken.push(("upstreams", "at least one upstream must not be a backup".to_owned()));
    }
    broken
}

fn respond_rules(route: &Row) -> Vec<BrokenRule> {
    match (route.count::<u16>("respond"), route.text("respond_body")) {
        (Some(status @ (204 | 205 | 304)), Some(_)) => vec![("respond_body", format!("a response with status {status} has no body"))],
        _ => Vec::new(),
    }
}

fn vary_rules(cache: &Row) -> Vec<BrokenRule> {
    let refuse = |name: &String| {
        let reason = match name.as_str() {
            "cookie" => "ignoring Cookie would show one user's page to another: remove the cookies with key.cookies instead",
            "authorization" => "ignoring Authorization would show one user's page to another",
            "accept-encoding" => "ignoring Accept-Encoding would give clients encodings that they cannot read",
            "*" => "name each header to ignore",
            _ => return None,
        };
        Some(("ignore_vary", reason.to_owned()))
    };
    cache.texts("ignore_vary").iter().filter_map(refuse).collect()
}

fn tls_rules(tls: &Row) -> Vec<BrokenRule> {
    let mut broken = Vec::new();
    for (given, lacking) in [("cert", "key"), ("key", "cert")] {
        if tls.text(given).is_some() && tls.text(lacking).is_none() {
            broken.push((given, format!("needs {lacking} as well")));
        }
    }
    if tls.boolean("insecure") == Some(true) && tls.text("ca").is_some() {
        broken.push(("insecure", "this skips certificate verification, so ca has no effect: remove one of them".to_owned()));
    }
    broken
}

fn query_rules(query: &Row) -> Vec<BrokenRule> {
    let given: Vec<&'static str> = ["only", "drop", "mode"].into_iter().filter(|name| query.fields.contains_key(*name)).collect();
    match given[..] {
        [first, second, ..] => vec![(second, format!("give either {first} or {second}, not both"))],
        [_] => Vec::new(),
        [] => vec![("only", "list the parameters for the cache key in only, or those to exclude in drop".to_owned())],
    }
}

fn field_rules(fields: &Row) -> Vec<BrokenRule> {
    let set = fields.texts_by_name("set");
    let both = fields.texts("remove").into_iter().find(|name| set.contains_key(name));
    both.map(|name| ("remove", format!("{name} is set as well: set already replaces the old header, so list it only there")))
        .into_iter()
        .collect()
}
