//! The route and cache key phases: one immutable table of sites and rules, which `apply` replaces as a whole.
//!
//! ```text
//!   SiteList ──> Table::new ──> Table, or what is wrong with the settings
//!
//!   RequestHead ──> Table::route ──> Route: client, site, rule, policy, cache key
//!    (borrowed)          │             └──> Table::upstream_request ──> RoutedRequest: what the origin gets
//!                        └──> DirectResponse: a redirect, a refusal or maintenance
//! ```
//!
//! Whatever the origin sees of a cacheable request is in the cache key, or the origin names it in `Vary` (I2).

mod access;
mod backend;
mod cache_key;
mod captures;
mod client;
mod client_headers;
mod compiled;
mod cookies;
mod decision;
mod handover;
mod head;
mod header_templates;
mod headers;
mod host;
mod key;
mod negotiate;
mod origin;
mod pattern;
mod pattern_examples;
mod policy;
mod public_path;
mod purge;
mod purge_expression;
mod purge_headers;
mod purge_reading;
mod purge_regex;
mod purge_request;
mod query;
mod ranges;
mod recipe;
mod refusal;
mod request_id;
mod routed_request;
mod rule_index;
mod rule_warnings;
mod rules;
mod site_rules;
mod spelling_warnings;
mod spellings;
mod store_guards;
mod table;
mod target;
mod template;
mod template_warnings;
#[cfg(test)]
mod tests;
mod trace;
mod upstream_request;
mod url_parts;
mod url_template;
mod value_conditions;
mod visible_headers;

#[allow(deprecated)]
pub use crate::deprecated::{DirectAnswer, Errand, PageKey, PurgeFault, RefusalForm, TableFault};
pub(crate) use access::{AccessInput, AccessRule, BasicUsers, CompiledMethod, Identity, PartsDigest};
pub(crate) use client_headers::{ClientHeaders, HeaderSink, remove_targeted_headers};
pub(crate) use compiled::{ACME_CHALLENGE, EsiSettings};
pub(crate) use decision::Route;
pub(crate) use head::{Headers, RequestHead};
pub use key::CacheKey;
pub use origin::Origin;
pub use policy::Policy;
pub use purge::{PurgeError, PurgeRights};
pub(crate) use purge_request::PurgeForm;
pub(crate) use ranges::AddressSet;
pub use refusal::ErrorFormat;
pub(crate) use refusal::unavailable;
pub(crate) use request_id::RequestId;
pub(crate) use routed_request::{BROWSER_NO_STORE, forbids_browser_ttl};
pub use routed_request::{RoutedRequest, Upgrade};
pub use table::{DirectResponse, Prepared, Table, TableError, TableSettings};
pub use trace::RouteTrace;
pub(crate) use trace::shown_value;
