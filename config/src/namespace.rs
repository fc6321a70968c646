//! `[[namespace]]` in the cluster file, and the built-in namespaces.

use std::collections::BTreeSet;
use std::time::Duration;

use isochrone_ident::{CACHE, Namespace, Region};
use serde::{Deserialize, Serialize};

use crate::declaration::declare_settings;
use crate::key_spec::Kind;
use crate::shape::Shape;
use crate::units::{ByteSize, Span};

const TTL: Kind = Kind::Span { min: Span::millis(1), max: Span::secs(100 * 365 * 86_400) };

declare_settings! {
    /// A `[[namespace]]` table as deserialized.
    #[derive(Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub(crate) struct RawNamespace;
    NAMESPACE = "namespace." {
        "name" {
            doc: "The namespace's name, as in /v1/kv/{name}. It must be unique in the file.",
            kind: Kind::Text(Shape::Namespace),
            with: required().unique().example("profiles"),
            field name: Namespace,
        },
        "mode" {
            doc: "The consistency mode. \"eventual\": any daemon accepts writes, even during a network partition, and replicas converge. \
                  \"strong\": a quorum commits each write, and operations are linearizable. The mode cannot be changed once the namespace \
                  exists.",
            kind: Kind::Choice(&["eventual", "strong"]),
            with: required().example("eventual"),
            field mode: Mode,
        },
        "kind" {
            doc: "The durability of an eventual namespace. \"durable\": writes are synced to disk before they are acknowledged, and are \
                  never evicted. \"evictable\": keys may be evicted when space runs low. Defaults to \"durable\", except in the built-in \
                  cache namespace.",
            kind: Kind::Choice(&["durable", "evictable"]),
            with: example("evictable"),
            field kind: Option<Retention>,
        },
        "evict" {
            doc: "Which keys of an evictable namespace may be evicted. With \"expiring\", only those with a TTL are, as under Redis' \
                  volatile-lru. Once the others take nine tenths of the cache, writes without a TTL are rejected. Defaults to \"all\".",
            kind: Kind::Choice(&["all", "expiring"]),
            with: example("expiring"),
            field evict: Option<String>,
        },
        "disk" {
            doc: "Whether the values of an evictable namespace are written to disk. With false, they must fit in store.memory_bytes, and a \
                  daemon that restarts has none of them. Defaults to true.",
            kind: Kind::Bool,
            with: example("false"),
            field disk: Option<bool>,
        },
        "replicate" {
            doc: "What a write to an evictable namespace sends to other regions. With \"keys\", a string of more than 128 bytes goes only \
                  to the regions that hold its key, and the others get the key and the version. Each region then fills its own cache. \
                  Defaults to \"values\".",
            kind: Kind::Choice(&["values", "keys"]),
            with: example("keys"),
            field replicate: Option<String>,
        },
        "compress" {
            doc: "Whether the writes of an eventual namespace may be compressed on their way to other regions. Turn it off if values hold \
                  secrets, and an attacker can both choose other values and observe the size of the traffic. Defaults to true.",
            kind: Kind::Bool,
            with: example("false"),
            field compress: Option<bool>,
        },
        "replicas" {
            doc: "The number of daemons that store each key. They are in different regions if there are enough regions. Three replicas \
                  survive the loss of any one. Defaults to 3, unless replicas_per_region is set. A strong namespace without \
                  replicas_per_region rounds an even number up.",
            kind: Kind::Integer { min: 1, max: 32 },
            with: example("3"),
            field replicas: Option<u8>,
        },
        "replicas_per_region" {
            doc: "How many replicas of a key a region holds. Without replicas, every allowed region holds that many, so 1 puts \
                  a replica next to every client. With replicas, which must be a multiple of it, each key is in only some regions.",
            kind: Kind::Integer { min: 1, max: 7 },
            with: example("1"),
            field replicas_per_region: Option<u8>,
        },
        "regions" {
            doc: "The regions that hold the replicas. Daemons elsewhere still serve the namespace, and keep read copies and undelivered \
                  writes, unless stay_in_regions is set. If unset, all regions do.",
            kind: Kind::List { item: &Kind::Text(Shape::Region), max: 64 },
            with: example("eu-west, eu-central, eu-north"),
            field regions: Option<Vec<Region>>,
        },
        "stay_in_regions" {
            doc: "Whether daemons outside the listed regions forward all requests for the namespace, and keep none of its values. It is \
                  fixed when the namespace is created, and a region with members cannot be taken off the list. Defaults to false.",
            kind: Kind::Bool,
            with: example("true"),
            field stay_in_regions: Option<bool>,
        },
        "follow_traffic" {
            doc: "Whether the replicas move to the regions that used it in the last day, as far as those have the \
                  space. Defaults to false.",
            kind: Kind::Bool,
            with: example("true"),
            field follow_traffic: Option<bool>,
        },
        "ttl_default" {
            doc: "The TTL of a key whose write sets none. If unset, ttl_max applies, and without that such keys never expire.",
            kind: TTL,
            with: example("1h"),
            field ttl_default: Option<Span>,
        },
        "ttl_max" {
            doc: "The maximum TTL. A write that requests a longer one gets 400. A write without a TTL gets ttl_default, or this TTL if \
                  ttl_default is unset. If unset, there is no limit.",
            kind: TTL,
            with: example("30d"),
            field ttl_max: Option<Span>,
        },
        "value_bytes" {
            doc: "The maximum size of a value. It is capped by limits.value_bytes of the daemon that accepts the write, which is also the \
                  default in eventual namespaces. In strong namespaces the default is 1MiB, because every read and write transfers the \
                  value to a majority of the replicas. If that takes longer than http.request_timeout, the value cannot be replaced or \
                  deleted either.",
            kind: Kind::Bytes { min: ByteSize::bytes(1), max: ByteSize::mib(512) },
            with: example("1MiB"),
            field value_bytes: Option<ByteSize>,
        },
        "max_staleness" {
            doc: "The maximum staleness of a read at level local. If only older data is available, as in a partitioned region, the read \
                  gets 503 (rule E10). A limit far below one second also rejects reads that are as fresh as network latency allows. If \
                  unset, there is no limit.",
            kind: TTL,
            with: example("30s"),
            field max_staleness: Option<Span>,
        },
        "write_lease" {
            doc: "Whether a daemon accepts writes to an eventual namespace only while a majority of the council grants it a lease. A \
                  daemon that is down or partitioned then stops counting for max_staleness in the other regions, but a minority cannot \
                  write. Defaults to false.",
            kind: Kind::Bool,
            with: example("true"),
            field write_lease: Option<bool>,
        },
        "read_leases" {
            doc: "Whether daemons serve strong reads from memory, under a lease from the key's replicas. The reads stay linearizable. A \
                  write then waits for every daemon that holds a lease, and for up to 2 s if one has failed. Use it in a strong \
                  namespace whose keys are read often and written rarely. Defaults to false.",
            kind: Kind::Bool,
            with: example("false"),
            field read_leases: Option<bool>,
        },
        "set_members" {
            doc: "The maximum number of members in a set, for eventual namespaces (rule E12). Defaults to limits.set_members of the daemon \
                  that accepts the write.",
            kind: Kind::Integer { min: 1, max: 100_000 },
            with: example("10000"),
            field set_members: Option<u64>,
        },
    }
}

