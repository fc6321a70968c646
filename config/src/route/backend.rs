//! The origin's settings for upstreams that a rule can override. Here they have no defaults, and `file_level.rs` gives them one level.

use std::time::Duration;

use super::overlay::Overlay;
use crate::declaration::{declare_settings, nested, nested_list};
use crate::key_spec::Kind;
use crate::origin::{HEALTH, HealthSpec, UPSTREAM, UpstreamSpec, WAIT};
use crate::shape::Shape;
use crate::value::Row;

declare_settings! {
    /// A rule's own upstreams, `Host` and timeouts. `None` inherits the origin's setting.
    #[derive(Debug, Clone, PartialEq, Eq, Default)]
    #[non_exhaustive]
    pub struct BackendSettings: FromRow + Overlay;
    BACKEND = "" {
        "upstreams" {
            doc: "The servers for this rule's requests. The origin's settings for connections, retries and TLS apply to them too.",
            kind: Kind::OneOrMore { item: &UPSTREAM, max: 256 },
            with: example("[\"http://api.internal:4000\"]"),
            field upstreams: Option<Vec<UpstreamSpec>> = |row, name| row.fields.contains_key(name).then(|| nested_list(row, name)),
        },
        "health" {
            doc: "Active health checks for this rule. The origin's checks do not apply to a rule's own upstreams.",
            kind: Kind::Table { fields: HEALTH, short: Some("path") },
            with: example("\"/api/health\""),
            field health: Option<HealthSpec> = nested,
        },
        "host" {
            doc: "Overrides the origin's host.",
            kind: Kind::Text(Shape::Host),
            with: example("api.internal"),
            field host: Option<String> = Row::string,
        },
        "connect_timeout" {
            doc: "Overrides the origin's connect_timeout.",
            kind: WAIT,
            with: example("10s"),
            field connect_timeout: Option<Duration> = Row::time,
        },
        "first_byte_timeout" {
            doc: "Overrides the origin's first_byte_timeout.",
            kind: WAIT,
            with: example("5min"),
            field first_byte_timeout: Option<Duration> = Row::time,
        },
        "between_bytes_timeout" {
            doc: "Overrides the origin's between_bytes_timeout.",
            kind: WAIT,
            with: example("5min"),
            field between_bytes_timeout: Option<Duration> = Row::time,
        },
    }
}
