//! The cluster file: the settings that all daemons share.

pub(crate) mod changes;
pub(crate) mod deprecated;
mod file_level;
mod preset_expansion;
mod sections;
mod services;
mod site_source;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use isochrone_ident::{CACHE, ClusterName, Namespace, cache_databases, is_cache_database};

use crate::cluster_keys::{CLUSTER, RawCluster};
use crate::declaration::FromRow;
use crate::hidden_origins::{fit, hide_origins, plain_text, without_origins};
use crate::layers::merge;
use crate::namespace::{
    BUILT_IN, CacheSettings, Mode, NamespacePlacement, NamespaceReplication, NamespaceSpec, REPLICAS_DEFAULT, REPLICAS_MAX, RESERVED,
    RawNamespace, built_in, namespace_rules,
};
use crate::node::deserialization_failed;
use crate::origin_rules::origin_problems;
use crate::problem::{Fault, Origin, Problem, Problems};
use crate::site::Site;
use crate::site_list::{ListedSite, SiteList};
use crate::strict::{CLUSTER_FILE_BYTES_MAX, ParsedSource, SecretFiles, read_file, read_text_within};
use crate::token::Token;
use crate::value::{Row, Value};
use deprecated::SiteCopies;
use preset_expansion::with_preset;
use sections::{SectionedFile, inline_files};
use services::ServiceSettings;
use site_source::{SiteSource, WrittenOrigins, take_origins};

/// The configuration that all daemons share: the built-in namespaces plus the contents of the cluster file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterSpec {
    /// The cluster that the file is for. `None` matches any cluster.
    pub cluster: Option<ClusterName>,
    /// All namespaces by name, including the built-in ones.
    namespaces: BTreeMap<Namespace, NamespaceSpec>,
    /// The namespaces whose tables have one of these settings.
    cache_settings: BTreeMap<Namespace, CacheSettings>,
    replication: BTreeMap<Namespace, NamespaceReplication>,
    placements: BTreeMap<Namespace, NamespacePlacement>,
    /// The settings of namespaces that need file level 10, as far as the file has them.
    level_10_settings: Vec<(Namespace, &'static str)>,
    removed_namespaces: Option<BTreeSet<Namespace>>,
    /// Bearer tokens that every daemon accepts.
    pub tokens: Vec<Token>,
    /// The sites behind the caching proxy.
    pub(crate) sites: SiteList,
    /// How each of them was written.
    pub(crate) written_origins: WrittenOrigins,
    pub(crate) copies: SiteCopies,
    services: ServiceSettings,
}

/// [`ClusterSpec::read_large`] leaves out files with up to this many origins. They are quick to validate.
const SMALL_FILE_ORIGINS_MAX: usize = 1024;

const REMOVED: &str = "removed_namespaces";

/// A cluster without a file: the built-in namespaces and no tokens.
impl Default for ClusterSpec {
    fn default() -> Self {
        let built_in = BUILT_IN.iter().filter_map(|(name, mode, keeping)| {
            let name = Namespace::new(name).ok()?;
            Some((name.clone(), NamespaceSpec::built_in(name, *mode, *keeping)))
        });
        Self {
            cluster: None,
            namespaces: built_in.collect(),
            cache_settings: BTreeMap::new(),
            replication: BTreeMap::new(),
            placements: BTreeMap::new(),
            level_10_settings: Vec::new(),
            removed_namespaces: None,
            tokens: Vec::new(),
            sites: SiteList::default(),
            written_origins: WrittenOrigins::default(),
            copies: SiteCopies::default(),
            services: ServiceSettings::default(),
        }
    }
}

impl ClusterSpec {
    /// Returns a namespace's settings as a cache. They are the defaults for any namespace that is not evictable.
    #[must_use]
    pub fn cache_settings(&self, name: &Namespace) -> CacheSettings {
        self.cache_settings.get(table_name(name)).copied().unwrap_or_default()
    }

    /// Returns where a namespace's replicas are. `None` if its table has none of these settings.
    #[must_use]
    pub fn placement(&self, name: &Namespace) -> Option<&NamespacePlacement> {
        self.placements.get(table_name(name))
    }