impl RawNamespace {
    pub(crate) fn placement(&self) -> NamespacePlacement {
        NamespacePlacement {
            regions: self.regions.iter().flatten().cloned().collect(),
            replicas_per_region: self.replicas_per_region,
            is_in_every_region: self.replicas_per_region.is_some() && self.replicas.is_none(),
            follows_traffic: self.follow_traffic == Some(true),
            stays_in_regions: self.stay_in_regions == Some(true),
        }
    }

    /// The names of its settings that choose a placement.
    pub(crate) fn placement_settings(&self) -> impl Iterator<Item = &'static str> + use<> {
        let settings = [
            ("regions", self.regions.is_some()),
            ("replicas_per_region", self.replicas_per_region.is_some()),
            ("follow_traffic", self.follow_traffic.is_some()),
            ("stay_in_regions", self.stay_in_regions.is_some()),
            ("replicas", self.replicas.is_some_and(|replicas| replicas > REPLICAS_MAX)),
        ];
        settings.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| name)
    }

    pub(crate) fn retention(&self) -> Retention {
        self.kind.or(built_in(&self.name).map(|(_, keeping)| keeping)).unwrap_or(Retention::Durable)
    }
}

/// A namespace's consistency mode. It cannot change while the namespace exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Any daemon accepts writes, and replicas converge (rules E).
    Eventual,
    /// A quorum commits each write, and operations are linearizable (rules Q).
    Strong,
}

impl Mode {
    /// The spelling in the cluster file.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Eventual => "eventual",
            Self::Strong => "strong",
        }
    }
}

