//! Which origin a request is for, which rule holds, what its page is called, and what the origin gets to see: one immutable table, replaced whole by `apply`.
//!
//! ```text
//!   [OriginSpec] ──> Table::compile ──> Table, or what is wrong with them
//!
//!   head, Visitor ──> client: who asks, seen through trusted proxies
//!                     host ──> Origin
//!                     target: one normal form for rule, key and origin
//!                     rules: the first that holds ──> Policy
//!                     recipe: what counts ──> PageKey; what does not is taken out of the request
//!                 ──> Errand (key, policy, the origin's request) | DirectAnswer (redirect, refusal, maintenance)
//! ```
//!
//! The principle: what the origin sees of a request that may be answered from the cache is in the key, or is told by the origin in `Vary`. So nobody can put anything into a page that others get.

mod client;
mod compiled;
mod errand;
mod fields;
mod handover;
mod host;
mod key;
mod negotiate;
mod origin;
mod pattern;
mod policy;
mod prepare;
mod public_path;
mod purge;
mod purge_regex;
mod purge_request;
mod query;
mod ranges;
mod recipe;
mod refusal;
mod rules;
mod table;
mod target;
mod template;
#[cfg(test)]
mod tests;
mod trace;

pub use errand::{Errand, Upgrade};
pub use key::PageKey;
pub use origin::Origin;
pub use policy::Policy;
pub use purge::{PurgeFault, PurgeRights};
pub(crate) use purge_request::PurgeForm;
pub(crate) use ranges::AddressSet;
pub use refusal::RefusalForm;
pub use table::{DirectAnswer, Prepared, Table, TableFault, TableSettings};
pub use trace::RouteTrace;