    /// Advice on valid settings that probably do not do what the operator wants.
    #[must_use]
    pub fn notes(&self) -> Vec<String> {
        let lacks_lease = |namespace: &&NamespaceSpec| {
            let is_decided = self.level_10_settings.contains(&(namespace.name.clone(), "write_lease"));
            namespace.mode == Mode::Eventual && namespace.max_staleness.is_some() && !is_decided
        };
        let note = |namespace: &NamespaceSpec| {
            format!(
                "note: namespace {} has max_staleness, so one dead daemon fails its reads in every region. Add write_lease = true to \
                 prevent that, or write_lease = false if a partitioned minority must keep writing",
                namespace.name
            )
        };
        self.namespaces().filter(lacks_lease).map(note).collect()
    }

    /// Returns how a namespace's writes are replicated.
    #[must_use]
    pub fn replication(&self, name: &Namespace) -> NamespaceReplication {
        self.replication.get(table_name(name)).copied().unwrap_or_default()
    }

    /// Parses a cluster file's text as the council stores it. `file_name` is used in errors. An empty text gives
    /// [`ClusterSpec::default`]. No file is opened, so a `sha256_file` or an error page's path is rejected. [`ClusterSpec::read`] inlines
    /// those.
    ///
    /// # Errors
    /// [`Problems`]: every error, each with its line.
    pub fn parse(text: &str, file_name: &str) -> Result<Self, Problems> {
        Self::default().parse_next(text, file_name)
    }

    /// [`ClusterSpec::parse`] for a later version of this file. Sites whose text is unchanged are shared instead of parsed again.
    ///
    /// # Errors
    /// [`Problems`]: every error, each with its line.
    pub fn parse_next(&self, text: &str, file_name: &str) -> Result<Self, Problems> {
        let (text, path) = (plain_text(text), Path::new(file_name));
        match SectionedFile::parse(&text, path, SecretFiles::Refuse, self) {
            Some(file) => Ok(file.spec),
            None => finish(read_file(&CLUSTER, &text, path, SecretFiles::Refuse), path),
        }
    }

    /// [`ClusterSpec::parse_next`] that also returns the file's [`crate::stored_text`].
    ///
    /// # Errors
    /// [`Problems`]: every error, each with its line, or that the file is too large.
    pub fn prepare_next(&self, text: &str, file_name: &str) -> Result<(Self, String), Problems> {
        let (text, path) = (plain_text(text), Path::new(file_name));
        let (hidden, spec) = match SectionedFile::parse(&text, path, SecretFiles::Refuse, self) {
            Some(file) => (file.hidden(), file.spec),
            None => parse_whole(&text, path, SecretFiles::Refuse).map(|(spec, filled)| (hide_origins(&filled), spec))?,
        };
        Ok((spec, stored(hidden, path)?))
    }

    /// Parses only the namespaces and tokens of a [`crate::stored_text`], which is quick however many sites it has.
    ///
    /// # Errors
    /// [`Problems`]: every error outside the origins.
    pub fn parse_without_origins(stored_text: &str, file_name: &str) -> Result<Self, Problems> {
        Self::parse(&without_origins(stored_text), file_name)
    }

    /// Reads a cluster file from disk. Also returns the text to submit to the council, in which every `sha256_file` and error page is
    /// inlined.
    ///
    /// # Errors
    /// [`Problems`]: every error, each with its line, or that the file is unreadable.
    pub fn read(path: &Path) -> Result<(Self, String), Problems> {
        let text = plain_text(&read_text_within(path, CLUSTER_FILE_BYTES_MAX).map_err(Problems::one)?);
        let (hidden, filled, spec) = match SectionedFile::parse(&text, path, SecretFiles::Follow, &Self::default()) {
            Some(file) => (file.hidden(), file.filled(), file.spec),
            None => parse_whole(&text, path, SecretFiles::Follow).map(|(spec, filled)| (hide_origins(&filled), filled, spec))?,
        };
        stored(hidden, path)?;
        Ok((spec, filled))
    }

    /// Returns the text to submit for a file with more than 1,024 origins, and leaves most validation to the daemon, which knows the
    /// unchanged ones. Returns `None` for a smaller file, or if it comes across an error. Use [`ClusterSpec::read`] then.
    #[must_use]
    pub fn read_large(path: &Path) -> Option<String> {
        // A pipe can be read only once.
        let text = path.is_file().then(|| read_text_within(path, CLUSTER_FILE_BYTES_MAX).ok())??;
        inline_files(&plain_text(&text), path, SMALL_FILE_ORIGINS_MAX)
    }