/// Whether an eventual namespace's entries may be evicted when space runs low.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Retention {
    /// Synced to disk before it is acknowledged, and never evicted.
    Durable,
    /// May be evicted.
    Evictable,
}

impl Retention {
    /// The spelling in the cluster file.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Durable => "durable",
            Self::Evictable => "evictable",
        }
    }
}

/// One namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamespaceSpec {
    /// Its name.
    pub name: Namespace,
    /// The consistency mode.
    pub mode: Mode,
    /// Whether entries may be evicted. Always durable in strong mode.
    pub keeping: Retention,
    /// The number of daemons that store each key, from 1 to 32. It is 3 if [`NamespacePlacement::is_in_every_region`].
    pub replicas: u8,
    /// The TTL of a write that sets none, at most `ttl_max`. With `None`, `ttl_max` applies.
    pub ttl_default: Option<Span>,
    /// The maximum TTL. `None` means no limit.
    pub ttl_max: Option<Span>,
    /// The maximum value size, capped by the daemon's `limits.value_bytes`. `None` means that limit, or 1 MiB in a strong namespace.
    pub value_bytes: Option<ByteSize>,
    /// The maximum staleness of a read at level local (E10), at least 1 ms. `None` means no limit.
    pub max_staleness: Option<Span>,
    /// The maximum size of a set (E12), from 1 to 100,000. `None` means the daemon's `limits.set_members`. Always `None` in strong mode.
    pub set_members: Option<u64>,
}

/// The settings that only an evictable namespace has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CacheSettings {
    /// `evict = "expiring"`: keys without a TTL are never evicted.
    pub evicts_only_expiring: bool,
    /// `disk = false`: values stay in memory.
    pub is_memory_only: bool,
}

/// How a namespace's writes are replicated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NamespaceReplication {
    /// `replicate = "keys"`: a value goes only to the regions that use its key.
    pub sends_only_keys: bool,
    /// `compress = false`: batches with its writes are not compressed.
    pub is_uncompressed: bool,
    /// `write_lease = true`: a daemon accepts writes only under a lease from the majority.
    pub needs_write_lease: bool,
    /// `read_leases = true`: daemons serve strong reads under a lease, which a write must revoke.
    pub has_read_leases: bool,
}

/// Where a namespace's replicas are, apart from their number.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NamespacePlacement {
    /// `regions`. Empty means all.
    pub regions: BTreeSet<Region>,
    /// `replicas_per_region`.
    pub replicas_per_region: Option<u8>,
    /// Whether `replicas_per_region` is set without `replicas`.
    pub is_in_every_region: bool,
    /// `follow_traffic = true`.
    pub follows_traffic: bool,
    /// `stay_in_regions = true`.
    pub stays_in_regions: bool,
}

/// The maximum number of replicas of a key on the default table.
pub const REPLICAS_MAX: u8 = 7;

/// The default number of replicas.
pub(crate) const REPLICAS_DEFAULT: u8 = 3;

/// The default maximum value size in a strong namespace. Every read and write of a strong key transfers the value to a majority of its
/// replicas within the request timeout. Above about 3 MiB that fails between regions, and the value can then be neither replaced nor
/// deleted.
const STRONG_VALUE_BYTES: ByteSize = ByteSize::mib(1);

/// The namespaces of a new cluster.
pub(crate) const BUILT_IN: [(&str, Mode, Retention); 3] = [
    (CACHE, Mode::Eventual, Retention::Evictable),
    ("data", Mode::Eventual, Retention::Durable),
    ("strong", Mode::Strong, Retention::Durable),
];

/// The prefix of internal namespaces. A file cannot declare one, but a token's rights may name one, as they do for locks.
pub const RESERVED: &str = "isochrone-";

impl NamespaceSpec {
    pub(crate) fn built_in(name: Namespace, mode: Mode, keeping: Retention) -> Self {
        Self {
            name,
            mode,
            keeping,
            replicas: REPLICAS_DEFAULT,
            ttl_default: None,
            ttl_max: None,
            value_bytes: None,
            max_staleness: None,
            set_members: None,
        }
    }

    /// Returns the effective TTL of a write: the requested one or else the default, capped at `ttl_max`. `None` means no expiry.
    #[must_use]
    pub fn ttl(&self, requested: Option<Duration>) -> Option<Duration> {
        let requested = requested.or(self.ttl_default.map(Span::duration));
        match (requested, self.ttl_max.map(Span::duration)) {
            (Some(requested), Some(max)) => Some(requested.min(max)),
            (requested, max) => requested.or(max),
        }
    }

