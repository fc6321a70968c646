//! The cluster file's settings for the daemons' own services: `[acme]`, `[audit]`, `[mesh]`, `[[jwt_token]]` and `[[redis_database]]`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use isochrone_ident::{Namespace, is_cache_database};

use super::ClusterSpec;
use crate::access::{JwtToken, jwt_rules};
use crate::acme::{AcmeSpec, acme_rules, ca_rules, dns_rules};
use crate::cluster_keys::LEVELS;
use crate::declaration::{FromRow, nested_list};
use crate::namespace::{Mode, Retention};
use crate::problem::Problem;
use crate::redis_keys::RedisDatabaseSpec;
use crate::strict::ParsedSource;
use crate::table_rules::{TablePath, problem};
use crate::token::grants_of;
use crate::value::{Field, Row};

const AUDIT_RETENTION: Duration = Duration::from_secs(90 * 86_400);

/// The top-level settings that are declared with a level, if the file has them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct ServiceSettings(pub(super) Row);

impl ServiceSettings {
    /// Removes them from a parsed source.
    pub(super) fn take(source: &mut ParsedSource) -> Self {
        let mut take = |key: &str| Some((key.to_owned(), Field { value: source.values.remove(key)?.value, line: None }));
        Self(Row { line: None, fields: LEVELS.iter().filter_map(|(key, _)| take(key)).collect() })
    }

    pub(super) fn problems(&self, file: &Path) -> Vec<Problem> {
        let mut problems = Vec::new();
        if let Some(acme) = self.0.table("acme").map(|row| TablePath { path: "acme".to_owned(), row }) {
            problems.extend(acme.check(file, acme_rules));
            problems.extend(acme.below("fallback").iter().flat_map(|fallback| fallback.check(file, ca_rules)));
            problems.extend(acme.below("dns").iter().flat_map(|dns| dns.check(file, dns_rules)));
        }
        for (index, row) in self.0.tables("jwt_token").enumerate() {
            let table = TablePath { path: format!("jwt_token[{index}]"), row };
            problems.extend(table.check(file, jwt_rules));
            problems.extend(table.check(file, |row| grants_of(row).err().map(|rule| ("rights", rule)).into_iter().collect()));
        }
        problems
    }

    /// Checks that each Redis database names namespaces of `spec` that have the right mode.
    pub(super) fn redis_problems(&self, file: &Path, spec: &ClusterSpec) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (index, row) in self.0.tables("redis_database").enumerate() {
            let Some(database) = RedisDatabaseSpec::of(row) else { continue };
            let mode_of = |name: &Namespace| match spec.namespace(name) {
                Some(namespace) => Some(namespace.mode),
                None => is_cache_database(name.as_str()).then_some(Mode::Eventual),
            };
            let is_evictable = |name: &Namespace| spec.namespace(name).is_none_or(|namespace| namespace.keeping == Retention::Evictable);
            let broken = match (mode_of(&database.namespace), database.strong_keys.as_ref().map(|(name, _)| mode_of(name))) {
                (None, _) => ("namespace", "there is no such namespace: declare it in a [[namespace]] table"),
                (Some(Mode::Strong), Some(_)) => ("strong_keys", "all keys of this database are strong already: remove this setting"),
                (_, Some(None | Some(Mode::Eventual))) => ("strong_namespace", "must be a namespace with mode \"strong\""),
                _ if database.channels.as_ref().is_some_and(|name| mode_of(name).is_none()) => {
                    ("channels", "there is no such namespace: name the namespace of the database whose channels it shares")
                }
                _ if database.fill_guard.is_some() && !is_evictable(&database.namespace) => {
                    ("fill_guard", "it drops writes, so the database's namespace must be evictable")
                }
                _ => continue,
            };
            problems.push(problem(file, &TablePath { path: format!("redis_database[{index}]"), row }, (broken.0, broken.1.to_owned())));
        }
        problems
    }

    /// Each setting or token by its name in messages.
    fn named(&self) -> BTreeMap<String, Row> {
        let mut named = BTreeMap::new();
        for key in ["acme", "audit", "mesh"] {
            named.extend(self.0.table(key).map(|row| (key.to_owned(), row.clone())));
        }
        named.extend(self.0.tables("jwt_token").map(|row| (format!("jwt_token {}", row.text("name").unwrap_or_default()), row.clone())));
        let database = |row: &Row| (format!("redis_database {}", row.count::<u32>("number").unwrap_or_default()), row.clone());
        named.extend(self.0.tables("redis_database").map(database));
        named
    }
}