    /// Every namespace, by name.
    pub fn namespaces(&self) -> impl Iterator<Item = &NamespaceSpec> {
        self.namespaces.values()
    }

    /// The namespaces of the default Redis databases 1 to 15, which have the settings of `cache`. They are not among
    /// [`Self::namespaces`], because they exist only once a cluster has finished its upgrade to 0.6.0.
    pub fn cache_databases(&self) -> impl Iterator<Item = NamespaceSpec> {
        let cache = self.namespaces.get(CACHE);
        cache_databases().filter_map(move |(_, name)| Some(NamespaceSpec { name, ..cache?.clone() }))
    }

    /// The namespace of that name, if there is one.
    #[must_use]
    pub fn namespace(&self, name: &Namespace) -> Option<&NamespaceSpec> {
        self.namespaces.get(name)
    }

    /// The namespaces whose keys the daemons erase. None of them is declared or built in.
    #[must_use]
    pub fn removed_namespaces(&self) -> &BTreeSet<Namespace> {
        static NONE: BTreeSet<Namespace> = BTreeSet::new();
        self.removed_namespaces.as_ref().unwrap_or(&NONE)
    }

    /// Whether the file has the setting `removed_namespaces`, even an empty one.
    #[must_use]
    pub const fn has_removed_namespaces(&self) -> bool {
        self.removed_namespaces.is_some()
    }

    /// The sites behind the caching proxy, in file order.
    #[must_use]
    pub const fn site_list(&self) -> &SiteList {
        &self.sites
    }

    /// The origins as tables, with defaults and presets expanded. Their `Display` hides secrets.
    #[must_use]
    pub fn origin_tables(&self) -> &[Row] {
        &self.written_origins
    }

    pub(crate) fn sources(&self) -> &[SiteSource] {
        &self.written_origins.sources
    }

    fn with_sites(self, sites: Vec<ListedSite>, sources: Vec<SiteSource>) -> Self {
        Self { sites: SiteList(sites), written_origins: WrittenOrigins::new(sources), ..self }
    }

    /// The number of replicas that one table for all namespaces must rank: the maximum over them, from 1 to [`crate::REPLICAS_MAX`].
    /// A namespace with fewer replicas uses the first ones.
    #[must_use]
    pub fn replica_width(&self) -> u8 {
        self.namespaces.values().map(|namespace| namespace.replicas).max().unwrap_or(REPLICAS_DEFAULT).min(REPLICAS_MAX)
    }

    /// Whether the file is meant for that cluster.
    #[must_use]
    pub fn is_for(&self, cluster: &ClusterName) -> bool {
        self.cluster.as_ref().is_none_or(|meant| meant == cluster)
    }
}

/// The name of the `[[namespace]]` table that has a namespace's settings.
fn table_name(ns: &Namespace) -> &str {
    if is_cache_database(ns.as_str()) { CACHE } else { ns.as_str() }
}

/// Parses a file as one TOML document, and reports every error. Also returns the text with referenced files inlined.
fn parse_whole(text: &str, path: &Path, files: SecretFiles) -> Result<(ClusterSpec, String), Problems> {
    let source = read_file(&CLUSTER, text, path, files);
    let filled = source.filled(text);
    Ok((finish(source, path)?, filled))
}

/// Returns the text for the council, or the problem that it does not fit.
fn stored(hidden: String, path: &Path) -> Result<String, Problems> {
    fit(hidden).map_err(|rule| {
        let origin = Origin::File { path: path.to_owned(), line: None };
        Problems::one(Problem { origin, key: String::new(), value: None, fault: Fault::Rule(rule) })
    })
}

