//! The namespaces of a cluster file, and what a restore makes of the file in force.

use std::collections::BTreeMap;

use isochrone_config::{ClusterSpec, Mode};
use isochrone_ident::{ClusterName, Namespace};
use toml::{Table, Value};

use crate::cli::failure::{CommandFailure, ExitReason};

/// The token that a cluster is founded with.
const FIRST_TOKEN: &str = "first";

fn unreadable(error: impl std::fmt::Display) -> CommandFailure {
    CommandFailure::failed("this version cannot read the cluster file", format!("{error}"))
}

pub(super) fn modes(text: &str) -> Result<BTreeMap<Namespace, Mode>, CommandFailure> {
    Ok(ClusterSpec::parse(text, "cluster file").map_err(unreadable)?.namespaces().map(|spec| (spec.name.clone(), spec.mode)).collect())
}

/// Those that `--namespace` names, or all.
pub(super) fn chosen<T>(
    mut all: BTreeMap<Namespace, T>,
    names: &[Namespace],
    whose: &str,
) -> Result<BTreeMap<Namespace, T>, CommandFailure> {
    if let Some(unknown) = names.iter().find(|name| !all.contains_key(*name)) {
        let known: Vec<_> = all.keys().map(Namespace::as_str).collect();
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

/// Whether nobody has declared anything in it.
pub(super) fn is_untouched(text: &str) -> Result<bool, CommandFailure> {
    let file = table(text)?;
    Ok(rows(&file, "namespace").is_empty()
        && rows(&file, "origin").is_empty()
        && rows(&file, "token").iter().all(|token| name(token) == FIRST_TOKEN))
}

/// The backup's file for a new cluster. That one's first token stays, since the restore itself may be using it.
pub(super) fn taken_over(saved: &str, in_force: &str, cluster: &ClusterName) -> Result<String, CommandFailure> {
    let (mut file, mut tokens) = (table(saved)?, rows(&table(in_force)?, "token").to_vec());
    if let Some(name) = file.get_mut("cluster") {
        *name = cluster.as_str().into();
    }
    let old = rows(&file, "token");
    tokens.retain(|token| old.iter().all(|old| old.get("sha256") != token.get("sha256")));
    let free = (2..).map(|number| format!("{FIRST_TOKEN}-{number}")).find(|free| old.iter().all(|old| name(old) != free));
    if let Some((token, free)) = tokens.first_mut().zip(free) {
        token["name"] = free.into();
    }
    Ok(extended(saved, file, "token", tokens))
}

/// The file in force, with these namespaces as the backup declares them.
pub(super) fn with_namespaces(in_force: &str, saved: &str, names: &[&str]) -> Result<String, CommandFailure> {
    let declared = rows(&table(saved)?, "namespace").iter().filter(|row| names.contains(&name(row))).cloned().collect();
    Ok(extended(in_force, table(in_force)?, "namespace", declared))
}

/// A file with more rows. Its text and comments stay where appending does it.
fn extended(text: &str, mut file: Table, section: &str, more: Vec<Value>) -> String {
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
        let text = taken_over(&saved, &first("b"), &cluster).expect("read");
        let spec = ClusterSpec::parse(&text, "restored").expect("valid");
        assert_eq!((spec.cluster, spec.tokens.len()), (Some(cluster), 2));
        assert!(is_untouched(&first("b")).expect("read") && !is_untouched(&text).expect("read"));
    }

    #[test]
    fn a_living_cluster_gains_only_the_namespaces_that_are_asked_for() {
        let saved = "namespace = [{ name = 'a', mode = 'strong' }, { name = 'b', mode = 'strong' }]";
        for in_force in ["# ours\n[[namespace]]\nname = 'c'\nmode = 'eventual'", "namespace = [{ name = 'c', mode = 'eventual' }]"] {
            let text = with_namespaces(in_force, saved, &["a"]).expect("read");
            assert_eq!(
                modes(&text).expect("valid").keys().map(Namespace::as_str).collect::<Vec<_>>(),
                ["a", "c", "cache", "data", "strong"]
            );
            assert_eq!(text.contains("# ours"), in_force.contains("# ours"));
        }
    }
}
