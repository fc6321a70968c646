//! Reads the namespaces of a cluster file, and merges a backup's cluster file with the active one during a restore.

use std::collections::BTreeMap;

use isochrone_config::{ClusterSpec, Mode};
use isochrone_ident::{ClusterName, Namespace, is_cache_database};
use toml::{Table, Value};

use crate::failure::{CommandFailure, ExitReason};

/// The name of the token that is created at bootstrap.
const FIRST_TOKEN: &str = "first";

fn unreadable(error: impl std::fmt::Display) -> CommandFailure {
    CommandFailure::failed("this version cannot read the cluster file", format!("{error}"))
}

pub(super) fn modes(text: &str) -> Result<BTreeMap<Namespace, Mode>, CommandFailure> {
    Ok(ClusterSpec::parse(text, "cluster file").map_err(unreadable)?.namespaces().map(|spec| (spec.name.clone(), spec.mode)).collect())
}

/// Keeps the namespaces that `--namespace` lists, or all if it lists none. `whose` describes the source in the error message.
pub(super) fn select_namespaces<T>(
    mut all: BTreeMap<Namespace, T>,
    names: &[Namespace],
    whose: &str,
) -> Result<BTreeMap<Namespace, T>, CommandFailure> {
    if let Some(unknown) = names.iter().find(|name| !all.contains_key(*name)) {
        let known: Vec<_> = all.keys().map(Namespace::as_str).filter(|name| !is_cache_database(name)).collect();
        return Err(CommandFailure::new(
            ExitReason::Absent,
            format!("{whose} has no namespace {unknown}"),
            format!("it has {}", known.join(", ")),
        ));
    }
    all.retain(|name, _| names.is_empty() || names.contains(name));
    Ok(all)
}

fn table(text: &str) -> Result<Table, CommandFailure> {
    isochrone_text::plain_syntax(text).parse().map_err(unreadable)
}

fn rows<'a>(file: &'a Table, section: &str) -> &'a [Value] {
    file.get(section).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

fn name(row: &Value) -> &str {
    row.get("name").and_then(Value::as_str).unwrap_or_default()
}

/// Whether the cluster file is still as bootstrapped: no namespaces, no origins, and no token except the first.
pub(super) fn is_pristine(text: &str) -> Result<bool, CommandFailure> {
    let file = table(text)?;
    Ok(rows(&file, "namespace").is_empty()
        && rows(&file, "origin").is_empty()
        && rows(&file, "token").iter().all(|token| name(token) == FIRST_TOKEN))
}

/// The settings of the cluster file that have secrets, which a backup holds in clear. Tokens and passwords are only hashes.
pub(super) fn secret_settings(text: &str) -> Vec<&'static str> {
    fn has_key(value: &Value, key: &str) -> bool {
        match value {
            Value::Table(table) => table.iter().any(|(name, value)| name == key || has_key(value, key)),
            Value::Array(items) => items.iter().any(|item| has_key(item, key)),
            _ => false,
        }
    }
    let file = Value::Table(table(text).unwrap_or_default());
    ["signed_url", "eab", "tsig_secret"].into_iter().filter(|key| has_key(&file, key)).collect()
}

/// Adapts the backup's cluster file to a new cluster. The new cluster's first token is kept, because the restore itself may be using it.
pub(super) fn adapt_to_new_cluster(saved: &str, active: &str, cluster: &ClusterName) -> Result<String, CommandFailure> {
    let (mut file, mut tokens) = (table(saved)?, rows(&table(active)?, "token").to_vec());
    if let Some(name) = file.get_mut("cluster") {
        *name = cluster.as_str().into();
    }
    let old = rows(&file, "token");
    tokens.retain(|token| old.iter().all(|old| old.get("sha256") != token.get("sha256")));
    let free = (2..).map(|number| format!("{FIRST_TOKEN}-{number}")).find(|free| old.iter().all(|old| name(old) != free));
    if let Some((token, free)) = tokens.first_mut().zip(free) {
        token["name"] = free.into();
    }
    Ok(append_rows(saved, file, "token", tokens))
}

/// Returns the active cluster file plus the backup's declarations of the namespaces in `names`.
pub(super) fn with_namespaces(active: &str, saved: &str, names: &[&str]) -> Result<String, CommandFailure> {
    let declared = rows(&table(saved)?, "namespace").iter().filter(|row| names.contains(&name(row))).cloned().collect();
    Ok(append_rows(active, table(active)?, "namespace", declared))
}

/// Adds rows to a section. Preserves the text and its comments if appending gives the right result, and otherwise serializes `file` again.
fn append_rows(text: &str, mut file: Table, section: &str, more: Vec<Value>) -> String {
    let mut text = text.to_owned();
    if !more.is_empty() {
        file.insert(section.to_owned(), [rows(&file, section), &more].concat().into());
        text = format!("{text}\n{}", Table::from_iter([(section.to_owned(), more.into())]));
    }
    if table(&text).is_ok_and(|appended| appended == file) { text } else { file.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_cluster_keeps_its_name_and_its_first_token_beside_the_old_one() {
        let first = |digit: &str| {
            format!("[[token]]\nname = 'first'\nsha256 = '{}'\nrights = [{{ namespace = '*', allow = ['admin'] }}]\n", digit.repeat(64))
        };
        let (saved, cluster) = (format!("cluster = 'old'\n{}", first("a")), ClusterName::new("new").expect("a name"));
        let text = adapt_to_new_cluster(&saved, &first("b"), &cluster).expect("read");
        let spec = ClusterSpec::parse(&text, "restored").expect("valid");
        assert_eq!((spec.cluster, spec.tokens.len()), (Some(cluster), 2));
        assert!(is_pristine(&first("b")).expect("read") && !is_pristine(&text).expect("read"));
    }

    #[test]
    fn an_existing_cluster_gains_only_the_requested_namespaces() {
        let saved = "namespace = [{ name = 'a', mode = 'strong' }, { name = 'b', mode = 'strong' }]";
        for active in ["# ours\n[[namespace]]\nname = 'c'\nmode = 'eventual'", "namespace = [{ name = 'c', mode = 'eventual' }]"] {
            let text = with_namespaces(active, saved, &["a"]).expect("read");
            assert_eq!(
                modes(&text).expect("valid").keys().map(Namespace::as_str).collect::<Vec<_>>(),
                ["a", "c", "cache", "data", "strong"]
            );
            assert_eq!(text.contains("# ours"), active.contains("# ours"));
        }
    }
}
