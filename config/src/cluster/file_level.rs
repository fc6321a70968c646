//! Which releases can read a cluster file.
//!
//! A daemon rejects a whole file that has one setting that it does not know. Each release therefore has a *file level*, which it reports to
//! its peers, and `apply` compares it with the level that the file needs.
//!
//! | level | releases |
//! |---|---|
//! | 0 | 0.3.0 and earlier |
//! | 1 | builds that confirm the activation of a file, but report no level |
//! | 2 | builds of 0.4.0 without ACME and access control |
//! | 3 | builds of 0.4.0 without `mesh` |
//! | 4 | builds of 0.4.0 without `redis_database` |
//! | 5 | 0.4.0 |
//! | 6 | builds of 0.5.0 without upstreams in rules |
//! | 7 | builds of 0.5.0 without `evict` and `disk` in namespaces |
//! | 8 | builds of 0.5.0 without `replicate` and `compress` in namespaces |
//! | 9 | 0.5.0 |
//! | 10 | 0.6.0 |
//!
//! To add a setting or a preset after a release, raise `FILE_LEVEL` and give it the new level. Check other new values in
//! `value_requirement`.

use http::Uri;
use isochrone_ident::is_cache_database;

use super::ClusterSpec;
use crate::hidden_origins::is_packed;
use crate::key_spec::{KeySpec, Kind};
use crate::placeholder::{Placeholder, placeholders};
use crate::presets::PRESETS;
use crate::redis_keys::RedisDatabaseSpec;
use crate::route::{self, BACKEND};
use crate::site::{self, ORIGIN};
use crate::strict::join;
use crate::token::Token;
use crate::unix_upstream::UnixUpstream;
use crate::value::Row;
use crate::{access, acme, cluster_keys, origin};

const FILE_LEVEL: u32 = 10;

/// The levels of the settings of origins and rules, from each module that declares some.
const ORIGIN_LEVELS: [&[(&str, u32)]; 5] = [site::LEVELS, origin::LEVELS, route::LEVELS, access::LEVELS, acme::LEVELS];

/// The most origins, and rules of one origin, at level 0.
const LEVEL_0_TABLES_MAX: usize = 1024;

/// The part of a cluster file that needs the highest level.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileRequirement {
    /// The lowest level that can read it, from 1.
    level: u32,
    /// What it is, as a phrase that follows "cannot read".
    feature: String,
}

impl ClusterSpec {
    /// The highest level of a cluster file that this release reads. The level rises with each release that adds settings.
    pub const FILE_LEVEL: u32 = FILE_LEVEL;

    /// The lowest level that can read this file with its [`crate::stored_text`], and the part that needs it, as a phrase that follows
    /// "cannot read". `None` means level 0. What a preset expands to does not count, because each daemon expands its own.
    #[must_use]
    pub fn required_level(&self, stored_text: &str) -> Option<(u32, String)> {
        let sites = self.sites.iter().zip(self.sources());
        let of_sites = sites.filter_map(|(site, source)| Some((&site.name, source.requirement()?)));
        let of_sites = of_sites.min_by_key(|(_, needed)| std::cmp::Reverse(needed.level));
        highest([
            of_sites.and_then(|(name, needed)| needs(needed.level, || format!("{} (origin {name})", needed.feature))),
            needs(if is_packed(stored_text) { 2 } else { 0 }, || "a cluster file above 1 MiB".to_owned()),
            needs((self.sites.0.len() > LEVEL_0_TABLES_MAX).into(), || format!("more than {LEVEL_0_TABLES_MAX} origins")),
            highest(self.services.0.fields.keys().map(|key| needs(service_level(key), || format!("the setting `{key}`")))),
            self.cache_settings.keys().next().and_then(|name| needs(8, || format!("`evict` or `disk` (namespace {name})"))),
            self.replication.keys().next().and_then(|name| needs(9, || format!("`replicate` or `compress` (namespace {name})"))),
            self.level_10_settings.first().and_then(|(name, setting)| needs(10, || format!("`{setting}` (namespace {name})"))),
            highest(self.redis_databases().iter().map(database_requirement)),
            needs(self.tokens.iter().any(Token::is_monitor).into(), || "the right `monitor`".to_owned()),
        ])
        .map(|needed| (needed.level, needed.feature))
    }
}

fn service_level(key: &str) -> u32 {
    level_among(cluster_keys::LEVELS, key).unwrap_or(FILE_LEVEL)
}

fn database_requirement(database: &RedisDatabaseSpec) -> Option<FileRequirement> {
    if database.channels.is_some() {
        needs(10, || format!("`channels` (Redis database {})", database.number))
    } else if database.fill_guard.is_some() {
        needs(10, || format!("`fill_guard` (Redis database {})", database.number))
    } else if is_cache_database(database.namespace.as_str()) {
        needs(10, || format!("the namespace {} (Redis database {})", database.namespace, database.number))
    } else {
        None
    }
}

/// What one origin needs, as it was written.
pub(crate) fn origin_requirement(origin: &Row) -> Option<FileRequirement> {
    highest([setting_requirement(ORIGIN, "", origin), value_requirement(origin)])
}