fn finish(mut source: ParsedSource, path: &Path) -> Result<ClusterSpec, Problems> {
    let (origins, services) = (take_origins(&mut source), ServiceSettings::take(&mut source));
    let mut merged = merge(&CLUSTER, vec![source]);
    merged.complete(&CLUSTER, Some(path));
    let written = merged.deserialize::<RawCluster>();
    let rows = match merged.values.get("namespace").map(|placed| &placed.value) {
        Some(Value::Tables(rows)) => rows.as_slice(),
        _ => &[],
    };
    let mut problems = merged.problems;
    problems.extend(origin_problems(path, &origins));
    problems.extend(services.problems(path));
    let namespaces = written.as_ref().map_or(&[][..], |written| &written.namespace);
    for (i, (written, row)) in namespaces.iter().zip(rows).enumerate() {
        let blame = |field: &str, rule: String| Problem {
            origin: Origin::File { path: path.to_owned(), line: row.fields.get(field).and_then(|f| f.line).or(row.line) },
            key: format!("namespace[{i}].{field}"),
            value: row.fields.get(field).map(|f| f.value.to_string()),
            fault: Fault::Rule(rule),
        };
        problems.extend(namespace_rules(written).into_iter().map(|(field, rule)| blame(field, rule)));
    }
    problems.extend(written.iter().flat_map(removal_rules).map(|rule| Problem {
        origin:
            merged.values.get(REMOVED).map_or_else(|| Origin::File { path: path.to_owned(), line: None }, |placed| placed.origin.clone()),
        key: REMOVED.to_owned(),
        value: None,
        fault: Fault::Rule(rule),
    }));
    Problems::none_of(problems)?;
    let spec = written.map(build_spec).ok_or_else(|| Problems::one(deserialization_failed()))?;
    Problems::none_of(services.redis_problems(path, &spec))?;
    let sites = origins.iter().map(|row| Site::of(&with_preset(row)).into()).collect();
    Ok(ClusterSpec { services, ..spec }.with_sites(sites, origins.into_iter().map(SiteSource::of_table).collect()))
}

/// Validates the names in `removed_namespaces`.
fn removal_rules(written: &RawCluster) -> impl Iterator<Item = String> {
    written.removed_namespaces.iter().flatten().filter_map(|name| {
        if built_in(name).is_some() || name.as_str().starts_with(RESERVED) {
            return Some(format!("{name} is built in, and cannot be removed"));
        }
        let is_declared = written.namespace.iter().any(|namespace| namespace.name == *name);
        is_declared.then(|| format!("{name} is also declared: delete its [[namespace]] table to remove it, or this entry to keep it"))
    })
}

fn build_spec(written: RawCluster) -> ClusterSpec {
    let mut spec = ClusterSpec {
        cluster: written.cluster,
        removed_namespaces: written.removed_namespaces,
        tokens: written.token,
        ..ClusterSpec::default()
    };
    for namespace in written.namespace {
        let keeping = namespace.retention();
        if namespace.evict.is_some() || namespace.disk.is_some() {
            let evicts_only_expiring = namespace.evict.as_deref() == Some("expiring");
            let settings = CacheSettings { evicts_only_expiring, is_memory_only: namespace.disk == Some(false) };
            spec.cache_settings.insert(namespace.name.clone(), settings);
        }
        spec.level_10_settings.extend(namespace.placement_settings().map(|setting| (namespace.name.clone(), setting)));
        if namespace.placement() != NamespacePlacement::default() {
            spec.placements.insert(namespace.name.clone(), namespace.placement());
        }
        if namespace.write_lease.is_some() {
            spec.level_10_settings.push((namespace.name.clone(), "write_lease"));
        }
        if namespace.read_leases.is_some() {
            spec.level_10_settings.push((namespace.name.clone(), "read_leases"));
        }
        if namespace.replicate.is_some() || namespace.compress.is_some() || namespace.write_lease.or(namespace.read_leases).is_some() {
            let replication = NamespaceReplication {
                sends_only_keys: namespace.replicate.as_deref() == Some("keys"),
                is_uncompressed: namespace.compress == Some(false),
                needs_write_lease: namespace.write_lease == Some(true),
                has_read_leases: namespace.read_leases == Some(true),
            };
            spec.replication.insert(namespace.name.clone(), replication);
        }
        let RawNamespace { name, mode, replicas, ttl_default, ttl_max, value_bytes, max_staleness, set_members, .. } = namespace;
        let replicas = replicas.unwrap_or(REPLICAS_DEFAULT);
        spec.namespaces.insert(
            name.clone(),
            NamespaceSpec { name, mode, keeping, replicas, ttl_default, ttl_max, value_bytes, max_staleness, set_members },
        );
    }
    spec
}