impl ClusterSpec {
    /// `[acme]`, or its defaults.
    #[must_use]
    pub fn acme(&self) -> AcmeSpec {
        self.services.0.table("acme").map(AcmeSpec::of).unwrap_or_default()
    }

    /// How long the audit log keeps an event.
    #[must_use]
    pub fn audit_retention(&self) -> Duration {
        self.services.0.table("audit").and_then(|audit| audit.time("retention")).unwrap_or(AUDIT_RETENTION)
    }

    /// Whether connections between regions are opened on demand, instead of all being kept open.
    #[must_use]
    pub fn has_sparse_mesh(&self) -> bool {
        self.services.0.table("mesh").and_then(|mesh| mesh.text("topology")) == Some("sparse")
    }

    /// The databases of the Redis listener, if the file has any.
    #[must_use]
    pub fn redis_databases(&self) -> Vec<RedisDatabaseSpec> {
        self.services.0.tables("redis_database").filter_map(RedisDatabaseSpec::of).collect()
    }

    /// The JWTs that the API accepts.
    #[must_use]
    pub fn jwt_tokens(&self) -> Vec<JwtToken> {
        nested_list(&self.services.0, "jwt_token")
    }

    /// A line for each change of `[acme]`, `[audit]`, `[mesh]`, `[[jwt_token]]` and `[[redis_database]]` from this file to `new`.
    /// [`crate::diff`] has all other changes.
    #[must_use]
    pub fn service_changes(&self, new: &Self) -> Vec<String> {
        let (mut old, mut lines) = (self.services.named(), Vec::new());
        for (name, row) in new.services.named() {
            let Some(before) = old.remove(&name) else {
                lines.push(format!("+ {name}"));
                continue;
            };
            let added = row.fields.keys().filter(|field| !before.fields.contains_key(*field));
            let changed = before.fields.keys().filter(|field| before.fields.get(*field) != row.fields.get(*field));
            lines.extend(changed.chain(added).map(|field| format!("~ {name}: {field}")));
        }
        lines.extend(old.into_keys().map(|name| format!("- {name}")));
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ChallengeKind;

    const SITE: &str = "[[origin]]\nhosts = 'a.test'\nupstreams = 'http://app'\n";
    const TOKEN: &str = "[[jwt_token]]\nname = 'ci'\njwks_url = 'https://id.test/keys?p=1'\nissuer = 'id'\naudience = 'api'\n\
                         rights = [{ namespace = '*', allow = ['monitor'] }]\n";

    fn parse(text: &str) -> Result<ClusterSpec, String> {
        ClusterSpec::parse(text, "cluster.toml").map_err(|problems| problems.to_string())
    }

    #[test]
    fn the_tables_are_read_before_and_after_origins_and_their_changes_are_listed() {
        let acme = "[acme]\nchallenges = 'tls-alpn-01'\neab = { key_id = 'k', hmac_key = 'hush' }\nfallback = 'https://b.test/dir'\n";
        let spec = parse(&format!("{acme}{SITE}[audit]\nretention = '1d'\n{TOKEN}")).expect("a valid file");
        assert_eq!(parse(&format!("{SITE}{acme}{TOKEN}[audit]\nretention = '1d'\n")).as_ref(), Ok(&spec));
        assert_eq!((spec.acme().cas.len(), spec.acme().challenges), (2, vec![ChallengeKind::TlsAlpn01]));
        assert_eq!((spec.audit_retention().as_secs(), spec.jwt_tokens()[0].rights.len()), (86_400, 2));
        assert_eq!(spec.required_level("").map(|(level, _)| level), Some(3));
        assert!(!format!("{spec:?}").contains("hush"));
        assert_eq!(ClusterSpec::default().service_changes(&spec), ["+ acme", "+ audit", "+ jwt_token ci"]);
        let next = parse(&acme.replace("hush", "other")).expect("a valid file");
        assert_eq!(spec.service_changes(&next), ["~ acme: eab", "- audit", "- jwt_token ci"]);
        assert_eq!(parse("[acme]").expect("a valid file").acme(), AcmeSpec::default());
    }

    #[test]
    fn shared_channels_and_the_namespaces_of_default_databases_need_the_newest_level() {
        let level = |fields: &str| {
            let spec = parse(&format!("[[redis_database]]\nnumber = 1\n{fields}")).expect(fields);
            spec.required_level("").map(|(level, _)| level)
        };
        assert_eq!(level("namespace = 'data'"), Some(5));
        assert_eq!(level("namespace = 'data'\nchannels = 'cache'"), Some(10));
        assert_eq!(level("namespace = 'cache'\nfill_guard = '10s'"), Some(10));
        assert_eq!(level("namespace = 'isochrone-db15'"), Some(10));
    }

    #[test]
    fn r10_default_databases_have_the_settings_of_the_cache() {
        let cache = "[[namespace]]\nname = 'cache'\nmode = 'eventual'\nreplicas = 2\ndisk = false\ncompress = false";
        let spec = parse(cache).expect("a valid file");
        assert_eq!(spec.cache_databases().count(), 15);
        for database in spec.cache_databases() {
            assert_eq!(database.replicas, 2);
            assert!(spec.cache_settings(&database.name).is_memory_only && spec.replication(&database.name).is_uncompressed);
        }
    }

    #[test]
    fn contradictions_are_refused_with_their_cause() {
        let site = |settings: &str| format!("{SITE}{settings}");
        for (text, expected) in [
            ("[acme]\ndirectory = 'http://ca.test/dir'".to_owned(), "must be an https:// URL"),
            ("[acme]\nchallenges = 'dns-01'".to_owned(), "dns-01 needs acme.dns"),
            ("[acme]\nnames = '*.a.test'".to_owned(), "a wildcard needs acme.dns"),
            ("[acme.dns]\ntsig_name = 'k'".to_owned(), "needs tsig_secret as well"),
            (TOKEN.replace("'*'", "'data'"), "grant it on the namespace"),
            (TOKEN.replace("https://", ""), "must be an http:// or https:// URL"),
            ("[[redis_database]]\nnumber = 0\nnamespace = 'nope'".to_owned(), "no such namespace"),
            ("[[redis_database]]\nnumber = 0\nnamespace = 'isochrone-db16'".to_owned(), "no such namespace"),
            ("[[redis_database]]\nnumber = 0\nnamespace = 'data'\nchannels = 'nope'".to_owned(), "whose channels it shares"),
            ("[[redis_database]]\nnumber = 0\nnamespace = 'data'\nfill_guard = '10s'".to_owned(), "must be evictable"),
            ("[[redis_database]]\nnumber = 0\nnamespace = 'strong'\nstrong_keys = ['a*']".to_owned(), "strong already"),
            (
                "[[redis_database]]\nnumber = 0\nnamespace = 'data'\nstrong_keys = ['a*']\nstrong_namespace = 'cache'".to_owned(),
                "mode \"strong\"",
            ),
            ("[[redis_database]]\nnumber = 0\nnamespace = 'data'\n".repeat(2), "redis_database[1].number"),
            (site("acme = true").replace("a.test", "*"), "no certificate covers"),
            (site("acme.allow = 'data/names'"), "must be a set"),
            (site("access = {}"), "set one of"),
            (site("access = { mode = 'off', forward = 'http://a' }"), "not both"),
            (site("[[origin.rule]]\naccess.signed_url.key = 'hush'"), "at least 32 characters"),
            (site("cors = { origins = '*', credentials = true }"), "any website"),
        ] {
            let problems = parse(&text).expect_err(&text);
            assert!(problems.contains(expected) && !problems.contains("hush"), "{text}: {problems}");
        }
    }
}