fn setting_requirement(keys: &'static [KeySpec], prefix: &str, row: &Row) -> Option<FileRequirement> {
    // A field without a line is a default.
    let written = row.fields.iter().filter(|(_, field)| field.line.is_some());
    highest(written.filter_map(|(name, _)| keys.iter().find(|key| key.path == name)).map(|key| {
        let path = join(prefix, key.path);
        let tables = row.table(key.path).into_iter().chain(row.tables(key.path));
        let nested = tables.map(|table| setting_requirement(key.kind.fields(), prefix_below(key, &path), table));
        highest(std::iter::once(needs(setting_level(&path).unwrap_or(FILE_LEVEL), || format!("the setting `{path}`"))).chain(nested))
    }))
}

/// A rule's settings have the same names as an origin's.
fn prefix_below<'a>(key: &KeySpec, path: &'a str) -> &'a str {
    if matches!(key.kind, Kind::Tables(_)) { "" } else { path }
}

/// What the values of known settings need.
fn value_requirement(origin: &Row) -> Option<FileRequirement> {
    let urls = || origin.tables("upstreams").filter_map(|upstream| upstream.text("url"));
    let has_socket = urls().any(|url| UnixUpstream::parse(url).is_some());
    let has_final_dot = urls().any(|url| url.parse::<Uri>().is_ok_and(|url| url.host().is_some_and(|host| host.ends_with('.'))));
    // An older release would take it for the name of a cookie, and cache what it should not.
    let mut bypasses = std::iter::once(origin).chain(origin.tables("rule")).filter_map(|route| route.table("bypass"));
    let has_unkeyed = bypasses.any(|bypass| bypass.texts("cookies").iter().any(|name| name == "@unkeyed"));
    let has_many_rules = origin.tables("rule").count() > LEVEL_0_TABLES_MAX;
    let preset = PRESETS.iter().find(|preset| origin.text("preset") == Some(preset.name));
    let in_rule = BACKEND.iter().find(|key| origin.tables("rule").any(|rule| rule.fields.contains_key(key.path)));
    highest([
        needs(if urls().next().is_none() { 10 } else { 0 }, || "an origin without upstreams".to_owned()),
        in_rule.and_then(|key| needs(7, || format!("`{}` in a rule", key.path))),
        highest(std::iter::once(origin).chain(origin.tables("rule")).map(placeholder_requirement)),
        preset.and_then(|preset| needs(preset.level, || format!("the preset `{}`", preset.name))),
        needs(if has_socket { 2 } else { 0 }, || "an upstream on a Unix socket".to_owned()),
        needs(if has_final_dot { 2 } else { 0 }, || "an upstream whose name ends with a dot".to_owned()),
        needs(if has_unkeyed { 2 } else { 0 }, || "`@unkeyed` in `bypass.cookies`".to_owned()),
        needs(has_many_rules.into(), || format!("more than {LEVEL_0_TABLES_MAX} rules of one origin")),
    ])
}

/// Below level 7, headers have no placeholders and URLs have three.
fn placeholder_requirement(route: &Row) -> Option<FileRequirement> {
    for (key, older_start) in [("redirect", "http"), ("rewrite", "{path}")] {
        let url = route.text(key).unwrap_or_default();
        let has_older_start = url.is_empty() || url.starts_with('/') || url.starts_with(older_start);
        if !has_older_start || placeholders(url).any(|used| !matches!(used, Placeholder::Host | Placeholder::Path | Placeholder::Query)) {
            return needs(7, || format!("the placeholders in `{key}`"));
        }
    }
    let has_any = |headers: &Row| headers.texts_by_name("set").values().any(|value| placeholders(value).next().is_some());
    let table = ["request", "response"].into_iter().find(|table| route.table(table).is_some_and(has_any))?;
    needs(7, || format!("the placeholders in `{table}.set`"))
}

fn level_among(levels: &[(&str, u32)], path: &str) -> Option<u32> {
    levels.iter().find(|(declared, _)| *declared == path).map(|(_, level)| *level)
}

fn setting_level(path: &str) -> Option<u32> {
    ORIGIN_LEVELS.iter().find_map(|levels| level_among(levels, path))
}

fn needs(level: u32, feature: impl FnOnce() -> String) -> Option<FileRequirement> {
    (level > 0).then(|| FileRequirement { level, feature: feature() })
}

/// The first of those with the highest level.
fn highest(all: impl IntoIterator<Item = Option<FileRequirement>>) -> Option<FileRequirement> {
    all.into_iter().flatten().min_by_key(|needed| std::cmp::Reverse(needed.level))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_listed(keys: &'static [KeySpec], prefix: &str) {
        for key in keys {
            let path = join(prefix, key.path);
            assert!(
                setting_level(&path).is_some_and(|level| level <= FILE_LEVEL),
                "declare `{path}` with a level that is not released yet"
            );
            assert_listed(key.kind.fields(), prefix_below(key, &path));
        }
    }

    #[test]
    fn every_setting_and_preset_has_a_level() {
        assert_listed(ORIGIN, "");
        for preset in PRESETS {
            assert!(preset.level <= FILE_LEVEL, "raise FILE_LEVEL for the preset `{}`", preset.name);
        }
    }
}
