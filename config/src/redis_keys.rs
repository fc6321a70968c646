//! `[[redis_database]]` in the cluster file.

use std::time::Duration;

use isochrone_ident::Namespace;

use crate::key_spec::{KeySpec, Kind, count, span};
use crate::shape::Shape;
use crate::units::Span;
use crate::value::Row;

pub(crate) static REDIS_DATABASE: &[KeySpec] = &[
    KeySpec::new("number", count(0, 65_535), "The number that clients pass to SELECT, or put in their URL.")
        .required()
        .unique()
        .example("0"),
    KeySpec::new("namespace", Kind::Text(Shape::Namespace), "The namespace of its keys. FLUSHDB deletes all values in it.")
        .required()
        .example("cache"),
    KeySpec::new(
        "channels",
        Kind::Text(Shape::Namespace),
        "The namespace of its pub/sub channels. Databases that name the same one get each other's messages, as all databases do in Redis. \
         Defaults to its own namespace.",
    )
    .example("cache"),
    KeySpec::new(
        "strong_keys",
        Kind::List { item: &Kind::Text(Shape::Label), max: 64 },
        "Patterns as in the KEYS command. Keys that match one are stored in strong_namespace, so that locks are safe across regions.",
    )
    .example("lock:*"),
    KeySpec::new("strong_namespace", Kind::Text(Shape::Namespace), "The strong namespace for strong_keys.").default("strong"),
    KeySpec::new(
        "fill_guard",
        span(Span::secs(1), Span::secs(120)),
        "For this long after a connection has missed a key, its SET of that key is dropped if another client has deleted or written \
         the key meanwhile. Set it to the time that your slowest cache fill takes. Needs an evictable namespace.",
    )
    .example("10s"),
];

/// `[[redis_database]]`: what a Redis database number stands for.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RedisDatabaseSpec {
    /// The number that `SELECT` takes.
    pub number: u32,
    /// The namespace of its keys.
    pub namespace: Namespace,
    /// The namespace of its channels, if the table names one.
    pub channels: Option<Namespace>,
    /// A strong namespace for the keys that match one of these glob patterns.
    pub strong_keys: Option<(Namespace, Vec<String>)>,
    /// For how long after a miss the same connection's `SET` loses to other clients' writes.
    pub fill_guard: Option<Duration>,
}

impl RedisDatabaseSpec {
    pub(crate) fn of(row: &Row) -> Option<Self> {
        let namespace = |field| Namespace::new(row.text(field)?).ok();
        let patterns = Some(row.texts("strong_keys")).filter(|patterns| !patterns.is_empty());
        Some(Self {
            number: row.count("number")?,
            namespace: namespace("namespace")?,
            channels: namespace("channels"),
            strong_keys: namespace("strong_namespace").zip(patterns),
            fill_guard: row.time("fill_guard"),
        })
    }
}