    /// Returns the maximum value size, given the daemon's `limits.value_bytes` as `limit`.
    #[must_use]
    pub fn value_bytes_max(&self, limit: ByteSize) -> ByteSize {
        let unset = if self.mode == Mode::Strong { STRONG_VALUE_BYTES } else { limit };
        self.value_bytes.unwrap_or(unset).min(limit)
    }

    /// Returns the maximum size of a set, given the daemon's `limits.set_members` as `limit`.
    #[must_use]
    pub fn set_members_max(&self, limit: usize) -> usize {
        self.set_members.map_or(limit, |own| usize::try_from(own).unwrap_or(usize::MAX))
    }

    /// Whether data that is up to `age` old may be served at level local (E10).
    #[must_use]
    pub fn is_fresh_enough(&self, age: Duration) -> bool {
        self.max_staleness.is_none_or(|max| age <= max.duration())
    }
}

pub(crate) fn built_in(name: &Namespace) -> Option<(Mode, Retention)> {
    BUILT_IN.iter().find(|(known, ..)| *known == name.as_str()).map(|(_, mode, keeping)| (*mode, *keeping))
}

/// Checks the rules between a namespace's fields. Returns the field and the message for each violation.
pub(crate) fn namespace_rules(written: &RawNamespace) -> Vec<(&'static str, String)> {
    let mut violations = Vec::new();
    if written.name.as_str().starts_with(RESERVED) {
        violations.push(("name", format!("names that begin with {RESERVED} are reserved; choose another name")));
    }
    if let Some((mode, keeping)) = built_in(&written.name) {
        if mode != written.mode {
            violations.push(("mode", format!("{} is built in, and its mode is always \"{}\"", written.name, mode.as_str())));
        } else if written.kind.is_some_and(|kind| kind != keeping) {
            violations.push(("kind", format!("{} is built in, and its kind is always \"{}\"", written.name, keeping.as_str())));
        }
    }
    if written.mode == Mode::Strong && written.kind == Some(Retention::Evictable) {
        violations.push(("kind", "strong keys are never evicted: remove kind, or use mode \"eventual\"".to_owned()));
    }
    for (field, is_set) in
        [("evict", written.evict.is_some()), ("disk", written.disk.is_some()), ("replicate", written.replicate.is_some())]
    {
        if is_set && written.retention() != Retention::Evictable {
            violations.push((field, "applies only to an evictable namespace: remove it, or set kind = \"evictable\"".to_owned()));
        }
    }
    if written.mode == Mode::Strong && written.compress.is_some() {
        violations.push(("compress", "strong writes are never compressed: remove this setting, or use mode \"eventual\"".to_owned()));
    }
    if written.stay_in_regions == Some(true) && written.regions.is_none() {
        violations.push(("stay_in_regions", "needs a list of regions: set regions, or remove this setting".to_owned()));
    }
    if written.stay_in_regions == Some(true) && built_in(&written.name).is_some() {
        violations.push(("stay_in_regions", format!("{} is built in, and may have keys anywhere: use a new namespace", written.name)));
    }
    if written.regions.as_ref().is_some_and(Vec::is_empty) {
        violations.push(("regions", "must list a region: remove this setting to allow all of them".to_owned()));
    }
    if let (Some(replicas), Some(each)) = (written.replicas, written.replicas_per_region)
        && !replicas.is_multiple_of(each)
    {
        violations.push(("replicas", format!("must be a multiple of replicas_per_region, which is {each}")));
    }
    if written.follow_traffic == Some(true) && written.placement().is_in_every_region {
        violations.push(("follow_traffic", "has no effect with replicas in every region: remove it, or set replicas".to_owned()));
    }
    if written.mode == Mode::Strong && written.write_lease.is_some() {
        violations.push(("write_lease", "strong writes always need a majority: remove this setting, or use mode \"eventual\"".to_owned()));
    }
    if written.mode == Mode::Eventual && written.read_leases == Some(true) {
        violations.push(("read_leases", "applies only to a strong namespace: remove this setting, or use mode \"strong\"".to_owned()));
    }
    if written.mode == Mode::Strong && written.set_members.is_some() {
        violations.push(("set_members", "a strong namespace holds no sets: remove this setting, or use mode \"eventual\"".to_owned()));
    }
    if let (Some(default), Some(max)) = (written.ttl_default, written.ttl_max)
        && default > max
    {
        violations.push(("ttl_default", format!("must not be above ttl_max, which is \"{max}\"")));
    }
    violations
}
