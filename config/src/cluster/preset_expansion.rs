//! Adds the settings and rules of an origin's preset to its own.

use std::sync::OnceLock;

use super::ClusterSpec;
use crate::presets::{PRESET_NAMES, PRESETS};
use crate::value::{Row, Value};

/// Makes a preset a valid origin. Every origin overrides these settings.
const SHARED: &str = r#"[[origin]]
hosts = "*"
upstreams = "http://localhost"
"#;

/// Returns the origin with its preset expanded.
pub(crate) fn with_preset(origin: &Row) -> Row {
    static PARSED: [OnceLock<ClusterSpec>; PRESETS.len()] = [const { OnceLock::new() }; PRESETS.len()];
    let mut origin = origin.clone();
    if let Some(place) = PRESET_NAMES.iter().position(|name| origin.text("preset") == Some(name)) {
        let parse = || ClusterSpec::parse(&[SHARED, PRESETS[place].text].concat(), "a preset").expect("a test reads every preset");
        merge_preset(&mut origin, &PARSED[place].get_or_init(parse).written_origins[0]);
    }
    origin
}

/// Copies the preset's settings that the origin does not set. A field without a line is a default. The preset's rules come after the
/// origin's.
fn merge_preset(own: &mut Row, preset: &Row) {
    for (name, given) in preset.fields.iter().filter(|(_, given)| given.line.is_some()) {
        let Some(field) = own.fields.get_mut(name) else {
            own.fields.insert(name.clone(), given.clone());
            continue;
        };
        match (&mut field.value, &given.value) {
            (Value::Tables(rules), Value::Tables(more)) => rules.extend(more.iter().map(preset_rule)),
            // The fields of `query` exclude one another.
            (Value::Table(own), Value::Table(preset)) if name != "query" => merge_preset(own, preset),
            (value, given) if field.line.is_none() => value.clone_from(given),
            _ => {}
        }
    }
}

/// A preset's rule has no line in the user's file. Its `cache` table does not turn caching on where the origin has it off.
fn preset_rule(rule: &Row) -> Row {
    let mut rule = Row { line: None, ..rule.clone() };
    if let Some(Value::Table(cache)) = rule.fields.get_mut("cache").map(|field| &mut field.value) {
        cache.fields.retain(|_, field| field.line.is_some());
    }
    rule
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{QueryKeySpec, Site};

    fn origin(more: &str) -> Site {
        let text = format!("[[origin]]\nhosts = \"shop.example\"\nupstreams = \"http://app\"\n{more}");
        ClusterSpec::parse(&text, "cluster.toml").expect("it is well-formed").sites.0[0].site.as_ref().clone()
    }

    #[test]
    fn every_preset_is_read_and_leaves_hosts_and_upstreams_alone() {
        for name in PRESET_NAMES {
            let spec = origin(&format!("preset = {name:?}"));
            assert_eq!((spec.hosts, spec.upstreams), (origin("").hosts, origin("").upstreams));
            assert!(spec.route.stale_if_error.is_some(), "{name}");
        }
    }

    #[test]
    fn what_an_origin_says_comes_before_its_preset() {
        let own =
            "preset = \"shopware\"\ncache = \"off\"\nkey.query = \"all\"\npurge.clients = \"10.0.0.1\"\n[[origin.rule]]\nrespond = 403\n";
        let spec = origin(own);
        assert_eq!((spec.route.cache, spec.route.key.query), (Some(false), Some(QueryKeySpec::All)));
        assert_eq!((spec.purge_clients.len(), spec.purge.hostless), (1, true));
        assert_eq!(spec.rules.iter().map(|rule| rule.route.respond).collect::<Vec<_>>(), [Some(403), None, None, None, None]);
        assert!(spec.rules.iter().all(|rule| rule.route.cache != Some(true)));
        assert!(!origin("preset = \"shopware\"\npurge.hostless = false").purge.hostless);
    }
}
