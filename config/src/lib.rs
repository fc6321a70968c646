//! Parses and validates settings. The result is either typed settings or a list of every error.
//!
//! ```text
//!   node file (TOML)    ISOCHRONE__SECTION__KEY    flags            cluster file (TOML)
//!        |                       |                   |                      |
//!   strict reading: names, types, ranges, lines  (the tables NODE and CLUSTER)
//!        |                       |                   |                      |
//!   defaults  <  file  <  environment  <  flags      |                      |
//!        +---------- config crate -------------------+                      |
//!        |                                                                  |
//!   NodeSettings + where each value came from                          ClusterSpec
//!        |                |             |                      |           |          |
//!   rules between keys  Effective  reload_diff         namespace(..)  site_list() diff(old, new)
//! ```
//!
//! The schemas [`NODE`] and [`CLUSTER`] define each key: its name, type, range, default and description, and whether it can be reloaded.
//! Validation, suggestions for misspelled keys, [`Schema::example`], [`Schema::reference`] and [`Effective`] are all derived from them.
//! Serde fills the typed structs.
//!
//! Rules of this crate:
//! - C1. Nothing is coerced. A value in a file must have its key's type. Environment variables and flags are strings, parsed according
//!   to the key's kind.
//! - C2. Nothing is ignored. An unknown key, variable or flag is an error, and so is a value outside its range.
//! - C3. All errors are reported at once, each with its file and line (or variable, or flag), the key, the value, the allowed values
//!   and the nearest known key.
//! - C4. Secrets are never shown: not in errors, not by `config show`, not by `Debug`.
//! - C5. A listener that other machines can reach needs authentication, or an explicit `auth.mode = "none"`. The proxy's listeners are
//!   exempt: they are meant to be public, serve only what origins serve to everyone, and accept purges only from listed clients.
//!
//! ```
//! use isochrone_config::NodeSettings;
//! let flags = [("node.region".to_owned(), "us-east".to_owned())];
//! let env = [("ISOCHRONE__HTTP__LISTEN".to_owned(), "127.0.0.1:0".to_owned())];
//! let loaded = NodeSettings::load(None, env.into_iter(), &flags)?;
//! assert_eq!(loaded.settings.http.listen.port(), 0);
//! assert_eq!(loaded.provenance.origin("http.listen").to_string(), "env ISOCHRONE__HTTP__LISTEN");
//! # Ok::<(), isochrone_config::Problems>(())
//! ```

mod access;
mod acme;
mod cluster;
mod cluster_keys;
mod declaration;
mod deprecated;
mod example;
mod hidden_origins;
mod key_spec;
mod layers;
mod memory_budgets;
mod namespace;
mod nearest;
mod node;
mod origin;
mod origin_rules;
mod placeholder;
mod presets;
mod problem;
mod ranges;
mod redis_keys;
mod route;
mod rules;
mod schema;
mod settings;
mod shape;
mod show;
mod site;
mod site_list;
mod strict;
mod table_rules;
mod token;
mod token_keys;
mod units;
mod unix_upstream;
mod value;
mod volumes;
mod web;

pub use access::{AccessMethod, AccessSpec, BasicSpec, ClientCertificateSpec, CorsSpec, ForwardSpec, JwtIssuerSpec, JwtSpec, JwtToken};
pub use acme::{AcmeSpec, CaSpec, ChallengeKind, DnsSpec, SiteAcmeSpec};
pub use cluster::ClusterSpec;
pub use cluster::changes::{Change, diff};
pub use cluster::deprecated::Keeping;
pub use cluster_keys::CLUSTER;
pub use deprecated::{OriginSpec, RouteExtensions, RouteSpec, RuleMatch, RuleSpec, SharedSite, SiteSpec};
pub use hidden_origins::{hide_origins, reveal_origins, stored_text};
pub use key_spec::{KeySpec, Kind, Reload};
pub use namespace::{CacheSettings, Mode, NamespacePlacement, NamespaceReplication, NamespaceSpec, REPLICAS_MAX, RESERVED, Retention};
pub use node::{KeyChange, Loaded, Provenance, ReloadDiff, reload_diff};
pub use origin::{
    BalanceSpec, CacheKeySpec, CacheProfile, HealthSpec, Isolation, PurgeSpec, QueryKeySpec, RateLimitSpec, SetCookieSpec, TransferSpec,
    UpstreamSpec,
};
pub use problem::{Fault, Origin, Problem, Problems};
pub use ranges::{AddressRanges, PRIVATE_RANGES};
pub use redis_keys::RedisDatabaseSpec;
pub use route::{BackendSettings, EsiMode, RouteSettings, SecretHeaders};
pub use schema::{Schema, Section};
pub use settings::{
    AccessLog, AccessLogFormat, Admin, Auth, AuthMode, CertificateSettings, Council, Emulation, FRAME_EXTRA, Http, IdentityFiles,
    LifecycleSettings, Limits, Link, Log, LogFormat, NODE, Node, NodeSettings, Peer, Proxy, ProxyCluster, ProxyTls, RedisSettings,
    Replication, SampleShares, Store, SurveySettings, TlsFiles, TraceSettings,
};
pub use shape::Shape;
pub use show::{Effective, Setting};
pub use site::{Conditions, Rule, Site};
pub use site_list::SiteList;
pub use strict::FILE_BYTES_MAX;
pub use token::{Grant, InvalidHash, Right, Scope, Token, TokenHash};
pub use units::{AutoSpan, ByteSize, InvalidUnit, Span};
pub use unix_upstream::UnixUpstream;
pub use value::{Field, Row, Secret, Value};

/// Plumbing for the other crates of this workspace. It is not a supported API.
#[doc(hidden)]
pub mod internal {
    pub use crate::placeholder::{Placeholder, TemplateToken, template_tokens};
    pub use crate::site_list::ListedSite;
}
